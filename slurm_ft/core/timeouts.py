"""The time-outs of a run, in the order in which they must come (`ladder`): one of a layer must not end what a lower
layer would have repaired.

- torchft's `timeout` bounds the vote on a step. A rank whose sibling is still in a collective waits for the sibling's
  time-out first, so it must be longer than the process group's. torchft's defaults are equal (60 s).
- torchft's `quorum_timeout` ends the rank that waits, and a rank in a quorum waits for a peer that hangs in a
  collective, for one that is being repaired where all are needed, and with LocalSGD or DiLoCo for the next
  synchronisation of the others. So it comes after the hang detection, which ends the one that is at fault.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping
from math import ceil
from typing import NamedTuple

from slurm_ft.core.spec import Policy

HANG_AFTER = 300.0
"""Stands for `hang_after` where that is turned off."""


MAX_JOIN_FRACTION = 0.8
"""The part of `quorum_timeout` that a quorum waits at most for who is late: those that wait for it must not die."""

QUORUM_RETRIES = 600
"""How often a Manager asks again when the Lighthouse is away. torchft pauses for quorum_timeout / (retries + 1)
between two tries, at least 0.1 s, and gives up at quorum_timeout whatever the number."""


HEARTBEATS_PER_SECOND, MAX_HEARTBEAT_INTERVAL = 100, 10.0
HEARTBEAT_SLOT = 0.5
"""Seconds between two moments at which signs of life come."""
EARLY_TOLERANCE = 0.1
"""A host that wakes so many seconds too early says that it lives all the same."""


def heartbeat_interval(hosts: int) -> float:
    """Seconds between two signs of life of each agent. In a large run they are rarer, so that the controller hears of
    HOSTS_A_SECOND at most; failures are told at once in any case. Who judges silence allows for this."""
    return min(MAX_HEARTBEAT_INTERVAL, max(1.0, ceil(hosts / HEARTBEATS_PER_SECOND / HEARTBEAT_SLOT) * HEARTBEAT_SLOT))


def until_heartbeat(now: float, every: float, place: int) -> float:
    """Seconds until the next sign of life of the host at this place of the run, by the clock that all hosts share. Many
    hosts speak at the same moment, so the controller wakes up a few times a second and not for each of them."""
    left = every - (now - HEARTBEAT_SLOT * place) % every
    return left if left > EARLY_TOLERANCE else left + every


class Timeout(NamedTuple):
    """One time-out in seconds; `setting` is where it is set."""

    name: str
    seconds: float
    setting: str
    description: str


def torchft_defaults(policy: Policy) -> dict[str, int]:
    """Arguments of torchft's Manager and process group for who does not set them, in whole seconds."""
    hang = policy.hang_after or HANG_AFTER
    group = _clamp(5, hang / 5, 60)
    return {
        "connect_timeout": _clamp(2, hang / 30, 10),
        "process_group": group,
        "timeout": group + max(2, group // 2),
        "quorum_timeout": round(_quorum_timeout(policy) + _longest_pause(policy)),
    }


def _quorum_timeout(policy: Policy) -> float:
    hang = policy.hang_after or HANG_AFTER
    return max(2 * hang, hang + policy.launch_timeout)


def _longest_pause(policy: Policy) -> float:
    """Below `min_replicas` the survivors wait for a quorum, and they hold the only copies of the state."""
    return max(policy.outage_timeout, policy.reconnect_timeout) if policy.min_replicas > 1 else 0.0


def quorum_retries(policy: Policy) -> int:
    """Grows with the timeout, so that the interval between two retries stays the same."""
    return round(QUORUM_RETRIES * (1 + _longest_pause(policy) / _quorum_timeout(policy)))


def _clamp(least: int, value: float, most: int) -> int:
    return max(least, min(round(value), most))


def hierarchy(policy: Policy, own: Mapping[str, float] | None = None, in_a_job: bool = True) -> list[Timeout]:
    """The time-outs in their order. `own` holds values in seconds that a program has set itself, by the names of
    `torchft_defaults`. On one machine the last rung is left out: there agents without a controller end sooner,
    since no Slurm would clean up after them."""
    torchft = {**torchft_defaults(policy), **(own or {})}
    server = policy.lighthouse
    rungs = [
        Timeout("heartbeat", server.heartbeat_timeout_ms / 1000, "lighthouse.heartbeat_timeout_ms",
             "a dead replica no longer counts at the Lighthouse"),
        Timeout("join", server.join_timeout_ms / 1000, "lighthouse.join_timeout_ms",
             "a quorum waits so long for a replica that is late, or longer by the run's pace"),
        Timeout("connect", torchft["connect_timeout"], "connect_timeout", "a connection is given up"),
        Timeout("process group", torchft["process_group"], "the process group's timeout",
             "a collective with a peer that hangs is given up"),
        Timeout("vote", torchft["timeout"], "timeout", "ranks of a replica wait for each other, and for a peer's state"),
        Timeout("hang", policy.hang_after, "--hang-after", "a replica that stands still is ended; 0: never"),
        Timeout("quorum", torchft["quorum_timeout"], "quorum_timeout", "a rank that gets no quorum ends"),
        Timeout("step", policy.orphan_timeout, "orphan_timeout", "an agent without a controller ends its ranks"),
    ]  # fmt: skip
    with_step = in_a_job and not _longest_pause(policy)  # a pause has a controller, so it may outlast that rung
    return [rung for rung in rungs if rung.seconds > 0 and (with_step or rung.name != "step")]


def order_warnings(rungs: list[Timeout]) -> list[str]:
    """A sentence for each pair of neighbours that is in the wrong order."""
    pairs = itertools.pairwise(rungs)
    return [
        f"{low.name} ({low.setting}) is {low.seconds:g} s and {high.name} ({high.setting}) {high.seconds:g} s: "
        f"the first must be shorter, or {CONSEQUENCES[high.name]}"
        for low, high in pairs
        if low.seconds >= high.seconds
    ]


CONSEQUENCES = {
    "join": "a quorum no longer waits for a dead replica only",
    "connect": "a connection is given up while its peer still joins",
    "process group": "a collective ends before a connection to its peers is given up",
    "vote": "a healthy rank gives up its sibling, which only waits for a peer",
    "hang": "a replica is ended for what torchft would have got over",
    "quorum": "a healthy rank dies while it waits for a peer that hangs or is repaired",
    "step": "ranks are ended while they may still get a quorum",
}


def encode(defaults: Mapping[str, int]) -> str:
    """The form in which an agent hands the defaults to the bootstrap of its ranks."""
    return json.dumps(dict(defaults), separators=(",", ":"))

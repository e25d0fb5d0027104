"""The timeouts of a run. Each must be longer than those of lower layers, so that they get to recover first.

- torchft's `timeout` limits the commit vote. A voting rank may have to wait until another rank's collective times out,
  so this must exceed the process group's timeout. torchft's defaults are equal (60 s).
- torchft's `quorum_timeout` makes the waiting rank fail. That rank may be waiting for a hung peer, for a required peer
  that is restarting, for an evaluation, or for the next LocalSGD or DiLoCo sync step. It must therefore exceed the hang
  timeouts, which restart the replica that is at fault.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Mapping
from math import ceil
from typing import NamedTuple

from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.core.timeout_settings import SETTINGS

HANG_AFTER = 300.0
"""Used instead of `hang_after` to derive other timeouts when hang detection is disabled."""
GRACE_FACTOR = 10.0
"""Multiplies `hang_after` in an evaluation or a checkpoint, if no peer moves, or if the step time is unknown."""
MIN_STARTUP_TIMEOUT = 120.0
"""The minimum time in seconds that a program gets for imports and for loading its data and model."""
GPU_RELEASE_TIMEOUT = 30.0
"""The most seconds that a restart waits for the driver to release the GPU memory of the previous ranks."""
PERMANENT = 1e9
"""The seconds of an injected fault that lasts until the job ends. JSON has no infinity."""

MAX_JOIN_FRACTION = 0.8
"""A quorum waits for a late replica for at most this fraction of `quorum_timeout`, so that its peers do not fail."""
ORDER = ("connect", "collective", "manager", "hang", "quorum")
"""Each of these timeouts must be shorter than the next."""
LIGHTHOUSE_ORDER = ("heartbeat", "join")

QUORUM_RETRIES = 600
"""How often torchft's Manager retries while the Lighthouse is down. It sleeps quorum_timeout / (retries + 1) between
tries, at least 0.1 s, and always gives up after quorum_timeout."""


HEARTBEATS_PER_SECOND = 100
MAX_HEARTBEAT_INTERVAL = 10.0
HEARTBEAT_TICK = 0.5
"""Heartbeats are aligned to multiples of this many seconds."""
EARLY_TOLERANCE = 0.1
"""A heartbeat sent up to this many seconds early counts for its tick."""


def health_check_extension(policy: Policy) -> float:
    """Returns how many seconds more a health check gets when it is repeated after a timeout."""
    return policy.launch_timeout / 8


def hang_timeout_or_default(policy: Policy) -> float:
    """Returns the hang timeout from which other timeouts are derived, also if hang detection is disabled."""
    return policy.hang_after or HANG_AFTER


def heartbeat_interval(hosts: int) -> float:
    """Returns the seconds between an agent's heartbeats.

    The interval grows with the run to keep the controller at about HEARTBEATS_PER_SECOND, and heartbeat timeouts must
    allow for it. Failures are always reported immediately.
    """
    ticks = ceil(hosts / HEARTBEATS_PER_SECOND / HEARTBEAT_TICK)
    return min(MAX_HEARTBEAT_INTERVAL, max(1.0, ticks * HEARTBEAT_TICK))


def until_heartbeat(now: float, every: float, index: int) -> float:
    """Returns the seconds until the next heartbeat of the node with this index. `now` is wall-clock time.

    Many nodes share a tick, so the controller wakes a few times per second rather than once per node.
    """
    left = every - (now - HEARTBEAT_TICK * index) % every
    return left if left > EARLY_TOLERANCE else left + every


class Timeout(NamedTuple):
    """The effective value of a timeout. `name` is its key in `SETTINGS`, and so its name for `--timeout`."""

    name: str
    seconds: float

    @property
    def setting(self) -> str:
        """What else sets it: an option, a field of the policy or an argument in the program."""
        return SETTINGS[self.name].source or SETTINGS[self.name].field


def torchft_defaults(policy: Policy) -> dict[str, float]:
    """Returns default timeouts for torchft's Manager and process group, in seconds."""
    hang = hang_timeout_or_default(policy)
    group = policy.collective_timeout or _clamp(5, hang / 5, 60)
    return {
        "connect_timeout": policy.connect_timeout or _clamp(2, hang / 30, 10),
        "process_group": group,
        "timeout": policy.manager_timeout or group + max(2, group // 2),
        "quorum_timeout": policy.quorum_timeout or round(_evaluation_wait(policy) + _longest_pause(policy)),
    }


def max_join_timeout(policy: Policy) -> float:
    """Returns the seconds up to which the join timeout grows with the step time."""
    default = _recovery_wait(policy) + _longest_pause(policy)
    return MAX_JOIN_FRACTION * (policy.quorum_timeout or default)


def min_join_timeout(policy: Policy) -> float:
    """Returns the join timeout of a run with short steps. The default yields to a short `--timeout quorum`."""
    seconds = policy.lighthouse.join_timeout_ms / 1000
    is_default = policy.lighthouse.join_timeout_ms == Lighthouse.join_timeout_ms
    return min(seconds, max_join_timeout(policy)) if is_default else seconds


def rank_timeouts(policy: Policy) -> dict[str, float]:
    """Returns all timeouts that ranks apply. `collective` is 0 unless it overrides the program's own value.

    `min_quorum` raises a program's own quorum timeout, with which a late peer would make the healthy replicas fail.
    """
    join = min(min_join_timeout(policy), max_join_timeout(policy))
    return torchft_defaults(policy) | {
        "min_quorum": join / MAX_JOIN_FRACTION,
        "collective": policy.collective_timeout,
        "transfer": policy.transfer_timeout,
        "keeper": policy.keeper_timeout,
        "save": policy.save_timeout,
        "outage": policy.outage_timeout,
    }


def _recovery_wait(policy: Policy) -> float:
    """Returns how long a rank may have to wait until a hung peer has restarted."""
    hang = hang_timeout_or_default(policy)
    return max(2 * hang, hang + policy.launch_timeout)


def _evaluation_wait(policy: Policy) -> float:
    """Returns the quorum timeout with which a rank outlasts the same hang in an evaluation."""
    hang = hang_timeout_or_default(policy)
    return (GRACE_FACTOR * hang + policy.launch_timeout) / MAX_JOIN_FRACTION


def _longest_pause(policy: Policy) -> float:
    """Returns how long the run may pause below `min_replicas`.

    The survivors must not time out meanwhile, because they hold the only copies of the training state.
    """
    return max(policy.outage_timeout, policy.reconnect_timeout) if policy.min_replicas > 1 else 0.0


def quorum_retries(policy: Policy) -> int:
    """Returns the number of quorum retries, scaled with the timeout to keep the retry interval constant."""
    return round(QUORUM_RETRIES * torchft_defaults(policy)["quorum_timeout"] / _recovery_wait(policy))


def _clamp(low: int, value: float, high: int) -> int:
    return max(low, min(round(value), high))


def hierarchy(policy: Policy, own: Mapping[str, float] | None = None, in_a_job: bool = True) -> list[Timeout]:
    """Returns the timeouts that concern torchft.

    `own` has the values that the program set itself, in seconds, with the keys of `torchft_defaults`. Outside a job,
    `orphan_timeout` is omitted: agents exit sooner there, because Slurm will not clean up after them.
    """
    torchft = {**torchft_defaults(policy), **(own or {})}
    torchft["process_group"] = policy.collective_timeout or torchft["process_group"]
    server = policy.lighthouse
    with_orphan = in_a_job and not _longest_pause(policy)  # a paused run has a controller, so nobody is orphaned
    timeouts = [
        Timeout("heartbeat", server.heartbeat_timeout_ms / 1000),
        Timeout("join", min_join_timeout(policy)),
        Timeout("connect", torchft["connect_timeout"]),
        Timeout("collective", torchft["process_group"]),
        Timeout("manager", torchft["timeout"]),
        Timeout("hang", policy.hang_after),
        Timeout("quorum", torchft["quorum_timeout"]),
        Timeout("orphan", policy.orphan_timeout if with_orphan else 0),
    ]
    return [timeout for timeout in timeouts if timeout.seconds > 0]


def order_warnings(timeouts: list[Timeout]) -> list[str]:
    """Returns a warning for each pair of timeouts that is in the wrong order."""
    warnings = []
    for order in (LIGHTHOUSE_ORDER, ORDER):
        chain = [timeout for timeout in timeouts if timeout.name in order]
        for low, high in itertools.pairwise(chain):
            if low.seconds >= high.seconds:
                warnings.append(_describe_wrong_order(low, high))
    return warnings


def _describe_wrong_order(low: Timeout, high: Timeout) -> str:
    return (
        f"{low.name} ({low.setting}) is {low.seconds:g} s and {high.name} ({high.setting}) {high.seconds:g} s: "
        f"the first must be shorter, or {SETTINGS[high.name].if_too_short}"
    )


def encode(defaults: Mapping[str, float]) -> str:
    """Serializes the default timeouts, which the agent passes to the bootstrap of its ranks."""
    return json.dumps(dict(defaults), separators=(",", ":"))


def startup_limit(hang_after: float, longest: float = 0.0) -> float:
    """Returns the default startup timeout. `longest` is the longest startup that has succeeded."""
    return max(MIN_STARTUP_TIMEOUT, 2 * hang_after, 3 * longest)

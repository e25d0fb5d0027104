"""The timeouts that `--timeout NAME=DURATION` and the settings table `[timeouts]` set."""

from __future__ import annotations

import difflib
from enum import Enum, auto
from typing import NamedTuple

from slurm_ft.errors import UsageError
from slurm_ft.util.units import parse_duration


class RunFeature(Enum):
    """Something that only some runs have."""

    TORCHFT = auto()
    PEERS = auto()  # several replicas that torchft joins
    REPLICAS = auto()  # several replicas
    NODES = auto()  # several nodes
    TRANSFERS = auto()  # state that moves between nodes
    KEEPER = auto()
    SLURM = auto()
    NETWORK = auto()  # nodes that are not all on this machine
    STAGING = auto()
    ON_EVENT = auto()


class TimeoutSetting(NamedTuple):
    """One timeout.

    Attributes:
        field: The attribute of `Policy`.
        meaning: What it limits.
        adapts: How it follows the run.
        zero: What 0 means, if it is allowed.
        needs: What a run must have for it to apply.
        source: For a timeout in `core.timeouts.hierarchy`, what else sets it, if that is not `field`.
        if_too_short: What happens if it is not longer than the one that must expire before it.
        json_name: Its `name` in `explain --json`, if that differs.
    """

    field: str
    meaning: str
    adapts: str = ""
    zero: str = ""
    needs: RunFeature | None = None
    source: str = ""
    if_too_short: str = ""
    json_name: str = ""


AUTOMATIC = "automatic"
OFF = "off"

SETTINGS = {
    "heartbeat": TimeoutSetting(
        "lighthouse.heartbeat_timeout_ms",
        "time without a heartbeat before quorums drop a replica",
        needs=RunFeature.TORCHFT,
    ),
    "join": TimeoutSetting(
        "lighthouse.join_timeout_ms",
        "how long a quorum waits for a late replica",
        "grows to about 3 sync intervals; the default also waits for an announced evaluation",
        needs=RunFeature.TORCHFT,
        if_too_short="a quorum cannot tell a late replica from a dead one",
    ),
    "connect": TimeoutSetting(
        "connect_timeout",
        "time for a rank to connect to a torchft server",
        zero=AUTOMATIC,
        needs=RunFeature.TORCHFT,
    ),
    "collective": TimeoutSetting(
        "collective_timeout",
        "time without progress before a collective between replicas fails; if set, it replaces the program's value",
        "at least 3 step times; doubles when it expires; 10 times as long until each member's first commit, "
        "and when a new training waits for replica 0",
        AUTOMATIC,
        needs=RunFeature.TORCHFT,
        source="the process group's timeout",
        if_too_short="a collective times out while it is still connecting to its peers",
        json_name="process group",
    ),
    "transfer": TimeoutSetting(
        "transfer_timeout",
        "time without data before a state transfer or a keeper's copy fails",
        "no total limit",
        needs=RunFeature.TRANSFERS,
    ),
    "manager": TimeoutSetting(
        "manager_timeout",
        "the default `timeout` of torchft's Manager",
        "1.5 times `collective`",
        AUTOMATIC,
        needs=RunFeature.TORCHFT,
        source="timeout",
        if_too_short="a healthy rank times out while another rank of its replica is still in a collective",
        json_name="vote",
    ),
    "hang": TimeoutSetting(
        "hang_after",
        "time without progress before a replica counts as hung",
        "at least 20 step times; 10 times as long in a first step, a checkpoint or an evaluation",
        OFF,
        source="--hang-after",
        if_too_short="a replica is restarted for a failure that torchft would have recovered from",
    ),
    "quorum": TimeoutSetting(
        "quorum_timeout",
        "how long a rank waits for a quorum before it exits",
        "above `join` and 4 sync intervals; the default includes `outage` if `--min-replicas` is above 1",
        AUTOMATIC,
        needs=RunFeature.TORCHFT,
        if_too_short="a healthy rank times out while it waits for a hung or restarting peer",
    ),
    "startup": TimeoutSetting(
        "startup_timeout",
        "time in which no rank computes, reads or writes before a restart that has not trained yet counts as hung",
        "by default at least 3 times the longest successful startup; if set, it also applies to the first attempt",
        AUTOMATIC,
    ),
    "slow": TimeoutSetting(
        "slow_after", "how long a node must be slower than the others to be reported", zero=OFF, needs=RunFeature.NODES
    ),
    "drain": TimeoutSetting(
        "drain_interval", "time between two checks for nodes that Slurm drains", zero=OFF, needs=RunFeature.SLURM
    ),
    "save-within": TimeoutSetting(
        "save_within",
        "time for ranks to save a checkpoint before the run stops",
        "extended while they make progress, unless you set it",
    ),
    "save": TimeoutSetting(
        "save_timeout",
        "time for ranks that make progress to start a requested checkpoint, and to write it",
        "a write gets at least 3 times as long as recent ones",
    ),
    "jit": TimeoutSetting(
        "jit_timeout",
        "time without progress before ranks that write a just-in-time checkpoint are stopped",
        "no total limit; 5 s for a rank that does not respond at all",
    ),
    "stop": TimeoutSetting("stop_grace", "time between SIGTERM and SIGKILL when the run stops"),
    "kill": TimeoutSetting(
        "kill_grace", "time between SIGTERM and SIGKILL for the remaining ranks of a failed replica"
    ),
    "finish": TimeoutSetting(
        "finish_grace",
        "time for a replica that has never committed to exit after a peer has finished",
        "does not apply while it writes a checkpoint",
        needs=RunFeature.PEERS,
    ),
    "launch": TimeoutSetting(
        "launch_timeout",
        "time for the agents of a new job step to connect",
        "15 minutes on Kubernetes; also limits the start of the Lighthouse",
    ),
    "staging": TimeoutSetting(
        "staging_timeout",
        "time for `--stage` before the nodes use the shared environment instead",
        needs=RunFeature.STAGING,
    ),
    "keeper": TimeoutSetting(
        "keeper_timeout",
        "how long a rank waits for its keeper, and for other ranks to restore state",
        needs=RunFeature.KEEPER,
    ),
    "agent": TimeoutSetting(
        "agent_timeout",
        "time without a heartbeat before an agent counts as lost; a health check during a recovery gets half of it",
        "plus the heartbeat interval above 100 nodes",
    ),
    "reconnect": TimeoutSetting(
        "reconnect_timeout",
        "how long an unreachable node that cannot be replaced keeps its ranks",
        "at least `outage` if nothing else holds the training state",
        OFF,
        needs=RunFeature.NETWORK,
    ),
    "outage": TimeoutSetting(
        "outage_timeout", "how long a run that has trained waits for storage, the network or missing nodes", zero=OFF
    ),
    "head": TimeoutSetting("head_timeout", "time without a controller heartbeat before the agents elect a new head"),
    "orphan": TimeoutSetting(
        "orphan_timeout",
        "time without a controller before an agent ends its ranks and the job",
        "by default at least `outage`; 2 minutes in a local run, 30 on Kubernetes",
        needs=RunFeature.NETWORK,
        json_name="step",
    ),
    "on-event": TimeoutSetting(
        "on_event_timeout", "time for one call of the `--on-event` command", needs=RunFeature.ON_EVENT
    ),
    "backoff": TimeoutSetting(
        "backoff", "delay before the second restart without progress", "doubles with each further restart", OFF
    ),
    "backoff-max": TimeoutSetting("backoff_max", "maximum delay before a restart", zero=OFF),
}
MAX_SECONDS = 365 * 86400


def parse_timeout(text: str) -> tuple[str, float]:
    """Parses NAME=DURATION into a key of SETTINGS and seconds. Raises UsageError."""
    name, equals, duration = text.partition("=")
    if not equals:
        raise UsageError(
            f"`{text}` names no timeout", "write NAME=DURATION, as in collective=5m; --time limits the job"
        )
    name = name.strip().replace("_", "-")
    name = next((key for key, setting in SETTINGS.items() if setting.field.replace("_", "-") == name), name)
    if name not in SETTINGS:
        close = difflib.get_close_matches(name, SETTINGS, 1)
        hint = f"did you mean `{close[0]}`?" if close else f"use one of {', '.join(SETTINGS)}"
        raise UsageError(f"there is no timeout `{name}`", hint)
    seconds = parse_duration(duration)
    if seconds > MAX_SECONDS or not (seconds or SETTINGS[name].zero):
        raise UsageError(f"the timeout `{name}` cannot be {duration}", "give a duration above 0 and up to a year")
    return name, seconds

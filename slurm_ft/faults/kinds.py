"""The kinds of fault that `slurm-ft inject` supports."""

from __future__ import annotations

import difflib
import re
from dataclasses import dataclass
from enum import StrEnum

from slurm_ft.errors import UsageError


class Target(StrEnum):
    """The part of a run that a fault affects."""

    RANK = "rank"
    HOST = "host"
    RUN = "run"


@dataclass(frozen=True)
class Fault:
    """A kind of fault. `lasts` is the default duration in seconds of a temporary fault."""

    name: str
    target: Target
    what: str
    lasts: float | None = None


_RANK = Target.RANK
_HOST = Target.HOST
_RUN = Target.RUN

FAULTS = {
    fault.name: fault
    for fault in (
        Fault("kill", _RANK, "send SIGKILL to the rank"),
        Fault("term", _RANK, "send SIGTERM to the rank"),
        Fault("segv", _RANK, "send SIGSEGV to the rank"),
        Fault("exit", _RANK, "make the rank exit with code N"),
        Fault("stop", _RANK, "suspend the rank with SIGSTOP"),
        Fault("hang", _RANK, "block the rank's main thread forever; other threads keep running"),
        Fault("gil-deadlock", _RANK, "make a thread of the rank hold the GIL forever"),
        Fault("oom", _RANK, "allocate memory up to the rank's cgroup limit; requires a limit"),
        Fault("comm-abort", _RANK, "abort the rank's communication with the other replicas"),
        Fault("replica-abort", _RANK, "abort the rank's communicators within its replica, which restarts"),
        Fault("link", _HOST, "fail the node's collectives with other replicas, for good or for --seconds"),
        Fault("agent", _HOST, "send SIGKILL to the agent"),
        Fault("srun", _HOST, "send SIGKILL to the srun client of the job step"),
        Fault("host", _HOST, "freeze the run's processes on the node permanently"),
        Fault("partition", _HOST, "freeze the run's processes on the node temporarily", 30.0),
        Fault("controller", _RUN, "send SIGKILL to the controller"),
        Fault("lighthouse", _RUN, "send SIGKILL to the Lighthouse"),
        Fault("disk-full", _RUN, "fail writes to the event log, like a full disk", 10.0),
        Fault("slow-fs", _RUN, "block writes of events and rank logs, like a hung file system", 10.0),
    )
}

NEEDS_SLURM = frozenset({"srun"})
NEEDS_LIMIT = frozenset({"oom"})
NEEDS_SPARE = frozenset({"host", "partition", "link"})
NEEDS_COLLECTIVES = frozenset({"comm-abort", "replica-abort", "link", "lighthouse"})
ON_REQUEST = NEEDS_SLURM | NEEDS_LIMIT | NEEDS_SPARE | {"replica-abort"}
"""Another default kind would change the schedule of every seed."""
DEFAULT_FAULTS = tuple("exit:1" if name == "exit" else name for name in FAULTS if name not in ON_REQUEST)
"""The default faults of a campaign. They work on every cluster and need no spare node."""


def parse_fault(kind: str) -> tuple[Fault, int]:
    """Returns the fault and the exit code of `exit:N` (0 for other kinds). Raises UsageError for an unknown kind."""
    exits = re.fullmatch(r"exit:(\d{1,3})", kind)
    if exits and int(exits[1]) < 256:
        return FAULTS["exit"], int(exits[1])
    if kind in FAULTS and kind != "exit":
        return FAULTS[kind], 0
    near = difflib.get_close_matches(kind, FAULTS, 1)
    guess = f"did you mean `{near[0]}`? " if near else ""
    raise UsageError(f"`{kind}` is not a known fault kind", f"{guess}`slurm-ft inject --help` lists them")

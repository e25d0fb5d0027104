"""Parses Slurm's job states and exit codes. Nothing here raises.

`STATES` maps every documented state and flag to a phase. PREEMPTED, NODE_FAIL and COMPLETING are ENDING, not FINAL,
because Slurm may requeue the same job ID. Unrecognized states are UNKNOWN and never count as running.
"""

from __future__ import annotations

import dataclasses
import enum
import re
import signal
from collections.abc import Sequence


class JobPhase(enum.Enum):
    """The stage of a job's life cycle."""

    PENDING = "waiting for nodes"
    RUNNING = "holds nodes"
    ENDING = "ended, but may be requeued"
    FINAL = "ended"
    UNKNOWN = "unknown"


@dataclasses.dataclass(frozen=True)
class SlurmState:
    """A job state with its squeue code, name, phase and description."""

    code: str
    name: str
    phase: JobPhase
    description: str

    @property
    def pending(self) -> bool:
        return self.phase is JobPhase.PENDING

    @property
    def running(self) -> bool:
        return self.phase is JobPhase.RUNNING

    @property
    def final(self) -> bool:
        return self.phase is JobPhase.FINAL


_P = JobPhase.PENDING
_R = JobPhase.RUNNING
_E = JobPhase.ENDING
_F = JobPhase.FINAL

STATES = (
    SlurmState("PD", "PENDING", _P, "waiting for nodes"),
    SlurmState("CF", "CONFIGURING", _P, "its nodes are starting"),
    SlurmState("PO", "POWER_UP_NODE", _P, "its nodes are being powered up"),
    SlurmState("EX", "EXPEDITING", _P, "waiting at the head of the queue"),
    SlurmState("RQ", "REQUEUED", _P, "being requeued"),
    SlurmState("RF", "REQUEUE_FED", _P, "being requeued by the federation"),
    SlurmState("RH", "REQUEUE_HOLD", _P, "requeued and held"),
    SlurmState("SE", "SPECIAL_EXIT", _P, "requeued and held after a special exit code"),
    SlurmState("RD", "RESV_DEL_HOLD", _P, "held because its reservation was deleted"),
    SlurmState("R", "RUNNING", _R, "running"),
    SlurmState("RS", "RESIZING", _R, "running, changing its size"),
    SlurmState("SI", "SIGNALING", _R, "running, being sent a signal"),
    SlurmState("S", "SUSPENDED", _R, "suspended"),
    SlurmState("ST", "STOPPED", _R, "stopped by a signal, keeps its nodes"),
    SlurmState("CG", "COMPLETING", _E, "ending, its nodes are being cleaned up"),
    SlurmState("SO", "STAGE_OUT", _E, "ending, its data are being copied out"),
    SlurmState("UD", "UPDATE_DB", _E, "ending, updating the accounting database"),
    SlurmState("PR", "PREEMPTED", _E, "preempted by a higher-priority job"),
    SlurmState("NF", "NODE_FAIL", _E, "one of its nodes failed"),
    SlurmState("BF", "BOOT_FAIL", _E, "its nodes did not start"),
    SlurmState("LF", "LAUNCH_FAILED", _E, "it could not be started on its nodes"),
    SlurmState("RC", "RECONFIG_FAIL", _E, "its nodes could not be set up"),
    SlurmState("CD", "COMPLETED", _F, "exited with code 0"),
    SlurmState("F", "FAILED", _F, "exited with a nonzero code"),
    SlurmState("CA", "CANCELLED", _F, "cancelled"),
    SlurmState("TO", "TIMEOUT", _F, "reached its time limit"),
    SlurmState("OOM", "OUT_OF_MEMORY", _F, "ran out of memory"),
    SlurmState("DL", "DEADLINE", _F, "could not end before its deadline"),
    SlurmState("RV", "REVOKED", _F, "given to another cluster of the federation"),
)
"""All states. The codes of POWER_UP_NODE, EXPEDITING, UPDATE_DB, LAUNCH_FAILED and RECONFIG_FAIL are ours."""

FLAGS = frozenset(
    {
        "COMPLETING", "CONFIGURING", "EXPEDITING", "LAUNCH_FAILED", "POWER_UP_NODE", "RECONFIG_FAIL", "REQUEUED",
        "REQUEUE_FED", "REQUEUE_HOLD", "RESIZING", "RESV_DEL_HOLD", "REVOKED", "SIGNALING", "SPECIAL_EXIT",
        "STAGE_OUT", "STOPPED", "UPDATE_DB",
    }
)  # fmt: skip
"""States that are flags on a base state. Text output shows only the flag; --json lists both."""

_BY_NAME_OR_CODE = {name: state for state in STATES for name in (state.code, state.name)}
_BY_USER = re.compile(r"\bby (\S+)")


@dataclasses.dataclass(frozen=True)
class StateField:
    """A parsed state field.

    `cancelled_by` is the user in "CANCELLED by USER": a UID, or from Slurm 26.11 on a name. `base` is the state under a
    flag: while a cancelled job cleans up, `state` is COMPLETING and `base` is CANCELLED.
    """

    state: SlurmState
    raw: str
    cancelled_by: int | str | None = None
    base: SlurmState | None = None

    @property
    def is_ending(self) -> bool:
        """Whether Slurm has begun to kill the job's processes, or has finished that."""
        return self.state.phase in (JobPhase.ENDING, JobPhase.FINAL)

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled, even if it is still COMPLETING."""
        return "CANCELLED" in (self.state.name, self.base.name if self.base else "")

    @property
    def description(self) -> str:
        """The state's description, including who cancelled the job."""
        if self.cancelled_by is None:
            return self.state.description
        who = "root" if self.cancelled_by in (0, "root") else f"user {self.cancelled_by}"
        return f"{self.state.description} by {who}"


def parse_state(text: str) -> StateField:
    """Parses a state name, short code or truncated name ("OUT_OF_ME+"), optionally followed by more text."""
    raw = text.strip()
    name = raw.split(maxsplit=1)[0].upper() if raw else ""
    state = _BY_NAME_OR_CODE.get(name.rstrip("+")) or _resolve_truncated(name)
    if state is None:
        return StateField(SlurmState("?", "UNKNOWN", JobPhase.UNKNOWN, f"unknown: {raw}"), raw)
    by = _BY_USER.search(raw)
    if by is None:
        return StateField(state, raw)
    user = by[1]
    return StateField(state, raw, int(user) if user.isdecimal() else user)


def parse_states(names: Sequence[str]) -> StateField:
    """Parses the list of base state and flags in --json output. A known flag wins, as in Slurm's text output."""
    fields = [parse_state(name) for name in names if name]
    known = [field for field in fields if field.state.phase is not JobPhase.UNKNOWN]
    raw = ",".join(names)
    if not known:
        return dataclasses.replace(parse_state(raw), raw=raw)
    flags = [field for field in known if field.state.name in FLAGS]
    base = next((field for field in known if field.state.name not in FLAGS), None)
    first = flags[0] if flags else known[0]
    return StateField(first.state, raw, first.cancelled_by, base.state if base and flags else None)


def _resolve_truncated(name: str) -> SlurmState | None:
    """Resolves a truncated state name. Returns None if it is ambiguous, such as COMPLET+."""
    if not name.endswith("+") or len(name) < 4:
        return None
    matches = [state for state in STATES if state.name.startswith(name.rstrip("+"))]
    return matches[0] if len(matches) == 1 else None


@dataclasses.dataclass(frozen=True)
class ExitCode:
    """The exit code of a job or job step, and the signal that killed it (0 for none)."""

    code: int
    signal: int

    @property
    def status(self) -> int:
        """The shell-style exit status: 128 + n for signal n, else the exit code."""
        return 128 + self.signal if self.signal else self.code

    @property
    def pair(self) -> str:
        """Slurm's `code:signal` notation."""
        return f"{self.code}:{self.signal}"

    @property
    def description(self) -> str:
        if not self.signal:
            return f"exit code {self.code}"
        return f"killed by signal {self.signal}{_signal_name(self.signal)}"


def _signal_name(number: int) -> str:
    try:
        return f" ({signal.Signals(number).name})"
    except ValueError:
        return ""


def parse_exit_code(text: str) -> ExitCode | None:
    """Parses `code:signal`, or the wait status that `squeue -O exit_code` prints. Returns None for other text."""
    if match := re.fullmatch(r"([0-9]{1,9}):([0-9]{1,9})", text.strip()):
        return ExitCode(int(match[1]), int(match[2]))
    if match := re.fullmatch(r"[0-9]{1,9}", text.strip()):
        status = int(match[0])
        return ExitCode(status >> 8 & 0xFF, status & 0x7F)
    return None

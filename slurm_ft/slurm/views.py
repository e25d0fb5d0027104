"""The result types of SlurmClient."""

from __future__ import annotations

import dataclasses

from slurm_ft.slurm.reasons import describe_reason
from slurm_ft.slurm.states import ExitCode, StateField
from slurm_ft.slurm.units import NoTime

NO_OUTPUT = 53
"""The pseudo-signal that Slurm reports when it cannot open a job's output file."""


@dataclasses.dataclass(frozen=True)
class JobView:
    """A job as Slurm reports it. Times are in seconds; `nodelist` is empty while the job is pending.

    `job_id` is the ID that was queried, or the numeric ID. `array_id` is the ID of an array task or heterogeneous
    component (`7_1`, `8+0`), and equals `job_id` for other jobs. `restarts` counts requeues, and `requeue` says whether
    they are allowed.
    """

    job_id: str
    state: StateField
    reason: str
    nodes: int
    nodelist: str
    time_limit: int | NoTime
    time_left: int | NoTime
    restarts: int
    requeue: bool
    exit_code: ExitCode | None
    array_id: str = ""
    name: str = ""

    @property
    def end_reason(self) -> str:
        """Why the job ended, or '' if Slurm reports nothing useful."""
        if self.exit_code is not None and self.exit_code.signal == NO_OUTPUT:
            return "Slurm could not open the --output or --error file: does its directory exist on the nodes?"
        reason = describe_reason(self.reason) if self.reason not in ("", "None") else ""
        exit_status = self.exit_code.description if self.exit_code is not None and self.exit_code.status else ""
        return "; ".join(part for part in (reason, exit_status) if part)


@dataclasses.dataclass(frozen=True)
class QueuedJob:
    """A job in Slurm's queue.

    Attributes:
        job_id: The ID that was queried.
        state: Slurm's state of the job.
        reason: Slurm's reason for the wait, such as `Priority`.
        requeues: How often it has been requeued.
        expected_start: A Unix time, or None if Slurm has no estimate.
    """

    job_id: str
    state: StateField
    reason: str
    requeues: int
    expected_start: float | None


@dataclasses.dataclass(frozen=True)
class Preemption:
    """A job's preemption. `grace_ends` is a Unix time, if it is known.

    `is_killing` means that there was no grace time or that it is over, so that SIGKILL follows after KillWait.
    """

    grace_ends: float | None
    is_killing: bool = False


@dataclasses.dataclass(frozen=True)
class StepView:
    """A job step: its ID (`12.3`, `12.batch`), name and hostlist."""

    step_id: str
    name: str
    nodelist: str


@dataclasses.dataclass(frozen=True)
class AccountRow:
    """One sacct row: a job (`step` is empty) or a job step. A requeued job has several rows.

    `start` and `end` are Unix timestamps, or None if not yet reached. `derived` is the job's DerivedExitCode, the
    highest of its job steps. `memory` is a job step's MaxRSS in MiB, or None if not measured.
    """

    job_id: str
    step: str
    name: str
    state: StateField
    exit_code: ExitCode | None
    derived: ExitCode | None
    nodes: int
    nodelist: str
    start: float | None
    end: float | None
    elapsed: int
    memory: int | None = None
    cluster: str = ""

    @property
    def id(self) -> str:
        return f"{self.job_id}.{self.step}" if self.step else self.job_id


@dataclasses.dataclass(frozen=True)
class Done:
    """Slurm accepted the command."""


@dataclasses.dataclass(frozen=True)
class Unknown:
    """Slurm has no such job or job step. It was purged or never existed."""

    id: str


@dataclasses.dataclass(frozen=True)
class Unreachable:
    """Slurm gave no usable response. `reason` is the command's error message."""

    reason: str


@dataclasses.dataclass(frozen=True)
class NoAccounting:
    """Accounting is disabled or unsupported on this cluster. `reason` is sacct's error message."""

    reason: str


@dataclasses.dataclass(frozen=True)
class Drains:
    """The nodes that Slurm drains.

    Attributes:
        whole: Maps each node with the flag DRAIN or FAIL to the administrator's reason.
        degraded: The other nodes on which GPUs, CPUs or memory are drained, which Slurm can do from 26.11 on.
    """

    whole: dict[str, str]
    degraded: frozenset[str]


@dataclasses.dataclass(frozen=True)
class NodeRequest:
    """A job's number of nodes, its --exclude and its --nodelist. `usable` are the nodes in service that suit it."""

    size: int
    excluded: frozenset[str]
    required: frozenset[str]
    usable: frozenset[str]

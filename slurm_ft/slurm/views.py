"""Views."""

from __future__ import annotations

import dataclasses

from slurm_ft.slurm.reasons import describe_reason
from slurm_ft.slurm.states import ExitCode, StateField
from slurm_ft.slurm.units import NoTime

NO_OUTPUT = 53
"""The signal that Slurm names for a job whose output file it could not open. No program can be ended by it."""


@dataclasses.dataclass(frozen=True)
class JobView:
    """What Slurm says of a job. Times are seconds; `nodelist` is empty while the job waits.

    `job_id` is the id asked for, or Slurm's own number. `array_id` is the id by which a task of an array or a part
    of a heterogeneous job is known (`7_1`, `8+0`), else the same as `job_id`. `restarts` counts how often it was put
    back into the queue; `requeue` says whether it may be.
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
        """Why a job has ended, in plain words; '' where Slurm says nothing of use."""
        if self.exit_code is not None and self.exit_code.signal == NO_OUTPUT:
            return "Slurm could not open the file of its --output or --error: is its folder there, on the hosts too?"
        said = describe_reason(self.reason) if self.reason not in ("", "None") else ""
        ended = self.exit_code.description if self.exit_code is not None and self.exit_code.status else ""
        return "; ".join(words for words in (said, ended) if words)


@dataclasses.dataclass(frozen=True)
class StepView:
    """A step that Slurm lists: its id (`12.3`, `12.batch`), its name, and its hosts as a hostlist."""

    step_id: str
    name: str
    nodelist: str


@dataclasses.dataclass(frozen=True)
class AccountRow:
    """One row of the accounting: a job (`step` is empty) or one of its steps.

    `start` and `end` are seconds since 1970, None where there is none yet. `derived` is the highest exit code of a
    job's steps, as Slurm computes it; steps have none. `memory` is the most that one task of a step had resident, in
    MiB; None where it was not measured. A job that was put back into the queue has several rows.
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
    """Slurm took the order."""


@dataclasses.dataclass(frozen=True)
class Unknown:
    """Slurm does not know this job or step. It may be long over, or never have been there."""

    id: str


@dataclasses.dataclass(frozen=True)
class Unreachable:
    """No answer that can be read. `reason` is what the command said."""

    reason: str


@dataclasses.dataclass(frozen=True)
class NoAccounting:
    """This cluster keeps no accounting, or nothing of it can be read. `reason` is what sacct said."""

    reason: str

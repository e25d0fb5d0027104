"""Reader."""

from __future__ import annotations

import dataclasses
import time
from typing import Protocol

from slurm_ft.slurm import json_rows, rows
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE, CommandAnswer, Commands
from slurm_ft.slurm.views import JobView, StepView, Unknown, Unreachable


class SlurmReader(Protocol):
    """Asks Slurm, and raises nothing. A job is known by its number, or as `7_1` or `8+0`."""

    @property
    def name(self) -> str: ...

    def job(self, job_id: str) -> JobView | Unknown | Unreachable: ...

    def my_jobs(self) -> list[JobView] | Unreachable: ...

    def steps(self, job_id: str) -> list[StepView] | Unknown | Unreachable: ...


@dataclasses.dataclass(frozen=True)
class CommandReader:
    commands: Commands = dataclasses.field(default_factory=Commands)
    name: str = "commands"

    def job(self, job_id: str) -> JobView | Unknown | Unreachable:
        answer = self._about(
            job_id, "squeue", "--noheader", "--states=all", f"--jobs={job_id}", f"--Format={rows.JOB_FORMAT}"
        )
        if not isinstance(answer, CommandAnswer):
            return answer
        found = rows.jobs(answer.out)
        if found is not None:
            if not found:
                return Unknown(job_id)
            return pick(job_id, found) or Unreachable(f"squeue's answer cannot be read: it has no row of job {job_id}")
        # A site's wrapper speaks in squeue's place: there are two other ways to ask the same.
        for ask in (self.by_scontrol, self.by_json):
            view = ask(job_id)
            if isinstance(view, JobView):
                return view
        return Unreachable(parse_error("squeue", answer))

    def by_scontrol(self, job_id: str) -> JobView | Unknown | Unreachable:
        """The same from `scontrol show job`."""
        answer = self._about(job_id, "scontrol", "--oneliner", "show", "job", job_id)
        if not isinstance(answer, CommandAnswer):
            return answer
        return _picked("scontrol", job_id, rows.scontrol(answer.out), answer)

    def by_json(self, job_id: str) -> JobView | Unknown | Unreachable:
        """The same from `squeue --json`, which before 23.11 lists all jobs whatever was asked for."""
        answer = self._about(job_id, "squeue", "--json", "--states=all", f"--jobs={job_id}")
        if not isinstance(answer, CommandAnswer):
            return answer
        return _picked("squeue --json", job_id, json_rows.jobs_in_json(answer.out, time.time()), answer)

    def my_jobs(self) -> list[JobView] | Unreachable:
        answer = self.commands.ask("squeue", "--noheader", "--states=all", "--me", f"--Format={rows.NAMED_FORMAT}")
        if isinstance(answer, Unreachable):
            return answer
        found = None if answer.code else rows.jobs(answer.out, named=True)
        return Unreachable(answer.said if answer.code else parse_error("squeue", answer)) if found is None else found

    def steps(self, job_id: str) -> list[StepView] | Unknown | Unreachable:
        answer = self._about(
            job_id, "squeue", "--noheader", "--steps", f"--jobs={job_id}", f"--format={rows.STEP_FORMAT}"
        )
        if not isinstance(answer, CommandAnswer):
            return answer
        found = rows.steps(answer.out)
        if found is None:
            return Unreachable(parse_error("squeue", answer))
        if any(step.step_id.rpartition(".")[2].isdigit() for step in found):
            return found
        return self._managed_steps(job_id) or found

    def _managed_steps(self, job_id: str) -> list[StepView] | Unreachable:
        """The steps of a job that looks after them itself (--stepmgr): squeue lists none, or Slurm's own alone."""
        answer = self.commands.ask("scontrol", "--oneliner", "show", "step", job_id)
        if isinstance(answer, Unreachable):
            return answer
        if answer.code and SLURMCTLD_UNREACHABLE.search(answer.err):
            return Unreachable(answer.said)
        return [] if answer.code else rows.managed_steps(answer.out)

    def _about(self, job_id: str, program: str, *arguments: str) -> CommandAnswer | Unknown | Unreachable:
        answer = self.commands.ask(program, *arguments)
        if isinstance(answer, Unreachable) or not answer.code:
            return answer
        return Unknown(job_id) if answer.says_unknown else Unreachable(answer.said)


def pick(job_id: str, found: list[JobView]) -> JobView | None:
    """The row of the job that was asked for, by its number or its id in an array or a heterogeneous job.

    In a federation two clusters may have a row for it: the one that gave it away says REVOKED.
    """
    rows_ = [view for view in found if job_id in (view.job_id, view.array_id)]
    # 8 is the number of 8+0 and the id of the whole, like 7 of 7_[1-3].
    rows_.sort(key=lambda view: (view.state.state.name == "REVOKED", view.job_id != job_id))
    return dataclasses.replace(rows_[0], job_id=job_id) if rows_ else None


def _picked(
    program: str, job_id: str, found: list[JobView] | None, answer: CommandAnswer
) -> JobView | Unknown | Unreachable:
    if found is None:
        return Unreachable(parse_error(program, answer))
    return pick(job_id, found) or Unknown(job_id)


def parse_error(program: str, answer: CommandAnswer) -> str:
    line = next((line.strip() for line in answer.out.splitlines() if line.strip()), "nothing")
    return f"{program}'s answer cannot be read: {line[:200]!r}"

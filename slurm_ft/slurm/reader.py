"""Queries jobs and job steps with squeue, and with scontrol or `squeue --json` if a site wrapper alters its output."""

from __future__ import annotations

import dataclasses
import time
from typing import Protocol

from slurm_ft.slurm import json_rows, rows
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE, CommandResult, Commands
from slurm_ft.slurm.views import JobView, StepView, Unknown, Unreachable


class SlurmReader(Protocol):
    """Queries Slurm without raising. Job IDs may be plain, array (`7_1`) or heterogeneous (`8+0`) IDs."""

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
        result = self._query_job(
            job_id, "squeue", "--noheader", "--states=all", f"--jobs={job_id}", f"--Format={rows.JOB_FORMAT}"
        )
        if not isinstance(result, CommandResult):
            return result
        views = rows.jobs(result.out)
        if views is not None:
            if not views:
                return Unknown(job_id)
            return pick(job_id, views) or Unreachable(f"cannot parse the output of squeue: no row for job {job_id}")
        # A site wrapper has changed squeue's output, so try the two other sources.
        for query in (self.by_scontrol, self.by_json):
            view = query(job_id)
            if isinstance(view, JobView):
                return view
        return Unreachable(parse_error("squeue", result))

    def by_scontrol(self, job_id: str) -> JobView | Unknown | Unreachable:
        """Queries a job with `scontrol show job`."""
        result = self._query_job(job_id, "scontrol", "--oneliner", "show", "job", job_id)
        if not isinstance(result, CommandResult):
            return result
        return _pick_or_error("scontrol", job_id, rows.scontrol(result.out), result)

    def by_json(self, job_id: str) -> JobView | Unknown | Unreachable:
        """Queries a job with `squeue --json`, which ignores --jobs before Slurm 23.11."""
        result = self._query_job(job_id, "squeue", "--json", "--states=all", f"--jobs={job_id}")
        if not isinstance(result, CommandResult):
            return result
        return _pick_or_error("squeue --json", job_id, json_rows.jobs_in_json(result.out, time.time()), result)

    def my_jobs(self) -> list[JobView] | Unreachable:
        result = self.commands.execute("squeue", "--noheader", "--states=all", "--me", f"--Format={rows.NAMED_FORMAT}")
        if isinstance(result, Unreachable):
            return result
        if result.code:
            return Unreachable(result.error_line)
        views = rows.jobs(result.out, named=True)
        if views is None:
            return Unreachable(parse_error("squeue", result))
        return views

    def steps(self, job_id: str) -> list[StepView] | Unknown | Unreachable:
        result = self._query_job(
            job_id, "squeue", "--noheader", "--steps", f"--jobs={job_id}", f"--format={rows.STEP_FORMAT}"
        )
        if not isinstance(result, CommandResult):
            return result
        views = rows.steps(result.out)
        if views is None:
            return Unreachable(parse_error("squeue", result))
        if any(step.step_id.rpartition(".")[2].isdigit() for step in views):
            return views
        return self._managed_steps(job_id) or views

    def _managed_steps(self, job_id: str) -> list[StepView] | Unreachable:
        """Returns the job steps of a --stepmgr job, for which squeue lists at most Slurm's own steps."""
        result = self.commands.execute("scontrol", "--oneliner", "show", "step", job_id)
        if isinstance(result, Unreachable):
            return result
        if result.code and SLURMCTLD_UNREACHABLE.search(result.err):
            return Unreachable(result.error_line)
        return [] if result.code else rows.managed_steps(result.out)

    def _query_job(self, job_id: str, program: str, *arguments: str) -> CommandResult | Unknown | Unreachable:
        result = self.commands.execute(program, *arguments)
        if isinstance(result, Unreachable) or not result.code:
            return result
        return Unknown(job_id) if result.invalid_job_id else Unreachable(result.error_line)


def pick(job_id: str, views: list[JobView]) -> JobView | None:
    """Returns the row that matches a job ID, array task ID or heterogeneous component ID.

    In a federation, two clusters may list the job. The one that passed it on reports REVOKED.
    """
    matches = [view for view in views if job_id in (view.job_id, view.array_id)]
    # "8" is both the ID of component 8+0 and of the whole job; likewise "7" for the array 7_[1-3].
    matches.sort(key=lambda view: (view.state.state.name == "REVOKED", view.job_id != job_id))
    return dataclasses.replace(matches[0], job_id=job_id) if matches else None


def _pick_or_error(
    program: str, job_id: str, views: list[JobView] | None, result: CommandResult
) -> JobView | Unknown | Unreachable:
    if views is None:
        return Unreachable(parse_error(program, result))
    return pick(job_id, views) or Unknown(job_id)


def parse_error(program: str, result: CommandResult) -> str:
    line = next((line.strip() for line in result.out.splitlines() if line.strip()), "nothing")
    return f"cannot parse the output of {program}: {line[:200]!r}"

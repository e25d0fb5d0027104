"""The job to which an `Allocation` belongs, and how its program relates to that job."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass

from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.mesh.lifetime.own_job import QUERY_TIMEOUT
from slurm_ft.settings.config import Settings
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of


@dataclass(frozen=True)
class AllocatedJob:
    """A Slurm job, or its stand-in on this machine. The attributes are those of `Allocation`, except for `hosts`.

    Attributes:
        hosts: The nodes of the whole allocation, also for a part.
    """

    hosts: tuple[str, ...]
    kind: str
    address: str
    job_id: str
    environ: Mapping[str, str] | None
    runs: str
    is_remote: bool
    is_repeatable: bool

    @property
    def variables(self) -> Mapping[str, str]:
        """The variables of the Slurm job, or those of this process in a local allocation."""
        return self.environ or os.environ

    @property
    def is_in_own_script(self) -> bool:
        """Whether this is the job of the user's own batch script, and not one that a `Cluster` has submitted."""
        return bool(self.environ) and not self.runs

    @property
    def is_launched(self) -> bool:
        """Whether this process runs in a Slurm job that `Cluster.launch` has submitted."""
        return bool(self.environ and self.runs) and not self.is_remote

    @property
    def is_local(self) -> bool:
        return backend_of(self.kind).is_one_machine

    def why_ends(self) -> str | None:
        """Asks Slurm about the job. Returns why it is ending or gone, or None."""
        if self.is_local:
            return None
        environ = self.variables
        slurm = SlurmClient(timeout=QUERY_TIMEOUT, cluster=cluster_of(environ))
        job = slurm.job(array_task(environ) or self.job_id)
        ended = f"job {self.job_id} has ended"
        if isinstance(job, Unknown):
            return ended
        if isinstance(job, JobView) and job.state.is_ending:
            return f"{ended}: {job.end_reason}" if job.end_reason else ended
        return None

    def network_variables(self, settings: Settings) -> dict[str, str]:
        """Returns the variables from the settings that the job does not set itself."""
        if self.is_local:
            return {}
        return {name: value for name, value in settings.variables().items() if name not in self.variables}

"""The job of an `Allocation`: how its program relates to that job, and where its meshes keep their runs."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.head.requeue import is_requeued
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.slurm.srun_command import array_task
from slurm_ft.mesh.calls.state import run_name
from slurm_ft.mesh.lifetime.own_job import QUERY_TIMEOUT
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings.config import Settings
from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, cluster_of
from slurm_ft.util import secrets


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


@dataclass(frozen=True)
class RunFolders:
    """Chooses the run folder of a mesh. `folder` is the argument of `Allocation.processes`."""

    job: AllocatedJob
    folder: str | Path | None

    @property
    def is_temporary(self) -> bool:
        """Whether the run folder of a default mesh is removed when the mesh stops."""
        return self.folder is None and self.job.is_local and not self.job.runs

    def for_default_mesh(self, mesh_id: str) -> Path:
        """Returns the run folder of a default mesh. Creates it if it is temporary."""
        if self.is_temporary:
            return Path(tempfile.mkdtemp(prefix="slurm-ft-mesh-"))
        if self.folder is not None:
            return Path(self.folder, f"mesh-{mesh_id}")
        if self.job.is_local:
            return Path(self.job.runs, f"mesh-{mesh_id}")
        return Path(self._runs_directory, f"mesh-{self.job.job_id}-{mesh_id}")

    def for_training_mesh(self, name: str, taken: Collection[Path]) -> Path:
        """Returns the default run folder of a training mesh. Raises UsageError if another mesh has `taken` it.

        Only a program that is called again gets the same folder twice. Any other program may train something else.
        """
        runs = self.folder or self._runs_directory
        stem = f"{run_name(name)}-{self.job.job_id}" if self.job.job_id else run_name(name)
        if not (self.job.is_repeatable and self.job.job_id):
            if is_requeued(self.job.variables):
                log.warning("mesh %s starts a new run in this requeued job; to continue one, pass run_dir", name)
            return Path(runs, f"{stem}-{secrets.token_hex(4)}")
        root = RunPaths(Path(runs, stem)).root
        if root in taken:
            hint = "give each its own name, by which it finds its run after a requeue"
            raise UsageError(f"this program has two training meshes named {name}", hint)
        return root

    @property
    def _runs_directory(self) -> str:
        return self.job.runs or self.job.variables.get(env.RUNS) or "runs"

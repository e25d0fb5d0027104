"""Chooses the run folder of a mesh."""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.head.requeue import is_requeued
from slurm_ft.mesh.calls.state import run_name
from slurm_ft.mesh.values import log
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import secrets


@dataclass(frozen=True)
class RunFolders:
    """The facts that determine a run folder.

    Attributes:
        folder: The argument of `Allocation.processes`.
        runs: The allocation's directory for run folders, if it has one.
        job_id: The Slurm job ID. Empty for a local allocation.
        environ: The variables of the Slurm job, or those of this process in a local allocation.
        is_local: Whether the allocation simulates nodes on this machine.
        is_repeatable: Whether the program is called again after a requeue or the loss of its node.
    """

    folder: str | Path | None
    runs: str
    job_id: str
    environ: Mapping[str, str]
    is_local: bool
    is_repeatable: bool

    @property
    def is_temporary(self) -> bool:
        """Whether the run folder of a default mesh is removed when the mesh stops."""
        return self.folder is None and self.is_local and not self.runs

    def for_default_mesh(self, mesh_id: str) -> Path:
        """Returns the run folder of a default mesh. Creates it if it is temporary."""
        if self.is_temporary:
            return Path(tempfile.mkdtemp(prefix="slurm-ft-mesh-"))
        if self.folder is not None:
            return Path(self.folder, f"mesh-{mesh_id}")
        if self.is_local:
            return Path(self.runs, f"mesh-{mesh_id}")
        return Path(self._runs_directory, f"mesh-{self.job_id}-{mesh_id}")

    def for_training_mesh(self, name: str, taken: Collection[Path]) -> Path:
        """Returns the default run folder of a training mesh. Raises UsageError if another mesh has `taken` it.

        Only a program that is called again gets the same folder twice. Any other program may train something else.
        """
        runs = self.folder or self._runs_directory
        stem = f"{run_name(name)}-{self.job_id}" if self.job_id else run_name(name)
        if not (self.is_repeatable and self.job_id):
            if is_requeued(self.environ):
                log.warning("mesh %s starts a new run in this requeued job; to continue one, pass run_dir", name)
            return Path(runs, f"{stem}-{secrets.token_hex(4)}")
        root = RunPaths(Path(runs, stem)).root
        if root in taken:
            hint = "give each its own name, by which it finds its run after a requeue"
            raise UsageError(f"this program has two training meshes named {name}", hint)
        return root

    @property
    def _runs_directory(self) -> str:
        return self.runs or self.environ.get(env.RUNS) or "runs"

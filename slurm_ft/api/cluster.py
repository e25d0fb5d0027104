"""Part of a split module."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import TracebackType

from slurm_ft import config
from slurm_ft.agent.launchers import check_launcher
from slurm_ft.api.run import Run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.event_log import log_size
from slurm_ft.paths import RunPaths
from slurm_ft.submit import local_run, slurm_job
from slurm_ft.submit.starting_point import announce
from slurm_ft.submit.titan_check import check_titan

KINDS = ("auto", "slurm", "local")
FROM_SETTINGS = ("time", "partition", "account", "qos", "gpus_per_node", "cpus_per_node", "mem")


class Cluster:
    """Submits runs.

    `kind` is `slurm`, `local` (this machine, no Slurm) or `auto` (Slurm where sbatch is found). Whatever else is
    given by name is an option of sbatch's, with underscores (`partition="gpu"`, `gpus_per_node=8`,
    `time="8:00:00"`, `exclusive=True`); settings of the site, the user and the project stand below it, as they do
    below the options of `slurm-ft submit`. A `local` cluster takes none and passes them over, so that one line
    changes where a program runs.

    As a context manager it waits at the end of the block for the runs that were submitted in it, and stops
    those that still run when the block is left by an exception. Without `with`, runs are left to themselves.
    """

    def __init__(
        self,
        kind: str = "auto",
        *,
        runs: str | Path = "runs",
        setup: tuple[str, ...] = (),
        shared: bool = False,
        **options: str | int | bool | None,
    ) -> None:
        """`runs` is the folder for run folders; `setup` are shell lines for the job; `shared` says that a run
        folder whose place looks local is shared. Raises UsageError for a kind that there is not, and where sbatch
        is missing."""
        if kind not in KINDS:
            raise UsageError(f"`{kind}` is no kind of cluster", f"one of {', '.join(KINDS)}")
        found = shutil.which("sbatch") is not None
        if kind == "slurm" and not found:
            raise UsageError("there is no sbatch here", 'log in to a cluster, or use Cluster("local")')
        self.kind = ("slurm" if found else "local") if kind == "auto" else kind
        self._runs, self._setup, self._shared = Path(runs), setup, shared
        self._options = options
        self._submitted: list[Run] = []

    def submit(self, spec: RunSpec, run_dir: str | Path | None = None) -> Run:
        """Submit a run; returns as soon as it is queued, or has started on this machine.

        Raises SpecError with all that is wrong with the spec, UsageError, TryAgain or LaunchError with Slurm's
        words, RunFolderError when `run_dir` holds an unrelated training.
        """
        spec = replace(spec, cluster=self.kind).validate()
        check_launcher(spec.replica)
        check_titan(spec.replica, spec.replicas)
        folder = None if run_dir is None else str(run_dir)
        announce(spec, self._runs, folder)
        since = log_size(RunPaths(folder).events) if folder and "%j" not in folder else 0
        if self.kind == "local":
            submitted = local_run.start(spec, local_run.new_submission(spec, self._runs, folder))
        else:
            settings = config.settings(os.environ, Path.cwd())
            below = {name: value for name, value in settings.defaults().items() if name in FROM_SETTINGS}
            named, flags = _sbatch_options({**below, **self._options})
            job = slurm_job.prepare(spec, self._runs, folder, named, flags, self._setup, settings)
            submitted = slurm_job.submit_run(job, self._shared)
        run = Run(submitted.paths.root, submitted.job_id, since, submitted.cluster)
        self._submitted.append(run)
        return run

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        left = [run for run in self._submitted if run.exit_code is None]
        if error is not None:
            for run in left:
                run.stop()
        for run in left:
            run.wait()

    def __repr__(self) -> str:
        return f"<Cluster {self.kind}: {len(self._submitted)} runs submitted>"


def _sbatch_options(options: dict[str, str | int | bool | None]) -> tuple[dict[str, str | int | None], list[str]]:
    """sbatch's options that have a value, by name, and the flags."""
    named: dict[str, str | int | None] = {}
    flags = []
    for name, value in options.items():
        word = {"cpus_per_node": "cpus-per-task"}.get(name, name.replace("_", "-"))
        if value is True:
            flags.append(f"--{word}")
        elif value is not None and value is not False:  # 0 is a value
            named[word] = value
    return named, flags

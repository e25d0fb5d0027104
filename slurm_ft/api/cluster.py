"""Submits runs to Slurm or to the local machine."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from types import TracebackType

from slurm_ft.agent.launchers import check_launcher
from slurm_ft.api.run import Run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.slurm.units import sbatch_memory, sbatch_time
from slurm_ft.submit import local_run, slurm_job
from slurm_ft.submit.starting_point import announce
from slurm_ft.submit.titan_check import check_titan

KINDS = ("auto", "slurm", "local")
FROM_SETTINGS = ("time", "partition", "account", "qos", "gpus_per_node", "cpus_per_node", "mem")
CONVERTERS = {
    "time": sbatch_time,
    "time-min": sbatch_time,
    "mem": sbatch_memory,
    "mem-per-cpu": sbatch_memory,
    "mem-per-gpu": sbatch_memory,
}


class Cluster:
    """Submits runs to Slurm or to the local machine.

    As a context manager, a cluster waits for its runs at the end of the block. If the block raises, it stops them
    first. Without `with`, runs continue after the program exits.

    Args:
        kind: `"slurm"`, `"local"` (this machine, without Slurm) or `"auto"` (Slurm if sbatch is on the PATH).
        runs: Directory in which to create run folders.
        setup: Shell lines to execute in the job before the run starts, such as `module load rocm`.
        shared: Skip the check that the run folder is on a shared file system.
        **options: sbatch options, spelled with underscores: `partition="gpu"`, `gpus_per_node=8`, `time="8:00:00"`,
            `exclusive=True`. They override site, user and project settings. Local clusters ignore them, so changing
            `kind` is enough to move a program.

    Attributes:
        kind: `"slurm"` or `"local"`, after resolving `"auto"`.

    Raises:
        UsageError: `kind` is unknown, or it is `"slurm"` and sbatch is not on the PATH.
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
        if kind not in KINDS:
            raise UsageError(f"unknown cluster kind `{kind}`", f"use one of {', '.join(KINDS)}")
        has_sbatch = shutil.which("sbatch") is not None
        if kind == "slurm" and not has_sbatch:
            raise UsageError("sbatch is not on the PATH", 'log in to a cluster, or use Cluster("local")')
        self.kind = ("slurm" if has_sbatch else "local") if kind == "auto" else kind
        self._runs = Path(runs)
        self._setup = setup
        self._shared = shared
        self._options = options
        self._submitted: list[Run] = []

    def submit(self, spec: RunSpec, run_dir: str | Path | None = None) -> Run:
        """Submits a run and returns once its job is queued or, on a local cluster, once it has started.

        Args:
            spec: The program, the number of replicas and the restart policy.
            run_dir: The run folder, in which `%j` expands to the job ID. Pass an existing run folder to resume.
                Default: `<runs>/<name>-<job ID>`.

        Returns:
            The handle of the new run.

        Raises:
            SpecError: `spec` is invalid. The message lists every problem.
            UsageError: The command is invalid, or Slurm cannot provide the requested resources.
            TryAgain: Slurm did not respond.
            LaunchError: Slurm rejected the job, or the local run failed to start.
            RunFolderError: `run_dir` contains a run of a different program.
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
            spec = replace(spec, host=settings.with_node_records(spec.host, os.environ)).validate()
            defaults = {name: value for name, value in settings.defaults().items() if name in FROM_SETTINGS}
            named, flags = _sbatch_options({**defaults, **self._options})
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
        unfinished = [run for run in self._submitted if run.exit_code is None]
        if error is not None:
            for run in unfinished:
                run.stop()
        for run in unfinished:
            run.wait()

    def __repr__(self) -> str:
        return f"<Cluster {self.kind}: {len(self._submitted)} runs submitted>"


def _sbatch_options(options: dict[str, str | int | bool | None]) -> tuple[dict[str, str | int | None], list[str]]:
    """Splits keyword arguments into sbatch options that take a value and sbatch flags."""
    named: dict[str, str | int | None] = {}
    flags = []
    for name, value in options.items():
        option = {"cpus_per_node": "cpus-per-task"}.get(name, name.replace("_", "-"))
        if value is True:
            flags.append(f"--{option}")
        elif value is not None and value is not False:  # 0 is a value
            named[option] = CONVERTERS[option](value) if option in CONVERTERS and isinstance(value, str) else value
    return named, flags

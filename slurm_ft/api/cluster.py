"""Submits runs to Slurm or to the local machine."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.agent.launchers import check_launcher
from slurm_ft.api.run import Run
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.head.head import print_status
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.settings import config
from slurm_ft.settings.defaults import NODE_SETTINGS, with_settings
from slurm_ft.submit import local_run, slurm_job
from slurm_ft.submit.job_request import JobRequest, options_of, prepare
from slurm_ft.submit.job_settings import SBATCH_OPTIONS, sbatch_value
from slurm_ft.submit.scripts.sbatch_lines import parse_options
from slurm_ft.submit.shared_spec import adapted_to_jobs
from slurm_ft.submit.starting_point import announce
from slurm_ft.submit.submitted_run import check_shared
from slurm_ft.submit.time_limit import short_limit_warning, warning_seconds
from slurm_ft.submit.titan_check import check_titan, check_titan_versions

if TYPE_CHECKING:
    import submitit

    from slurm_ft.mesh import Allocation

KINDS = ("auto", "slurm", "local")
IGNORED_SETTINGS = (*NODE_SETTINGS, "spare_check")
"""A RunSpec describes its nodes itself."""


class Cluster:
    """Submits runs to Slurm or to the local machine, and allocates nodes for process meshes.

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
        if kind == "auto":
            kind = "slurm" if has_sbatch else "local"
        self.kind = kind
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
        settings = config.load()
        spec = self._with_settings(spec, settings)
        check_launcher(spec.replica)
        check_titan(spec.replica, spec.replicas, "\n".join(self._setup), run_dir=run_dir)
        folder = None if run_dir is None else str(run_dir)
        announce(spec, self._runs, folder)
        since = log_size(RunPaths(folder).events) if folder and naming.is_fixed(folder) else 0
        if self.kind == "local":
            check_titan_versions(spec.replica, {})
            submitted = local_run.start(spec, local_run.new_submission(spec, self._runs, folder))
        else:
            request = self._job_request(spec, folder, settings)
            check_titan_versions(spec.replica, options_of(request), request.setup)
            self._check_shared(Path(request.run_dir), spec.hosts)
            submitted = slurm_job.submit_run(request, shared=True)
        run = Run(submitted.paths.root, submitted.job_id, since, submitted.cluster)
        self._submitted.append(run)
        return run

    def allocate(self, nodes: int, name: str = "mesh") -> Allocation:
        """Submits a job for process meshes, and waits until it has started. Prints why it waits to stderr.

        This process is the meshes' client, so the nodes must be able to connect to it. The job ends with the `with`
        block, on `Allocation.release`, or when this process ends in any way.

        The job ends within seconds of this process's death, even while it is queued, and after six minutes if this
        machine becomes unreachable. It is never requeued. When it is cancelled or reaches its time limit, its meshes
        stop.

        The nodes connect to this machine's address on the route to them, which `SLURM_FT_ADDRESS` overrides. The
        meshes' processes get the job's environment, including the changes of `setup`.

        Args:
            nodes: The number of nodes, including spares.
            name: The name of the job.

        Returns:
            The job's nodes.

        Raises:
            UsageError: Slurm cannot provide the requested resources.
            TryAgain: Slurm did not respond.
            LaunchError: Slurm rejected the job, it ended at once, or its nodes cannot reach this process.
        """
        from slurm_ft.mesh import Allocation, jobs  # most programs use no mesh

        if self.kind == "local":
            return replace(Allocation.local(nodes), runs=str(self._runs.absolute()))
        request = self._mesh_request(nodes, name)
        partition = parse_options(request.options).get("partition", "")
        return jobs.allocate(request, partition, print_status)

    def launch(self, function: Callable[..., Any], *args: Any, nodes: int, name: str = "mesh") -> submitit.Job[Any]:
        """Submits a job that calls `function(allocation, *args)` on its first node, and returns immediately.

        Unlike with `allocate`, the job does not depend on this process. It ends when the function does.

        With `Cluster(requeue=True)`, the function is called again after a requeue or the loss of its node, and its
        training meshes continue their runs. Otherwise it is called once.

        The job is requeued only if the function has started a training mesh or a `SlurmFTJob`. After these have saved,
        the function has 10 s to end before it gets SIGTERM. If its node falls silent, another node calls it about two
        minutes later, and the other replicas train until then. After such a takeover, Slurm shows the finished job as
        cancelled, but `result()` works.

        Args:
            function: The meshes' client. It is serialized with cloudpickle.
            *args: Its arguments after the `Allocation`.
            nodes: The number of nodes, including spares.
            name: The name of the job.

        Returns:
            submitit's handle, with `job_id`, `result()`, `stdout()` and `cancel()`.

        Raises:
            UsageError: Slurm cannot provide the requested resources.
            TryAgain: Slurm did not respond.
            LaunchError: Slurm rejected the job.
        """
        from slurm_ft.mesh import jobs  # most programs use no mesh

        is_repeatable = self._options.get("requeue") is True
        client = jobs.RunClient(function, args, str(self._runs.absolute()), is_repeatable=is_repeatable)
        if self.kind == "local":
            return jobs.launch_locally(client, nodes)
        return jobs.launch(self._mesh_request(nodes, name, is_repeatable), client)

    def _check_shared(self, folder: Path, nodes: int | None) -> None:
        if not self._shared:
            hint = "pass Cluster(runs=...) a directory on a shared file system, or shared=True if this one is shared"
            check_shared(folder, nodes, hint)

    def _mesh_request(self, nodes: int, name: str, is_repeatable: bool = False) -> JobRequest:
        if nodes < 1:
            raise UsageError(f"cannot create an allocation of {nodes} nodes", "use 1 or more")
        self._check_shared(self._runs, None)
        settings = config.load()
        spec = self._with_settings(RunSpec(name, ReplicaSpec((sys.executable,), nodes)), settings)
        request = self._job_request(spec, None, settings)
        if not is_repeatable:
            request = replace(request, options=(*request.options, "--no-requeue"))
        return slurm_job.avoiding_bad_nodes(request)

    def _with_settings(self, spec: RunSpec, settings: config.Settings) -> RunSpec:
        used = settings.without((*IGNORED_SETTINGS, "state_interface"))  # the job sets the interface
        return adapted_to_jobs(with_settings(replace(spec, cluster=self.kind), used, os.environ).validate())

    def _job_request(self, spec: RunSpec, folder: str | None, settings: config.Settings) -> JobRequest:
        turned_off = [name for name, value in self._options.items() if value is None or value is False]
        named, flags = _sbatch_options(self._options)
        request = prepare(spec, self._runs, folder, named, flags, self._setup, settings.without(turned_off))
        if warning := short_limit_warning(options_of(request).get("time"), warning_seconds(spec.policy)):
            print_status(f"warning: {warning}")
        # A new variable in the spec would make a finished run of an earlier release count as changed.
        if interface := settings.defaults().get("state_interface"):
            request = replace(request, network=(*request.network, (env.STATE_INTERFACE, interface)))
        return request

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


def _sbatch_options(options: dict[str, str | int | bool | None]) -> tuple[dict[str, str], list[str]]:
    """Splits keyword arguments into sbatch options that take a value and sbatch flags."""
    named = {}
    flags = []
    for name, value in options.items():
        option = SBATCH_OPTIONS.get(name, name.replace("_", "-"))
        if value is True:
            flags.append(f"--{option}")
        elif value is not None and value is not False:  # 0 is a value
            named[option] = sbatch_value(option, value, name)
    return named, flags

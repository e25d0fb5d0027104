"""The Backend for runs in a Slurm job."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable
from dataclasses import replace

from slurm_ft import env
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.backend import Backend, HeadRequest
from slurm_ft.launch.base import JobAllocation, Launchable, Launcher, Session
from slurm_ft.launch.detached import detach_srun, start_detached
from slurm_ft.launch.slurm import srun_command
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.own_python import own_python

CANCEL_RETRY_INTERVAL = 30.0


class SlurmBackend(Backend):
    uses_slurm = True
    can_requeue = True
    has_time_limit = True

    def launcher(self, spec: RunSpec, session: Session) -> Launcher:
        from slurm_ft.launch.slurm.srun import SrunLauncher

        return SrunLauncher(allocation_of(spec, session), session.copy, spec.policy.launch_timeout)

    def step_argv(self, request: Launchable, spec: RunSpec, staging_dir: str) -> list[str]:
        allocation = srun_command.allocation_from(os.environ, spec.host.srun_args)
        return srun_command.step_argv(request, allocation, staging_dir)

    def with_resources(self, session: Session, spec: RunSpec) -> Session:
        from slurm_ft.launch.slurm.all_gpus import ensure_all_gpus
        from slurm_ft.slurm.client import SlurmClient
        from slurm_ft.slurm.requeue_settings import EXPEDITE_HINT, EXPEDITE_PROBLEM, preemption_signals_all

        allocation = srun_command.allocation_from(os.environ, spec.host.srun_args)
        client = SlurmClient()
        response = client.configuration()
        settings = response if isinstance(response, dict) else {}
        allows_expedite = "enable_expedited_requeue" in settings.get("SlurmctldParameters", "")
        if allows_expedite and client.is_expedited(allocation.slurm_id):
            # To refuse would waste the job's time in the queue, and leave it held as well.
            print(f"warning: {EXPEDITE_PROBLEM}; {EXPEDITE_HINT}", file=sys.stderr)
        return replace(
            session,
            cpus_per_host=allocation.cpus_per_host,
            gpus_per_host=allocation.gpus_per_host,
            task=_confirmed_array_task(allocation),
            rate_limit=client.rate_limit(response),
            signals_all=preemption_signals_all(settings),
            lacks_mpi=srun_command.would_serve_mpi(spec.host.srun_mpi, os.environ, settings),
            holds_cores=ensure_all_gpus(allocation, session.hosts),
        )

    def clean_up(self, paths: RunPaths) -> None:
        from slurm_ft.launch.slurm.all_gpus import release_holder

        with contextlib.suppress(SlurmFTError):
            session = Session.read(paths)
            if session.holds_cores:
                release_holder(session.allocation)

    def is_job_ending(self, job_id: str) -> bool:
        from slurm_ft.slurm.client import JobView, SlurmClient

        if not job_id.isdigit():  # a local run or a Kubernetes Job
            return False
        view = SlurmClient().job(job_id)
        return isinstance(view, JobView) and (view.state.state.final or view.state.state.name == "COMPLETING")

    def start_head(self, request: HeadRequest) -> subprocess.Popen[bytes]:
        paths = request.paths
        allocation = allocation_of(request.spec, Session.read(paths))
        argv = srun_command.head_argv(request.host, request.epoch, allocation, request.argv)
        return start_detached(argv, srun_command.step_environment(os.environ, str(paths.root)), paths.head_log)

    def detach_head(self, process: subprocess.Popen[bytes]) -> bool:
        # srun runs inside the agent's job step, and would cancel the head when that job step ends.
        detach_srun(process.pid)
        return True

    def release_job(self, paths: RunPaths, job_id: str, reason: str, log: Callable[[str], None]) -> None:
        from slurm_ft.slurm.client import SlurmClient, Unreachable

        with contextlib.suppress(SlurmFTError, OSError):
            job_id = Session.read(paths).allocation.slurm_id  # the plain ID may mean a whole job array
        log(f"{reason}; releasing job {job_id}")
        with contextlib.suppress(OSError):  # whatever has kept the heads from starting may also break this program
            subprocess.run([*own_python(), "-m", "slurm_ft.submit.takeover", f"--run-dir={paths.root}"], check=False)
        if env.MESH_ID in os.environ:  # the job belongs to the mesh's program
            return
        if SlurmClient().is_ending(job_id):  # scancel would undo a requeue
            return
        while isinstance(result := SlurmClient().cancel(job_id), Unreachable):
            log(f"cannot cancel job {job_id}, retrying in {CANCEL_RETRY_INTERVAL:g} s: {result.reason}")
            time.sleep(CANCEL_RETRY_INTERVAL)

    def exclude_hint(self, host: str) -> str:
        return f"sbatch's --exclude={host}"


def allocation_of(spec: RunSpec, session: Session) -> JobAllocation:
    """Returns the session's job, with the run's extra srun options."""
    return replace(session.allocation, options=tuple(spec.host.srun_args))


def _confirmed_array_task(allocation: JobAllocation) -> str:
    """Returns the job's array task ID, or ''.

    Checks with Slurm, because a job submitted from an array task may have inherited that task's variables.
    """
    from slurm_ft.slurm.client import JobView, SlurmClient

    if not allocation.task:
        return ""
    view = SlurmClient().job(allocation.job_id)
    is_inherited = isinstance(view, JobView) and view.array_id != allocation.task
    return "" if is_inherited else allocation.task

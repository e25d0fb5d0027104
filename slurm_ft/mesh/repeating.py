"""Calls a launched program again, after a requeue or the loss of its node.

The program's process is the only one that requeues its job, once all its training meshes have saved. *Successors* wait
on other nodes: `python -m slurm_ft.mesh.repeating ADDRESS PORT GREETING PULSE_FILE NODE CLAIM_FILE`. The first to
create that file takes the program's place. A program that ends creates it itself, or else its parent does.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from slurm_ft import env
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN
from slurm_ft.head.head import print_status
from slurm_ft.head.requeue import requeue_or_end
from slurm_ft.launch.base import Session
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.slurm import srun_command
from slurm_ft.mesh.allocation import Allocation
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.mesh.lifetime.own_job import OwnJob, with_job_variables
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE, await_ends, request_stop, stop_meshes_of_job
from slurm_ft.mesh.lifetime.tether import PULSE_INTERVAL, Tether
from slurm_ft.mesh.program_parent import claim, claim_file, run_program
from slurm_ft.mesh.training.training_run import TrainingRun
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.submit.takeover import end_job, release_dependents
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import redirect_output

SUCCESSORS = 3
"""More than one, because their nodes may fail first."""
SUCCESSION_TIMEOUT = 2 * PULSE_INTERVAL
UNWIND_GRACE = 10.0
"""Seconds for the program to end by itself after its meshes have saved. Then it gets SIGTERM."""
POLL_INTERVAL = 0.5


@contextlib.contextmanager
def repeating(allocation: Allocation) -> Iterator[None]:
    """Starts the program's successors, and requeues the job after the block if a training needs another one.

    Use it in the main thread. Raises SystemExit, which leaves submitit no result, if the job is requeued.
    """
    folder = Path(os.environ["SUBMITIT_FOLDER"])
    tether = Tether(allocation.address, folder)
    succession = claim_file(folder, os.getppid())
    _start_successors(allocation, tether.client, succession)
    if env.LOST_NODES in os.environ:
        await_ends(stop_meshes_of_job(EXIT_TRY_AGAIN, CLIENT_IS_GONE))
    runs = allocation._holdings.training_runs  # the list grows as the program starts its meshes
    stopper = _ProgramStopper(runs)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the requeue sends it, also to Slurm's commands
        stopper.cancel()
        while not claim(succession):  # this node was only cut off, and its exit would end the successor's job
            signal.pause()
        if _requeue(allocation, runs, stopper.has_interrupted):
            raise SystemExit(EXIT_TRY_AGAIN)


class _ProgramStopper:
    """Ends the program before the time limit, or once one of its trainings needs another job."""

    def __init__(self, runs: list[TrainingRun]) -> None:
        self.has_interrupted = False
        self._runs = runs
        self._is_warned = False
        self._canceled = threading.Event()
        self.cancel = self._canceled.set
        signal.signal(signal.SIGUSR2, self._on_warning)
        threading.Thread(target=self._watch, name="slurm-ft-requeue", daemon=True).start()

    def _on_warning(self, number: int, frame: object) -> None:
        self._is_warned = True

    def _must_stop(self) -> bool:
        if not self._runs:  # nothing would continue in another job
            return False
        return self._is_warned or any(run.needs_another_job for run in self._runs)

    def _watch(self) -> None:
        """Waits for a reason to stop. Then has all runs save, and interrupts a program that does not end by itself."""
        while not self._must_stop():
            time.sleep(POLL_INTERVAL)
        why = SIGNALS[signal.SIGUSR2][0] if self._is_warned else "another mesh of the program needs a new job"
        runs = list(self._runs)
        for run in runs:
            request_stop(run.files, EXIT_TRY_AGAIN, why)
        for run in runs:
            run.ended.wait()
        if not self._canceled.wait(UNWIND_GRACE):
            self.has_interrupted = True
            os.kill(os.getpid(), signal.SIGTERM)


def _requeue(allocation: Allocation, runs: list[TrainingRun], was_interrupted: bool) -> bool:
    """Requeues the job if a run is unfinished. Returns whether it will run again, also if Slurm has requeued it."""
    unfinished = [run for run in runs if run.needs_another_job]
    if was_interrupted and not unfinished:
        unfinished = runs
    session = Session("", allocation.job_id, allocation.hosts, task=srun_command.array_task(os.environ))
    if unfinished:
        policy = unfinished[-1].spec.policy
        plan = requeue_or_end(unfinished[-1].paths, session, EXIT_TRY_AGAIN, policy.requeue, limit=policy.max_requeues)
        if plan.message:
            print_status(plan.message)
        return bool(plan.next)
    job = SlurmClient().job(session.allocation.slurm_id)
    earlier_restarts = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
    return isinstance(job, JobView) and job.restarts > earlier_restarts


def _start_successors(allocation: Allocation, client: Client, succession: Path) -> None:
    """Starts a successor on each of the last usable nodes. `succession` is the file that they compete for."""
    own = os.environ["SLURMD_NODENAME"]
    unusable = {own, *OwnJob(os.environ).lost(allocation.hosts)}
    job = srun_command.site_allocation(os.environ)
    arguments = map(str, (*client, own, succession))
    program = with_job_variables([*own_python(), "-u", "-m", __name__, *arguments], os.environ)
    options = ("--gres=none", srun_command.NO_FABRIC, "--exact", *srun_command.INDEPENDENT_TASKS)
    log = Path(client.pulse).with_name(f"{allocation.job_id}_holder.log")
    usable = [host for host in allocation.hosts if host not in unusable]
    for host in usable[-SUCCESSORS:]:
        argv = srun_command.helper_argv(job, "sft-successor", [host], program, *options, cpus=job.cpus_per_host)
        srun = start_detached(argv, srun_command.step_environment(os.environ, ""), log)
        threading.Thread(target=srun.wait, name="slurm-ft-successor", daemon=True).start()


def main() -> None:
    """Runs a successor: waits until the program is gone, and calls it again unless another process comes first."""
    address, port, greeting, pulse, lost_host, succession = sys.argv[1:]
    client = Client(address, int(port), greeting, pulse)
    job = OwnJob(os.environ)
    client.connect().close()  # if only this node cannot reach the program, that is no reason to replace it
    holder.hold(client, job.id, SUCCESSION_TIMEOUT)
    time.sleep(holder.EXIT_GRACE)
    if SlurmClient().is_ending(job.id) or not claim(Path(succession)):
        return
    folder = Path(pulse).parent
    redirect_output(folder / f"{job.id}_0_log.out", folder / f"{job.id}_0_log.err")
    print_status(f"{lost_host} is lost; calling the program again on {os.environ['SLURMD_NODENAME']}")
    os.environ[env.LOST_NODES] = f"{os.environ.get(env.LOST_NODES, '')} {lost_host}"
    os.environ.pop(env.ADDRESS, None)
    try:
        if run_program(folder) == EXIT_DONE:
            release_dependents(job.id, print_status)
    finally:
        end_job(job.id)


if __name__ == "__main__":
    main()

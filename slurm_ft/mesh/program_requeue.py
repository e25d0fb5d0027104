"""Ends a launched program when its trainings need another job, and requeues its job.

The program's process is the only one that requeues that job, once all its training meshes have saved.
"""

from __future__ import annotations

import os
import signal
import threading
import time

from slurm_ft.controller.exits import SIGNALS
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.head.head import print_status
from slurm_ft.head.requeue import requeue_or_end
from slurm_ft.launch.base import Session
from slurm_ft.launch.slurm import srun_command
from slurm_ft.mesh.allocation import Allocation
from slurm_ft.mesh.lifetime.stop_requests import request_stop
from slurm_ft.slurm.client import JobView, SlurmClient

UNWIND_GRACE = 10.0
"""Seconds for the program to end by itself after its meshes have saved. Then it gets SIGTERM."""
POLL_INTERVAL = 0.5


class ProgramRequeue:
    """Watches for the time limit, and for a training that needs another job. Create it in the main thread."""

    def __init__(self, allocation: Allocation) -> None:
        self._allocation = allocation
        self._runs = allocation._holdings.training_runs  # the list grows as the program starts its meshes
        self._is_warned = False
        self._has_interrupted = False
        self._program_ended = threading.Event()
        signal.signal(signal.SIGUSR2, self._on_warning)
        threading.Thread(target=self._watch, name="slurm-ft-requeue", daemon=True).start()

    def on_program_ended(self) -> None:
        """Keeps this process alive for `requeue_if_unfinished`."""
        signal.signal(signal.SIGTERM, signal.SIG_IGN)  # the requeue sends it, also to Slurm's commands
        self._program_ended.set()

    def requeue_if_unfinished(self) -> bool:
        """Returns whether the job will run again, also if Slurm has requeued it."""
        unfinished = [run for run in self._runs if run.needs_another_job]
        if self._has_interrupted and not unfinished:
            unfinished = self._runs
        session = Session("", self._allocation.job_id, self._allocation.hosts, task=srun_command.array_task(os.environ))
        if not unfinished:
            job = SlurmClient().job(session.allocation.slurm_id)
            earlier_restarts = int(os.environ.get("SLURM_RESTART_COUNT") or 0)
            return isinstance(job, JobView) and job.restarts > earlier_restarts
        run = unfinished[-1]
        policy = run.spec.policy
        plan = requeue_or_end(run.paths, session, EXIT_TRY_AGAIN, policy.requeue, limit=policy.max_requeues)
        if plan.message:
            print_status(plan.message)
        return bool(plan.next)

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
        if not self._program_ended.wait(UNWIND_GRACE):
            self._has_interrupted = True
            os.kill(os.getpid(), signal.SIGTERM)

"""The `submitit.JobEnvironment` of a task in a slurm-ft job."""

from __future__ import annotations

import contextlib
import os
import signal
from pathlib import Path
from typing import Any

from submitit.core.logger import get_logger
from submitit.core.utils import JobPaths
from submitit.slurm.slurm import SlurmJobEnvironment

from slurm_ft import env
from slurm_ft.submit.submitit_files import attempt_result, requeue_marker, retry_folder, terms_file
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed

NAME = "slurm_ft"
THREADS = "OMP_NUM_THREADS"
"""The agent sets it to 1 if ranks share a node. An empty value lets a task use all its CPUs, as under srun."""
SINGLE_REPLICA = "--together"
ONE_LOG = "--one-log"
"""Flags for task.py: all nodes are assumed to form one replica; stderr is merged into stdout."""


class AttemptPaths(JobPaths):  # type: ignore[misc]  # submitit's types are skipped by mypy
    """A task's paths, with a provisional result file because a failed attempt may be retried."""

    @property
    def result_pickle(self) -> Path:
        return attempt_result(super().result_pickle)

    @property
    def submitted_pickle(self) -> Path:
        """The call that this attempt runs: the latest that retry.py has stored, or else the submitted one."""
        submitted = Path(super().submitted_pickle)
        try:
            retries = list(lookup.glob(refreshed(_retry_folder(submitted)), "*.pkl"))
        except (FileNotFoundError, KeyError):  # the client may store the pickle after the job has started
            return submitted
        return max(retries, key=lambda file: int(file.stem), default=submitted)


class SlurmFTJobEnvironment(SlurmJobEnvironment):  # type: ignore[misc]
    """Numbers tasks and nodes across all replicas. A rank's Slurm variables describe only its own replica."""

    @classmethod
    def name(cls) -> str:
        return NAME

    @property
    def paths(self) -> JobPaths:
        return AttemptPaths(os.environ["SUBMITIT_FOLDER"], job_id=self.job_id, task_id=self.global_rank)

    @property
    def num_tasks(self) -> int:
        return _env_int(env.NUM_REPLICA_GROUPS, 1) * int(super().num_tasks)

    @property
    def num_nodes(self) -> int:
        return _env_int(env.NUM_REPLICA_GROUPS, 1) * int(super().num_nodes)

    @property
    def hostnames(self) -> list[str]:
        if env.RUN not in os.environ or _env_int(env.NUM_REPLICA_GROUPS, 1) == 1:
            return list(super().hostnames)
        from slurm_ft.launch.base import Session  # lazy, because submitit imports this module on every cluster
        from slurm_ft.run_folder.paths import RunPaths

        return list(Session.read(RunPaths(os.environ[env.RUN])).hosts)

    @property
    def node(self) -> int:
        return _env_int(env.REPLICA) * int(super().num_nodes) + int(super().node)

    @property
    def global_rank(self) -> int:
        return _env_int(env.REPLICA) * int(super().num_tasks) + int(super().global_rank)

    def _handle_signals(self, paths: JobPaths, submission: Any) -> None:
        """Installs submitit's signal handlers, and prepares for a retry.

        Elapsed time is measured from the start of the job. Otherwise a restarted task would mistake the time limit for
        a preemption, and requeue the job indefinitely.
        """
        from slurm_ft.submitit_plugin import retry, warning

        final = JobPaths(os.environ["SUBMITIT_FOLDER"], job_id=self.job_id, task_id=self.global_rank)
        super()._handle_signals(final, submission)
        self._outcome = paths.result_pickle
        handler = signal.getsignal(self._usr_sig()).__self__  # type: ignore[union-attr]
        with contextlib.suppress(OSError, KeyError):
            handler._start_time = Path(os.environ[env.RUN], "session.json").stat().st_mtime
        on_warning = handler.checkpoint_and_try_requeue
        if retry.needs_checkpoint(submission.function):
            next_attempt = retry.Retry(submission, _retry_folder(final.submitted_pickle))
            next_attempt.install()
            on_warning = next_attempt.yielding_to(on_warning)
        if env.RUN not in os.environ:
            return
        has_timed_out = handler.has_timed_out
        run = os.environ[env.RUN]
        handler.has_timed_out = lambda: has_timed_out() and not warning.is_preempted(run)
        terms = terms_file(run, final.submitted_pickle)
        with contextlib.suppress(OSError):  # without the file, only the task itself can request a requeue
            warning.share_terms(terms, submission, is_writer=self.global_rank == 0)
        warning.WarningSignal(self._usr_sig(), terms).install(on_warning if self.global_rank == 0 else None)

    def _requeue(self, countdown: int) -> None:
        """Writes a marker file that asks the batch step to requeue the job."""
        requeue_marker(self._outcome).touch()
        get_logger().info(f"slurm-ft requeues the job ({countdown} remaining timeouts)")


def _retry_folder(submitted: Path) -> Path:
    return retry_folder(os.environ[env.RUN], _env_int(env.REPLICA), submitted)


def _env_int(name: str, default: int = 0) -> int:
    return int(os.environ.get(name) or default)

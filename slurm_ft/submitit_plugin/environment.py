"""What a task of a self-repairing job sees through `submitit.JobEnvironment`."""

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
from slurm_ft.submit.submitit_files import attempt_result, requeue_marker

NAME = "slurm_ft"
THREADS = "OMP_NUM_THREADS"
"""Where it is empty a function computes on all CPUs of its task, as under srun. Unset, an agent makes it 1."""
SINGLE_REPLICA, ONE_LOG = "--together", "--one-log"
"""Words to a task (task.py): all nodes are one training, as far as is known; stderr goes where stdout goes."""


class AttemptPaths(JobPaths):  # type: ignore[misc]  # submitit's types are not read here
    """A task's files, with the result under a name of the attempt: what an attempt leaves is no result yet."""

    @property
    def result_pickle(self) -> Path:
        return attempt_result(super().result_pickle)


class SlurmFTJobEnvironment(SlurmJobEnvironment):  # type: ignore[misc]
    """Tasks and nodes are counted through all replicas; in a rank, Slurm's variables speak of its replica alone."""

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
        from slurm_ft.launch.base import Session  # submitit imports this module in all tasks of all clusters
        from slurm_ft.paths import RunPaths

        return list(Session.read(RunPaths(os.environ[env.RUN])).hosts)

    @property
    def node(self) -> int:
        return _env_int(env.REPLICA) * int(super().num_nodes) + int(super().node)

    @property
    def global_rank(self) -> int:
        return _env_int(env.REPLICA) * int(super().num_tasks) + int(super().global_rank)

    def _handle_signals(self, paths: JobPaths, submission: Any) -> None:
        """As submitit does. But the time of a task that was repaired counts from the job's start, or it would be taken
        for preempted at the time limit, and would come back for ever."""
        super()._handle_signals(paths, submission)
        self._outcome = paths.result_pickle
        handler = signal.getsignal(self._usr_sig()).__self__  # type: ignore[union-attr]
        with contextlib.suppress(OSError, KeyError):
            handler._start_time = Path(os.environ[env.RUN], "session.json").stat().st_mtime

    def _requeue(self, countdown: int) -> None:
        """The batch step, which had the signal sent, puts the job back when it finds this."""
        requeue_marker(self._outcome).touch()
        get_logger().info(f"slurm-ft requeues the job ({countdown} remaining timeouts)")


def _env_int(name: str, default: int = 0) -> int:
    return int(os.environ.get(name) or default)

"""The state of the jobs that have joined a run. The head's own job is among them only in a shared run.

    JOB_JOINED        the job's nodes become spares
    REPLICA_PLACED    a replica that lacks nodes takes some of them, and STEP_LAUNCHED follows
    JOB_LEAVING       the job's nodes are no spares any more, and its replicas must be gone in time
    LEAVE_PAUSED      a replica has paused after a commit; STEP_ENDING follows
    REPLICA_VACATED   that replica has no nodes now
    JOB_LEFT          the job may end

job_transitions.py applies these events, and job_decisions.py chooses the next action.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import StrEnum

KILL_WAIT = 20.0
"""Seconds for a leave after the SIGTERM that precedes Slurm's SIGKILL. They fit into its default KillWait of 30."""
LAST_SAVE_SLACK = 2.0


class LeaveCause(StrEnum):
    """Why a job leaves. The values are stored in the event log and must not change."""

    TIME_LIMIT = "time_limit"
    PREEMPTED = "preempted"
    REQUESTED = "requested"  # `slurm-ft leave`, scancel or Ctrl-C
    UNUSED = "unused"
    LOST = "lost"  # it was killed, or cannot be reached


@dataclass(frozen=True)
class Departure:
    """The leave of a job.

    Attributes:
        why: The message for the user.
        due: When its replicas are stopped at the latest.
        is_signaled: Slurm has sent SIGTERM, so ranks may exit with code 0 before the end of the training.
        save_asked_at: When a checkpoint was last requested since the leave began, if one was.
        save_ended_at: When such a request has last got its checkpoint, or has ended without one.
        save_seconds: The longest time that one has taken.
    """

    cause: LeaveCause
    why: str
    due: float
    is_signaled: bool = False
    save_asked_at: float | None = None
    save_ended_at: float | None = None
    save_seconds: float = 0.0

    @property
    def last_save_at(self) -> float:
        """When the only holder of the state must begin its last checkpoint, which may be slower than the others."""
        return self.due - 2 * self.save_seconds - LAST_SAVE_SLACK

    @property
    def has_last_save(self) -> bool:
        """Whether a checkpoint has ended so late that no time is left for another."""
        return self.save_ended_at is not None and self.save_ended_at >= self.last_save_at

    def after_save(self, now: float) -> Departure:
        """Records the end of the last request, once."""
        if self.save_asked_at is None:
            return self
        if self.save_ended_at is not None and self.save_ended_at > self.save_asked_at:
            return self
        return replace(self, save_ended_at=now, save_seconds=max(self.save_seconds, now - self.save_asked_at))


@dataclass(frozen=True)
class JoinedJob:
    """One stay of a job in the run. A requeued job joins under another `id`.

    Attributes:
        job_id: Slurm's ID, or that of a local job.
        task: The array task ID, such as `100_1`, or '' outside a job array.
        hosts: The nodes that it has given to the run.
        cpus_per_host: CPUs that it has on every node.
        since: When it joined.
        ends: Its time limit when it joined, if it has one.
        left: When it left, if it has.
        has_trained: Whether a replica that has left it had committed there.
        restarts: How often Slurm had requeued it before.
        last_commit: The last sync step that a replica which has left it had committed there, or -1.
    """

    id: str
    job_id: str
    hosts: tuple[str, ...]
    since: float
    task: str = ""
    cpus_per_host: int = 1
    ends: float | None = None
    departure: Departure | None = None
    left: float | None = None
    has_trained: bool = False
    restarts: int = 0
    last_commit: int = -1

    @property
    def slurm_id(self) -> str:
        """The ID to show, and to pass to Slurm's commands."""
        return self.task or self.job_id

    @property
    def is_lost(self) -> bool:
        """Whether it was killed or cut off, and so had no time to leave."""
        return self.departure is not None and self.departure.cause is LeaveCause.LOST

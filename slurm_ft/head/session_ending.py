"""Reads from the event log why the last session ended, and whether the latest sessions have made progress."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

from slurm_ft.core.events import Event, Kind, get_reason
from slurm_ft.core.reasons import Reason
from slurm_ft.head.session_progress import ProgressReader, count_idle

MAX_IDLE_SESSIONS = 2
"""The job is not requeued after this many consecutive sessions without progress."""


@dataclass(frozen=True)
class SessionEnding:
    """How a session ended. `idle` counts the consecutive sessions without progress, up to and including this one.

    `restarts` is how often its job had been requeued before.
    """

    code: int
    reason: Reason = Reason.OTHER
    idle: int = 0
    restarts: int = 0

    @property
    def stopped(self) -> bool:
        """Whether the session ended because the user requested a stop."""
        return self.code > 128 and self.reason is Reason.USER_STOP

    @property
    def futility(self) -> str | None:
        """Why another job would be of no use, or None. A preemption is not the run's fault, however early it comes."""
        if self.idle < MAX_IDLE_SESSIONS or self.reason is Reason.PREEMPTED:
            return None
        why = f"the last {self.idle} jobs did not pass the training step reached before, and saved no checkpoint"
        return f"no progress; {why}"


@dataclass
class _Session:
    """What the events of one session have shown so far."""

    restarts: int
    reason: Reason = Reason.OTHER
    progress: ProgressReader = field(default_factory=ProgressReader)

    def observe(self, event: Event) -> None:
        self.reason = _reason_after(event, self.reason)
        self.progress.observe(event)


def _reason_after(event: Event, reason: Reason) -> Reason:
    """Returns why a session ends, given one more event and the reason so far."""
    if event.kind is Kind.STOP_REQUESTED and reason is not Reason.USER_STOP:
        given = get_reason(event.data)
        if given is not Reason.OTHER:  # another signal does not undo a preemption
            return given
    elif event.kind is Kind.RUN_ENDED and reason is Reason.OTHER:  # without survivors, no stop comes first
        return get_reason(event.data)
    return reason


def summarize_last_session(events: Iterable[Event], code: int) -> SessionEnding:
    """Returns how the last session in `events` ended."""
    sessions: list[_Session] = []
    for event in events:
        if event.kind is Kind.RUN_STARTED:
            if sessions and event.data.get("relaunched"):  # the same job, which had not trained yet
                sessions.pop()
            sessions.append(_Session(restarts=int(event.data.get("restart", 0))))
        elif sessions:
            sessions[-1].observe(event)
    if not sessions:
        return SessionEnding(code)
    last = sessions[-1]
    idle = count_idle(session.progress.result() for session in sessions)
    return SessionEnding(code, last.reason, idle, last.restarts)

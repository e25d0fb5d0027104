"""Lets a command that follows a run wait for the job in which the run continues."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from enum import Enum, auto

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_TRY_AGAIN, RunFolderError
from slurm_ft.head.requeue import describe_continuation
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import read_json

CONTINUATION_TIMEOUT = 30.0
"""Seconds to wait for `again.json` after exit code 75. The head queries Slurm before it writes the file."""
POLL_INTERVAL = 0.5


def wait_for_next_job(
    paths: RunPaths, job_id: str, ended: Callable[[], bool], wait: Callable[[float], None] = time.sleep
) -> tuple[str, str] | None:
    """Returns the ID of the job in which the run continues and a message, or None if there is no sign of one.

    `ended` returns whether the job `job_id` has left the queue.
    """
    resumed = _ResumeWatch(paths)
    for _ in range(round(CONTINUATION_TIMEOUT / POLL_INTERVAL)):
        job_ended = ended()
        if resumed():
            return resumed.job_id, describe_continuation(resumed.job_id, job_id)
        with contextlib.suppress(RunFolderError, KeyError):
            continuation = read_json(paths.again)
            if continuation.get("after") == job_id:
                return str(continuation["job_id"]), str(continuation["how"])
        if job_ended:
            return None
        wait(POLL_INTERVAL)
    return None


class _Stage(Enum):
    NOT_RESUMED = auto()  # the latest session does not follow one that exited with code 75
    AWAITED = auto()  # the latest session exited with code 75
    RESUMED = auto()  # the next session has started
    FINISHED = auto()  # that session has ended with another code


_STAGE_AFTER_START = {
    _Stage.NOT_RESUMED: _Stage.NOT_RESUMED,
    _Stage.AWAITED: _Stage.RESUMED,
    _Stage.RESUMED: _Stage.RESUMED,
    _Stage.FINISHED: _Stage.NOT_RESUMED,
}


class _ResumeWatch:
    """Call it to check whether a session has started after one that exited with code 75. `job_id` is the latest job."""

    def __init__(self, paths: RunPaths) -> None:
        self._events = Follower(paths.events)
        self._stage = _Stage.NOT_RESUMED
        self.job_id = ""

    def __call__(self) -> bool:
        for event in self._events.poll():
            if event.kind is Kind.RUN_STARTED:
                self.job_id = str(event.data.get("job_id", ""))
                self._stage = _STAGE_AFTER_START[self._stage]
            elif event.kind is Kind.RUN_ENDED and event.data["code"] == EXIT_TRY_AGAIN:
                self._stage = _Stage.AWAITED
            elif event.kind is Kind.RUN_ENDED:
                self._stage = _Stage.FINISHED if self._has_resumed else _Stage.NOT_RESUMED
        return self._has_resumed

    @property
    def _has_resumed(self) -> bool:
        return self._stage in (_Stage.RESUMED, _Stage.FINISHED)


def wait_for_resume(paths: RunPaths, gone: Callable[[], bool], wait: Callable[[float], None] = time.sleep) -> bool:
    """Waits until the next session starts. Returns False if its job leaves the queue first, according to `gone`."""
    resumed = _ResumeWatch(paths)
    while True:
        job_ended = gone()
        if resumed():
            return True
        if job_ended:
            return False
        wait(POLL_INTERVAL)

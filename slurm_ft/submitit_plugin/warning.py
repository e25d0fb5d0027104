"""Gives a task submitit's signal at a moment at which it does no harm.

On that signal, task 0 calls the function's `checkpoint` method, requests a requeue, and raises SystemExit wherever its
main thread is. So the handler waits for the end of an update.

A rank whose state slurm-ft stores gets the signal only after that, as the last part of its just-in-time checkpoint
(agent/checkpoints.py). If there is no time or no safe moment for it, the batch step requeues the same call
(submit/submitit_results.py).
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from slurm_ft.core.events import Kind, get_reason
from slurm_ft.core.reasons import Reason
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.submitit_files import RequeueTerms
from slurm_ft.train.recovery import trigger
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import updates
from slurm_ft.util import lookup, private
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_json, write_json

RETRY_SIGNAL = signal.SIGRTMIN + 8
"""Resumes a postponed call. submitit's signal would again run a handler of the script's that calls this one."""
RETRY_INTERVAL = 0.02
REASON_TIMEOUT = 3.0
"""Seconds for the controller to log the stop, and to ask Slurm why the job has got SIGTERM."""
PATIENCE = 15.0
"""Seconds for which a deferred signal may wait for a safe moment, or for a handler of the script's to end the task."""


def share_terms(file: Path, submission: Any, is_writer: bool) -> None:
    """Records the terms of a call, or else takes over the timeouts that the batch step has counted for it since."""
    if lookup.exists(refreshed(file)):
        submission._timeout_countdown = RequeueTerms(**read_json(file)).timeouts_left
    elif is_writer:
        private.make_folder(file.parent)
        terms = RequeueTerms(hasattr(submission.function, "checkpoint"), submission._timeout_countdown)
        write_json(file, asdict(terms))


def is_preempted(run: str) -> bool:
    """Returns whether the run is known to stop for a preemption.

    submitit takes any signal late in a job for the time limit. It would report a failure, while Slurm requeues the job.
    """
    deadline = time.monotonic() + REASON_TIMEOUT
    while True:
        stop = _last_stop(run)
        is_explained = bool(stop) and stop.get("code") != 128 + signal.SIGTERM
        if is_explained or time.monotonic() >= deadline:
            return get_reason(stop) is Reason.PREEMPTED
        time.sleep(REASON_TIMEOUT / 10)


def _last_stop(run: str) -> Mapping[str, Any]:
    """Returns the data of this job's last request to stop, or {}. A preemption explains the SIGTERM that follows."""
    stop: Mapping[str, Any] = {}
    with contextlib.suppress(OSError):
        for event in read(RunPaths(run).events):
            if event.kind is Kind.RUN_STARTED:
                stop = {}
            elif event.kind is Kind.STOP_REQUESTED and get_reason(stop) is not Reason.PREEMPTED:
                stop = event.data
    return stop


class WarningSignal:
    """Delays submitit's signal handler until the task is between two updates.

    Create it in the main thread. `terms` is the file that lets the batch step requeue the same call.
    """

    def __init__(self, signum: int, terms: Path) -> None:
        self._signum = signum
        self._terms = terms
        self._is_deferred = False
        self._began = threading.Event()
        self._ended = threading.Event()

    def install(self, handler: Callable[..., None] | None) -> None:
        """Wraps submitit's `handler` in task 0. The other tasks pass None: theirs only logs, and so needs no care."""
        trigger.accept_deferred_signal(self._send if handler else self._send_at_once)
        if handler:
            updates.watch()
            signal.signal(self._signum, lambda *arguments: self._handle(handler, *arguments))
            signal.signal(RETRY_SIGNAL, lambda _, frame: self._handle(handler, self._signum, frame))

    def _send_at_once(self) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, self._signum)

    def _retry(self) -> None:
        signal.pthread_kill(threading.main_thread().ident or 0, RETRY_SIGNAL)

    def _send(self) -> None:
        self._is_deferred = True
        self._send_at_once()
        if self._began.wait(PATIENCE):
            self._ended.wait()  # the agent limits this to the timeout `jit`

    def _handle(self, handler: Callable[..., None], *arguments: object) -> None:
        """Runs submitit's handler if that is safe now, and otherwise tries again later."""
        if updates.call_after_block(self._retry):
            return
        if self._is_busy():
            retry = threading.Timer(RETRY_INTERVAL, self._retry)
            retry.daemon = True
            retry.start()
            return
        self._began.set()
        try:
            handler(*arguments)
        except Exception:  # submitit has refused the requeue, or the method has failed
            with contextlib.suppress(OSError):
                self._terms.unlink()
            raise
        finally:
            self._ended.set()

    def _is_busy(self) -> bool:
        """Returns whether the signal must wait for an optimizer step or a checkpoint.

        A script may never end the phase `checkpoint`, so only a signal that can be done without waits for that.
        """
        saver = local_saver()
        is_saving = progress.current_phase() == "checkpoint" or bool(saver and saver.answering)
        return updates.is_in_optimizer() or (self._is_deferred and is_saving)

"""Lets a Monarch program save before SIGTERM ends it, as at a preemption without a grace time."""

from __future__ import annotations

import os
import signal
import threading

from slurm_ft.mesh.jobs import raise_stopped
from slurm_ft.mesh.training.training_runtime import TrainingRuntime
from slurm_ft.mesh.values import log
from slurm_ft.submit.time_limit import warning_would_kill

SCRIPT_DIES_FIRST = (
    "a preemption without a grace time would end the batch script before this program has saved; "
    "start the program with `exec`"
)


class DelayedSigterm:
    """Turns the signal into a stop of the run, and delivers it afterwards. A program's own handler is left alone."""

    def __init__(self, runtime: TrainingRuntime) -> None:
        self._runtime = runtime
        self._previous = signal.getsignal(signal.SIGTERM)
        self._pid = os.getpid()
        if _is_main_thread() and self._previous in (signal.SIG_DFL, raise_stopped):
            signal.signal(signal.SIGTERM, self._on_signal)
        if warning_would_kill(os.environ, parent=self._pid, number=signal.SIGTERM):
            log.warning("%s", SCRIPT_DIES_FIRST)

    def _on_signal(self, number: int, frame: object) -> None:
        is_forked_child = os.getpid() != self._pid
        if is_forked_child or self._runtime.run.ended.is_set():
            signal.signal(signal.SIGTERM, self._previous)
            signal.raise_signal(signal.SIGTERM)
        else:
            threading.Thread(target=self._stop, name="slurm-ft-sigterm", daemon=True).start()

    def _stop(self) -> None:
        self._runtime.stop_soon(128 + signal.SIGTERM, "the program received SIGTERM")
        self._runtime.run.ended.wait()
        os.kill(self._pid, signal.SIGTERM)

    def remove(self) -> None:
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == self._on_signal:
            signal.signal(signal.SIGTERM, self._previous)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()

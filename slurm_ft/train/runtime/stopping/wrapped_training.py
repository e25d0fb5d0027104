"""Reports the start and the success of a training whose wrapper may hide its exit code.

The agent's side is agent/wrapped_trainings.py. Needs only the standard library.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections.abc import Callable
from typing import Literal

from slurm_ft.train.patches import exits
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import ending


class WrappedTraining:
    """Belongs to a process behind a wrapper, and to its forked children.

    A child that trains may be ended without notice, as in a Pool. So its parent's success also counts as the child's.
    The success of any other process does not, or a later command of the wrapper would hide the failure.

    Two failures stay hidden, as under torchrun: an error that a pool catches in a child, which then exits with code 0,
    and the death of a thread that trains after the main thread has returned.
    """

    def __init__(self, channel: progress.Channel) -> None:
        self._channel = channel
        self._parent = os.getpid()
        self._child_has_trained = mmap.mmap(-1, 1)  # a flag that is shared across forks
        self._has_succeeded = False
        _on_success(self._end)

    def begin(self) -> None:
        """Reports that this process trains."""
        if self._child:
            self._child_has_trained[0] = True
        self._channel.send("wrapped_training", running=True, child=self._child)
        _on_success(self._report_success)
        has_outlived_main_thread = self._has_succeeded and not self._child
        if has_outlived_main_thread:  # no further success will be published
            self._report_success()

    @property
    def _child(self) -> int:
        """The PID of this process if it is a forked child, and otherwise 0."""
        return 0 if os.getpid() == self._parent else os.getpid()

    def _end(self) -> None:
        self._has_succeeded = True
        if not self._child and self._child_has_trained[0]:
            self._report_success()

    def _report_success(self) -> None:
        self._channel.send("wrapped_training", running=False, child=self._child)
        self._channel.flush()


def report_program(channel: progress.Channel) -> None:
    """Reports how this process behind a wrapper ends, in case that is before its first update."""
    pid = os.getpid()

    def report(state: Literal["imported_torch", "crashed", "succeeded"]) -> None:
        if os.getpid() == pid:
            channel.send("wrapped_program", state=state, uses_torch="torch" in sys.modules)
            channel.flush()

    _on_success(lambda: report("succeeded"))
    is_inline = sys.argv[1:2] == ["-c"]  # scripts use these as tests, which may well fail
    if is_inline:
        return
    ending.failed.subscribe(lambda: report("crashed"))
    # A shell starts `server &` with SIGINT ignored. The script may end it with a signal, which is no failure.
    is_in_background = signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    if not is_in_background:
        after_import("torch", lambda _: report("imported_torch"))


def _on_success(callback: Callable[[], None]) -> None:
    ending.succeeded.subscribe(callback)
    exits.before_direct_exit(callback)

"""Reports the start and the success of a training whose wrapper may hide its exit code.

The agent's side is agent/attempt.py. Needs only the standard library.
"""

from __future__ import annotations

import mmap
import os
import signal
import sys
from collections.abc import Callable

from slurm_ft.train.patches import exits, observer
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import ending

HAS_TORCH = 1
HAS_OPTIMIZER = 2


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


class WrappedProgram:
    """Reports how far a process behind a wrapper comes and how it ends, in case that is before its first update."""

    def __init__(self, channel: progress.Channel) -> None:
        self._channel = channel
        self._pid = os.getpid()
        self._stage = 0
        self._is_inline = sys.argv[1:2] == ["-c"]  # scripts use these as tests, which may well fail
        # A shell starts `server &` with SIGINT ignored. The script may end it with a signal, which is no failure.
        self._is_in_background = signal.getsignal(signal.SIGINT) is signal.SIG_IGN

    def watch(self) -> None:
        _on_success(lambda: self._report(succeeded=True))
        if not self._is_inline:
            ending.failed.subscribe(lambda: self._report(succeeded=False))
        after_import("torch", lambda _: self._reach(HAS_TORCH))
        observer.after_new_optimizer.subscribe(lambda: self._reach(HAS_OPTIMIZER))

    def _reach(self, stage: int) -> None:
        """A killed process reports nothing, so it counts as failed from here until it has succeeded."""
        if stage <= self._stage:
            return
        self._stage = stage
        may_be_helper = stage < HAS_OPTIMIZER and (self._is_inline or self._is_in_background)
        if not may_be_helper:
            self._report(succeeded=False)

    def _report(self, succeeded: bool) -> None:
        if os.getpid() == self._pid:
            self._channel.send("wrapped_program", stage=self._stage, succeeded=succeeded)
            self._channel.flush()


def _on_success(callback: Callable[[], None]) -> None:
    ending.succeeded.subscribe(callback)
    exits.before_direct_exit(callback)

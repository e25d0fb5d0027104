"""The end of a rank's program: a success or a crash. Needs only the standard library."""

from __future__ import annotations

import functools
from collections.abc import Callable

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import exits
from slurm_ft.train.runtime import attachment, flight_records, progress
from slurm_ft.train.runtime.stopping import nccl_errors

CRASH_GRACE = 3.0
EXIT_GRACE = 30.0
"""Seconds that a process has to exit after an uncaught exception, and after sys.exit() with an error."""
TRACEBACK_GRACE = 0.2
"""Seconds for printing the traceback, if the other ranks are needed for a just-in-time checkpoint."""

succeeded: Publisher[Callable[[], None]] = Publisher()
training_succeeded: Publisher[Callable[[], None]] = Publisher()
"""The end of `as_rank` in a training mesh, whose process lives on."""
failed: Publisher[Callable[[], None]] = Publisher()
"""An error has ended the main thread of this process, which may be only a wrapper's helper."""
crashed: Publisher[Callable[[], None]] = Publisher()
"""The same, if that is the rank's failure. Its subscribers start just-in-time checkpoints."""
_errors: list[BaseException] = []
"""Python frees a SystemExit before it waits for threads. An adapter's state lives only as long as its cause does."""


def report_crash(error: BaseException) -> None:
    """Reports a failed main thread to the agent, because other threads or exit handlers may keep the process alive."""
    nccl_errors.wait_if_ending()
    code = 1
    grace = CRASH_GRACE
    if isinstance(error, SystemExit):  # Hydra, for one, turns exceptions into sys.exit(1)
        code = error.code % 256 if isinstance(error.code, int) else int(error.code is not None)
        grace = EXIT_GRACE
    if not code:
        return
    _errors.append(error)
    attachment.remove_stale_error_file()
    failed.emit()
    channel = progress.channel()
    if channel is not None and attachment.can_fail_rank():
        flight_records.after_error(error)
        crashed.emit()
        channel.send("crashed", code=code, grace=TRACEBACK_GRACE if crashed.subscribers else grace)
        channel.flush()


@functools.cache
def watch_uncaught_exceptions() -> None:
    """Reports the crash of a program that runs without the bootstrap."""
    exits.before_excepthook(report_crash)

"""Times a rank's computation between two votes, on the accelerator if it has one. Straggler detection uses that."""

from __future__ import annotations

import contextlib
import time
from typing import Any

import torch

from slurm_ft.train.runtime.monitors import utilization


def create_timer() -> utilization.WorkTimer[Any]:
    """Returns a timer that takes its timestamps on this rank's device."""
    return utilization.WorkTimer(_timestamp, _elapsed)


def report(timer: utilization.WorkTimer[Any], is_typical_step: bool) -> None:
    """Reports the compute time since the last vote. Call it after a vote, which has synchronized the accelerator."""
    if utilization.meter is None:
        return
    with contextlib.suppress(RuntimeError, AttributeError, TypeError):  # an accelerator without timing events
        seconds = timer.next()
        utilization.meter.on_vote(seconds if is_typical_step else None)


def _timestamp() -> Any:
    """Returns a timestamp. On an accelerator it is an event in the stream, because kernels run asynchronously."""
    if not torch.accelerator.is_available():
        return time.monotonic()
    try:
        event = torch.Event(torch.accelerator.current_accelerator(), enable_timing=True)
        event.record()
    except RuntimeError:  # this accelerator has no timing events, which must not stop training
        return None
    return event


def _elapsed(begin: Any, end: Any) -> float:
    """Returns the seconds between two results of `_timestamp`."""
    if isinstance(begin, float):
        return float(end - begin)
    milliseconds = begin.elapsed_time(end)
    return float(milliseconds / 1000)

"""The injected fault `link`, as a rank sees it. Needs only the standard library."""

from __future__ import annotations

import errno
import math
import time

_down_until = -math.inf


def take_down(seconds: float) -> None:
    global _down_until
    _down_until = time.monotonic() + seconds


def error() -> OSError | None:
    """Returns the error with which this rank's groups between replicas fail, or None if its link works."""
    return OSError(errno.ENETDOWN, "Network is down (injected)") if time.monotonic() < _down_until else None

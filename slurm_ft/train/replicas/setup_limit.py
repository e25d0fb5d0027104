"""Limits the time for which a process group between replicas may connect. Needs only the standard library."""

from __future__ import annotations

import math
import weakref
from typing import Any

from slurm_ft.train.runtime.rank_info import default_timeouts

FACTOR = 10.0
MIN_SECONDS = 30.0

_limits: weakref.WeakKeyDictionary[Any, SetupLimit] = weakref.WeakKeyDictionary()


class SetupLimit:
    """The seconds for which a group may connect, besides the timeout of its library.

    All replicas wait for a member whose link is silent. So once a group has connected, the next gets FACTOR times the
    longest setup, but at least MIN_SECONDS and half a collective's timeout. The limit doubles each time it expires.
    """

    def __init__(self) -> None:
        self._minimum = max(MIN_SECONDS, default_timeouts().get("process_group", 0.0) / 2)
        self._longest: float | None = None
        self._expired = 0.0

    @property
    def seconds(self) -> float:
        if self._longest is None:
            return math.inf
        return max(self._minimum, FACTOR * self._longest, 2 * self._expired)

    def on_connected(self, seconds: float) -> None:
        if self._longest is None or seconds > self._longest:
            self._longest = seconds
        self._expired = 0.0

    def on_expired(self) -> None:
        self._expired = self.seconds

    def on_link_failure(self) -> None:
        """Takes back the doubling: the setup was not slow."""
        self._expired = 0.0


def limit_of(group: Any) -> SetupLimit:
    """Returns the limit of a torchft process group.

    Each has its own, because the test of a pair does not show what all replicas need.
    """
    return _limits.setdefault(group, SetupLimit())

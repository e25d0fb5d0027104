"""Tells how much of a replica's stall its peers have shared.

Replicas run the same script, so they validate, reload their data or recompile at the same step. The first to come back
must not count that time against the others. A *pause* is time in which a replica neither advances nor waits for a peer.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from slurm_ft.core import vote_errors
from slurm_ft.core.state import RunState


class Span(NamedTuple):
    began: float
    ended: float

    @property
    def seconds(self) -> float:
        return self.ended - self.began


@dataclass
class _Timeline:
    """The pauses of one attempt. `current` has not ended yet, and each of `past` is longer than all later ones."""

    count: int
    current: Span
    past: list[Span] = field(default_factory=list)

    def begin_anew(self, now: float) -> None:
        ended = Span(self.current.began, now)
        while self.past and self.past[-1].seconds <= ended.seconds:
            self.past.pop()
        self.past.append(ended)
        self.current = Span(now, now)


class SharedPauses:
    """Follows the torchft replicas that train. All times are from time.monotonic()."""

    def __init__(self) -> None:
        self._timelines: dict[int, _Timeline] = {}
        self._collective = Span(-math.inf, -math.inf)
        self._timed_out_quorum: int | None = None  # the last in which a collective has timed out

    def forget(self, replica: int) -> None:
        self._timelines.pop(replica, None)

    def observe(self, replica: int, count: int, waits: bool, now: float) -> None:
        """Records a replica's progress counter, and whether all its ranks wait for their peers."""
        timeline = self._timelines.get(replica)
        if timeline is None:  # it cannot tell what has happened before
            timeline = self._timelines[replica] = _Timeline(count, Span(-math.inf, now))
            timeline.begin_anew(now)
        elif waits or count != timeline.count:
            timeline.count = count
            timeline.begin_anew(now)
        else:
            timeline.current = Span(timeline.current.began, now)

    def sync_failed(self, quorum_id: int, error: str, seconds: float, now: float) -> None:
        """Records the wait in a sync step that has failed after `seconds`, if its collective has timed out."""
        is_news = quorum_id != self._timed_out_quorum  # the replicas repeat their reports
        if is_news and vote_errors.TIMEOUT.search(error):
            self._timed_out_quorum = quorum_id
            self.collective_timed_out(min(seconds, vote_errors.stalled_seconds(error)), now)

    def collective_timed_out(self, seconds: float, now: float) -> None:
        """Records a wait in a collective between replicas, which has looked like a pause until now."""
        self._collective = Span(now - seconds, now)

    def shared(self, stalled_since: Mapping[int, float], state: RunState) -> dict[int, float]:
        """Returns, for each stalled replica, the seconds for which all its peers have paused too."""
        witnesses = [each.id for each in state.replicas if each.is_donor or each.has_finished]
        timelines = [self._timelines[number] for number in witnesses if number in self._timelines]
        if len(timelines) < 2:
            return dict.fromkeys(stalled_since, 0.0)

        @functools.cache  # a thousand replicas may have stalled within the same few seconds
        def shared_after(since: int) -> float:
            return min(self._longest_pause(timeline, since) for timeline in timelines)

        return {number: shared_after(math.ceil(since)) for number, since in stalled_since.items()}

    def _longest_pause(self, timeline: _Timeline, since: float) -> float:
        longest = 0.0
        for began, ended in (*timeline.past, timeline.current):
            if began < self._collective.ended:
                ended = min(ended, self._collective.began)
            longest = max(longest, ended - max(began, since))
        return longest

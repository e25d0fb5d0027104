"""Makes a quorum wait for a replica that has announced an evaluation, beyond the Lighthouse's join timeout.

This module decides when the quorum is held, and controller/lighthouse/placeholders.py holds it. The hold begins once a
peer has asked for a quorum, and lasts until the evaluating replica asks too. It ends early in these cases:

- The replica fails, is left out, or stalls in the training step after its evaluation.
- The run stops, because the peers need a quorum to reach their checkpoint.
- A peer's request is about to time out. By default, the hang timeout of an evaluation has expired by then.

With a `--timeout join` of the user's, no quorum is held.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

from slurm_ft.controller.detect.activity import SKEW, Activity
from slurm_ft.controller.lighthouse.join_timeout import INTERVAL_FACTOR
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.ranges import to_ranges
from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.core.state import Replica
from slurm_ft.core.timeouts import MAX_JOIN_FRACTION, torchft_defaults


class _Evaluation(NamedTuple):
    """When an attempt was last seen to evaluate, and how many sync steps it had committed then."""

    attempt: int
    sync_steps: int
    seen_at: float


class Evaluations:
    """Arguments named `now` are from time.monotonic(). `activities` has those of the running torchft replicas."""

    def __init__(self, policy: Policy, supervisor: Supervisor, activities: Mapping[int, Activity]) -> None:
        self._supervisor = supervisor
        self._activities = activities
        self._join_timeout = policy.lighthouse.join_timeout_ms / 1000
        self._has_own_timeout = policy.lighthouse.join_timeout_ms != Lighthouse.join_timeout_ms
        self._quorum_timeout = torchft_defaults(policy)["quorum_timeout"]
        self._evaluations: dict[int, _Evaluation] = {}

    def check(self, progress: RunProgress, now: float) -> None:
        """Begins, adjusts or ends the hold."""
        if self._has_own_timeout:
            return
        awaited = self._awaited(progress, now)
        count = self._placeholders(progress, now) if awaited else 0
        if count == progress.placeholders:
            return
        if count:
            subject = "replicas" if len(awaited) > 1 else "replica"
            text = f"the quorum waits for the evaluation of {subject} {to_ranges(awaited)}"
        else:
            text = "the quorum no longer waits for an evaluation"
        self._supervisor.record(Kind.NOTE, **notes.quorum_held(text, count))

    def _awaited(self, progress: RunProgress, now: float) -> list[int]:
        """Returns the replicas that evaluate, or are on their way from an evaluation to the next quorum."""
        if self._evaluations:
            self._supervisor.flush_all_commits()
        replicas = self._supervisor.state.replicas
        for replica in replicas:
            if replica.is_evaluating:
                self._evaluations[replica.id] = _Evaluation(replica.attempt, replica.sync_steps, now)
        self._evaluations = {
            number: evaluation
            for number, evaluation in self._evaluations.items()
            if self._is_due(replicas[number], evaluation, now) and not progress.is_left_out(replicas[number])
        }
        return sorted(self._evaluations)

    def _is_due(self, replica: Replica, evaluation: _Evaluation, now: float) -> bool:
        if not replica.is_donor or replica.has_left:
            return False
        if replica.is_evaluating:
            return True
        activity = self._activities.get(replica.id)
        has_rejoined = (replica.attempt, replica.sync_steps) != (evaluation.attempt, evaluation.sync_steps)
        if activity is None or has_rejoined or activity.asked_at <= now:
            return False
        # With DiLoCo, the rest of its interval is still to come.
        stalled = now - max(evaluation.seen_at, activity.timer.step_times.moved_at)
        step_seconds = activity.step_seconds if math.isfinite(activity.step_seconds) else 0.0
        return stalled < self._join_timeout + INTERVAL_FACTOR * step_seconds

    def _placeholders(self, progress: RunProgress, now: float) -> int:
        """Returns how many placeholders hold the quorum, or 0 if it is not to be held."""
        state = self._supervisor.state
        running = state.running
        waits = {number: now - each.asked_at for number, each in self._activities.items() if number in running}
        is_needed = progress.placeholders > 0 or max(waits.values(), default=0.0) >= SKEW
        would_time_out = any(
            seconds >= MAX_JOIN_FRACTION * progress.of(number).timeouts.get("quorum_timeout", self._quorum_timeout)
            for number, seconds in waits.items()
        )
        if state.stop or would_time_out or not is_needed:
            return 0
        # Together with the evaluating replica, they equal its peers in number. So its death frees those at once.
        return max(0, len(running) - 2)

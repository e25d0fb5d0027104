"""Finds the replicas whose stall keeps their peers from saving before a stop.

If a stop runs out of time while peers wait for a quorum, a much shorter time replaces `hang_after`, so that they save.
"""

from __future__ import annotations

from slurm_ft.core.hang_timers import HangTimers
from slurm_ft.core.state import RunState, State
from slurm_ft.core.training_hangs import hang_timeout

LAST_CALL = 1 / 3
"""With this share of `save_within` left, a stop is out of time: it would have been extended at one half."""


def blocking_stop(state: RunState, timers: HangTimers, save_within: float, now: float, wall: float) -> dict[int, float]:
    """Returns the replicas without which their peers get no quorum for the checkpoint, and their stalls in seconds.

    `now` is monotonic time, and `wall` is the time on the event log's clock.
    """
    last_call = LAST_CALL * save_within
    if not _needs_quorum_urgently(state, last_call, wall):
        return {}
    training = [r for r in state.replicas if r.state is State.TRAINING]
    waiting = {r.id for r in training if timers.all_ranks_wait(r)}
    # However many they are: the Lighthouse also needs a majority, and may wait for minutes for a late replica.
    if not waiting:
        return {}
    newest = max(state.replicas[number].sync_steps for number in waiting)

    hung = {}
    for number in frozenset(r.id for r in training if not state.is_saving(r)):
        times = timers.step_times.get(number)
        is_ahead = state.replicas[number].sync_steps > newest
        if times is None or number in waiting or is_ahead:
            continue
        seconds = now - times.moved_at
        if seconds <= last_call:  # no timeout is shorter
            continue
        if seconds > hang_timeout(times, timers.step_times.values(), last_call):
            hung[number] = seconds
    return hung


def _needs_quorum_urgently(state: RunState, last_call: float, wall: float) -> bool:
    """Returns whether a stop has less than `last_call` seconds left, and its checkpoint has not begun."""
    save = state.save
    if not state.stop or save is None:
        return False
    has_time = save.due - wall >= last_call
    if save.answers or has_time:
        return False
    is_being_written = any(write.data.get("id") == save.id for write in state.writes.active(state.running))
    return not is_being_written

"""The state machine of one rank's sync step. It uses no torch, no I/O and no clock.

    state = TRANSITIONS[state.phase][event](state, *facts)

An event that is not listed for the phase changes nothing. manager.py and local_sgd.py cause the events, in the training
thread or during its backward pass. Other threads only read the state. They report their errors to torchft, which turns
them into a failed vote.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass, replace


class SyncPhase(enum.Enum):
    STARTED = enum.auto()
    """The rank has neither requested a quorum nor warmed up."""
    WARMING_UP = enum.auto()
    """It runs a training step without a quorum, so that no peer waits for its compilation."""
    REQUESTED = enum.auto()
    """It has requested a quorum, which may heal it. It must not send anything before its state is checked."""
    REDUCING = enum.auto()
    """It takes part in the quorum's all-reduces, unless the sync step has failed."""
    TRAINING = enum.auto()
    """From a vote to the next request."""


class SyncEvent(enum.Enum):
    WARM_UP_BEGAN = enum.auto()
    QUORUM_REQUESTED = enum.auto()
    HEALED = enum.auto()
    STATE_CHECKED = enum.auto()
    CONTRIBUTORS_COUNTED = enum.auto()
    STATE_LOST = enum.auto()
    VOTED = enum.auto()
    FELL_BEHIND = enum.auto()
    LINK_BLAMED = enum.auto()
    TRY_REFUSED = enum.auto()
    TRY_FAILED = enum.auto()
    INTERVAL_DROPPED = enum.auto()
    LOCAL_STEP_ENDED = enum.auto()


@dataclass(frozen=True)
class SyncState:
    """What a rank knows about its sync steps. The Manager's docstring describes the fields that are public there."""

    phase: SyncPhase = SyncPhase.STARTED

    # The training state
    heals: int = 0
    catching_up: bool = False
    has_outdated_weights: bool = False
    """Whether LocalSGD has healed from a copy that is older than the last sync step."""
    fatal_error: RuntimeError | None = None
    """Why this rank must restart. The next vote raises it, after the peers have been released."""

    # The average
    contributes: bool = True
    weight: float | None = None
    """The factor of this replica's term, once the contributors are counted."""

    # The votes
    syncs: int = 0
    committed: bool = False
    link_failed: bool = False
    required_members: frozenset[str] = frozenset()
    has_refused_try: bool = False
    """Whether this rank had the quorum's newest state, and failed the try before its first all-reduce."""

    def after(self, event: SyncEvent, *facts: object) -> SyncState:
        """Returns the next state. `facts` are the further arguments of the event's handler."""
        handler = TRANSITIONS[self.phase].get(event)
        return handler(self, *facts) if handler else self


# --- Joining ---------------------------------------------------------------------------------------------------------


def _fell_behind(state: SyncState) -> SyncState:
    """Handles a start while the peers train, or a heal in only some ranks. The state is not to be saved or offered."""
    return replace(state, catching_up=True)


def _warm_up_began(state: SyncState) -> SyncState:
    return replace(state, phase=SyncPhase.WARMING_UP)


def _warm_up_ended(state: SyncState, committed: bool) -> SyncState:
    """Counts the warm-up as a vote, so that the loop repeats its training step."""
    return replace(state, phase=SyncPhase.TRAINING, syncs=state.syncs + 1)


# --- The sync step ---------------------------------------------------------------------------------------------------


def _quorum_requested(state: SyncState, may_heal: bool) -> SyncState:
    """Begins a sync step. Without heals, members may be at different steps, so there is nothing to check."""
    phase = SyncPhase.REQUESTED if may_heal else SyncPhase.REDUCING
    return replace(state, phase=phase, weight=None, has_refused_try=False)


def _healed(state: SyncState, replaces_work: bool, has_outdated_weights: bool) -> SyncState:
    """Records a heal. If it has replaced an interval's work, this replica stays out of the average, because the donor
    contributes that work itself."""
    return replace(
        state,
        heals=state.heals + 1,
        catching_up=False,
        contributes=state.contributes and not replaces_work,
        has_outdated_weights=has_outdated_weights,
    )


def _state_checked(state: SyncState) -> SyncState:
    return replace(state, phase=SyncPhase.REDUCING)


def _contributors_counted(state: SyncState, contributors: float, participants: int, are_weights: bool) -> SyncState:
    """Sets this replica's weight in the average, which makes up for torchft's division by all participants.

    Without a contributor, LocalSGD averages the weights as they are. DiLoCo's pseudo-gradients count as zero, although
    a healed replica may have trained during `fragment_sync_delay`.
    """
    if contributors >= 1:
        return replace(state, weight=state.contributes * participants / contributors)
    return replace(state, weight=1.0 if are_weights else 0.0)


def _state_lost(state: SyncState, error: RuntimeError) -> SyncState:
    """Records the first error that forces a restart."""
    if state.fatal_error is not None:
        return state
    return replace(state, fatal_error=error)


def _voted(state: SyncState, committed: bool) -> SyncState:
    """Ends a sync step. After a commit this rank has the quorum's state, whether or not it was healed."""
    voted = replace(state, phase=SyncPhase.TRAINING, syncs=state.syncs + 1, committed=committed, link_failed=False)
    if not committed:
        return voted
    return replace(voted, contributes=True, catching_up=False, has_outdated_weights=False)


def _link_blamed(state: SyncState) -> SyncState:
    return replace(state, link_failed=True)


# --- The retries of DiLoCo and LocalSGD ------------------------------------------------------------------------------


def _try_refused(state: SyncState) -> SyncState:
    return replace(state, has_refused_try=True)


def _try_failed(state: SyncState, members: frozenset[str]) -> SyncState:
    """Requires the members of a failed quorum in later quorums, because one of them may have committed.

    A refused try shows that none of its members is ahead. To require them again would block the run for as long as two
    late replicas miss each other.
    """
    if state.has_refused_try:
        return replace(state, required_members=state.required_members - members)
    return replace(state, required_members=state.required_members | members)


def _interval_dropped(state: SyncState) -> SyncState:
    """Lets this replica contribute after DiLoCo's rollback.

    All replicas train the interval again, even a replica that was just healed.
    """
    return replace(state, contributes=True)


def _local_step_ended(state: SyncState) -> SyncState:
    """Stops requiring the members of failed quorums, once a sync step has committed."""
    if not state.committed:
        return state
    return replace(state, required_members=frozenset())


# --- The table -------------------------------------------------------------------------------------------------------

Handlers = dict[SyncEvent, Callable[..., SyncState]]

_ANY_PHASE: Handlers = {  # torchft lets a script request a quorum, reduce and vote in any order
    SyncEvent.QUORUM_REQUESTED: _quorum_requested,
    SyncEvent.HEALED: _healed,  # with an asynchronous quorum, torchft loads the state during the vote
    SyncEvent.CONTRIBUTORS_COUNTED: _contributors_counted,
    SyncEvent.STATE_LOST: _state_lost,
    SyncEvent.VOTED: _voted,
    SyncEvent.LOCAL_STEP_ENDED: _local_step_ended,
}
_WITHOUT_QUORUM: Handlers = {
    **_ANY_PHASE,
    SyncEvent.FELL_BEHIND: _fell_behind,
    SyncEvent.LINK_BLAMED: _link_blamed,
    SyncEvent.TRY_FAILED: _try_failed,
    SyncEvent.INTERVAL_DROPPED: _interval_dropped,
}

TRANSITIONS: dict[SyncPhase, Handlers] = {
    SyncPhase.STARTED: {**_WITHOUT_QUORUM, SyncEvent.WARM_UP_BEGAN: _warm_up_began},
    SyncPhase.WARMING_UP: {**_ANY_PHASE, SyncEvent.VOTED: _warm_up_ended},
    SyncPhase.REQUESTED: {**_ANY_PHASE, SyncEvent.STATE_CHECKED: _state_checked, SyncEvent.TRY_REFUSED: _try_refused},
    SyncPhase.REDUCING: _ANY_PHASE,
    SyncPhase.TRAINING: _WITHOUT_QUORUM,
}

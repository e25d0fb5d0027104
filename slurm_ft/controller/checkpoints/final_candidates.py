"""Judges a replica that asks to write the final model while nobody does. These rules have no effects."""

from __future__ import annotations

import enum

from slurm_ft.controller.checkpoints.final_election import REPORT_LAG, Call
from slurm_ft.core.checkpoints import HANDOVER_PREFIX
from slurm_ft.core.state import RANKS_RUN, Replica


class Standing(enum.Enum):
    """How the caller's state compares with that of its peers."""

    CURRENT = enum.auto()
    """It has the newest state that can still be written."""
    RESERVE = enum.auto()
    """It has resumed at the end, and can still stand in for those that have trained."""
    OUTDATED = enum.auto()
    """Its loop has ended early. If it stays, its heartbeat delays the quorums of the others."""
    AWAITS_MODEL = enum.auto()
    """It is outdated, but is about to be told where the final model is, which it can load."""


class _Claim(enum.Enum):
    """How likely it is that another replica will write before the caller."""

    NONE = enum.auto()
    WEAK = enum.auto()
    """Only a report that is still on its way could show that it will."""
    STRONG = enum.auto()


def standing_of(call: Call, ending_steps: int, now: float) -> Standing:
    """Compares the caller with its peers. `ending_steps` is the most with which any replica has been a candidate."""
    ahead = [other for other in call.state.replicas if other.sync_steps > call.steps]
    is_superseded = any(other.state in RANKS_RUN for other in ahead)
    has_newer_model = bool(call.state.writes.final_writer) and bool(ahead)
    if not is_superseded and not has_newer_model:
        return Standing.CURRENT
    if is_superseded and call.replica.committed is None:
        return Standing.RESERVE
    if _will_get_final_model(call, ending_steps, now):
        return Standing.AWAITS_MODEL
    return Standing.OUTDATED


def _will_get_final_model(call: Call, ending_steps: int, now: float) -> bool:
    """Returns whether an outdated caller is about to hear from `FinalSaves.remind_late_replica`."""
    state = call.state
    can_load = call.replica.id == 0 and call.id.startswith(HANDOVER_PREFIX)
    if not can_load or state.stop:
        return False
    was_reminded = state.first_done is not None and now - state.first_done > REPORT_LAG
    peers_are_ending = all(other.sync_steps <= ending_steps for other in state.replicas)
    return peers_are_ending and not was_reminded


def is_kept_for_another(call: Call, waited: float, outage_timeout: float) -> bool:
    """Returns whether a replica that should write before the caller may still ask, after `waited` seconds."""
    if call.request["is_first"] or call.state.stop:
        return False
    patience = {_Claim.WEAK: REPORT_LAG, _Claim.STRONG: max(REPORT_LAG, outage_timeout)}
    for other in call.state.replicas:
        if other.state not in RANKS_RUN or call.is_passed_over(other, call.id):
            continue
        claim = _claim_of(other, call)
        if claim is not _Claim.NONE and waited < patience[claim]:
            return True
    return False


def _claim_of(other: Replica, call: Call) -> _Claim:
    if other.id < call.replica.id:
        return _claim_of_earlier(other, call)
    if other.id > call.replica.id:
        return _claim_of_later(other, call)
    return _Claim.NONE


def _claim_of_earlier(other: Replica, call: Call) -> _Claim:
    """Prefers an earlier replica that has the same state.

    A script may prepare the model in its first replica alone, for example by loading the best weights after an
    evaluation.
    """
    lacks_state = call.replica.sync_steps > 0 and other.sync_steps == 0
    if lacks_state:
        return _Claim.NONE
    is_silent = other.unreachable or call.is_silent(other.id)
    if is_silent or other.sync_steps != call.replica.sync_steps:
        return _Claim.WEAK
    return _Claim.STRONG


def _claim_of_later(other: Replica, call: Call) -> _Claim:
    """Prefers a later replica only if it may be repeating a write of the caller that has failed.

    That write may go to the path of the final model, in the background.
    """
    if call.replica.id not in call.state.writes.failed:
        return _Claim.NONE
    return _Claim.STRONG if call.state.is_writing(other) else _Claim.WEAK

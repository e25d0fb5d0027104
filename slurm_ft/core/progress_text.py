"""Describes the stalls of a run and the progress of its replicas, for `status` and `state.json`."""

from __future__ import annotations

from slurm_ft.core import notes
from slurm_ft.core.events import Event, occurred_at
from slurm_ft.core.phases import AFTER_TRAINING
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import FINAL, Replica, RunState, State


def stall_notes(progress: RunProgress, state: RunState, now: float) -> tuple[str, ...]:
    """Returns one sentence for each current stall, for commit votes that keep failing, and for a held state."""
    if state.ended is not None:
        return ()
    sentences = [text for text in (progress.held_state, progress.failed_votes) if text]
    for number, stall in progress.stalls.items():
        replica = state.replica_of(stall)
        if number is None:
            sentences.append(_describe_stall("the run is stalled", stall, now))
        elif replica is not None and replica.state not in FINAL:
            sentences.append(_describe_stall(f"replica {number} is stalled", stall, now))
    for number in sorted(progress.stalled_with(notes.Topic.AWAITED) & state.running.keys()):
        what, _, _ = notes.text_of(progress.awaited[number]).partition(":")
        sentences.append(_describe_stall(what, progress.awaited[number], now))
    return tuple(sentences)


def _describe_stall(what: str, note: Event, now: float) -> str:
    return f"{what}: no progress for {now - occurred_at(note):.0f} s"


def reason(progress: RunProgress, state: RunState, replica: Replica, decided: str) -> str:
    """Returns the REASON column of `status`.

    That is the message from `decide`, amended if the replica is stalled or is not monitored for hangs.
    """
    is_ending = bool(state.stop) or state.ended is not None
    is_saving = state.save is not None or replica.jit.writing
    if is_ending or is_saving or state.is_mesh:
        return decided
    if state.roles:  # the steps are the program's, and say nothing about one replica
        return decided
    if progress.is_outside_training(replica) and not replica.unreachable:
        return "its processes have finished, or are outside of as_rank(): not watched for hangs"
    if replica.state is State.TRAINING:
        return _reason_while_training(progress, replica, decided)
    if replica.state is State.RUNNING and not state.uses_torchft:
        watch = "watched only for idle ranks" if replica.attempt > 1 else "not watched for hangs"
        return f"{decided}: {watch}"
    return decided


def _reason_while_training(progress: RunProgress, replica: Replica, decided: str) -> str:
    if replica.id in progress.awaited:
        response = "go on without" if progress.is_left_out(replica) else "wait for"
        return f"it is stalled, and the others {response} it"
    if None in progress.stalls or replica.id in progress.stalls:
        return "it is stalled"
    if AFTER_TRAINING in replica.phases.values():
        return "the training has finished and the script continues: not watched for hangs"
    if progress.of(replica.id).counted_step:
        return f"{decided}; counting the optimizer steps of this attempt"
    return decided

"""Decides whether a finished torchft training has left a result, without which the run must not exit with code 0.

Any one of these is a result:

- A final model that the ranks have reported.
- A replica 0 that has finished with the final weights, because scripts write their files there. A script that loops
  over `optimizer.steps` need not write any, so there it is no result.
- A finished replica that has saved weights after its last commit (train/runtime/monitors/final_weights.py).
- In a mesh, what a replica returns to the client, which then decides its own exit code.

None of them makes up for a write that has failed, or for an error of replica 0's script after the last step.
"""

from __future__ import annotations

from slurm_ft.core.state import Replica, RunState, State

NO_RESULT = (
    "replica 0 has not finished with the final weights, and no replica was seen to save them; submit the run again to "
    "finish it from its last checkpoint, if any, and call saved(final=True) if another replica writes the result"
)
NO_FINAL_MODEL = (
    "the loop over optimizer.steps() has left no final model; call optimizer.save(final=True) in all ranks before a "
    "`break` or `return`, and submit the run again to finish it from its last checkpoint, if any"
)


def finished_step(state: RunState) -> int:
    """Returns the highest sync step that a finished replica committed.

    A replica that restarted just before the end may finish alone at a lower one.
    """
    return max((replica.committed or 0 for replica in state.replicas if replica.has_finished), default=0)


def has_loaded_final_model(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica has loaded the final model in place of the sync steps that it missed."""
    model = state.final_model
    return model is not None and replica.healed_steps >= max(model.sync_steps, finished_step(state) + 1)


def missed_steps(replica: Replica, state: RunState) -> int:
    """Returns how many of the finished replicas' sync steps the replica lacks, or 0 if it has committed none."""
    if replica.committed is None or has_loaded_final_model(replica, state):
        return 0
    missed = finished_step(state) - replica.committed
    if is_overruled(replica, state):  # its own last step does not count
        missed += 1
    return missed


def is_overruled(replica: Replica, state: RunState) -> bool:
    """Returns whether a peer that is one sync step ahead has got there from another result than this replica's.

    An all-reduce may finish in only some members, so that the others repeat the step in a later quorum.
    """
    if replica.committed is None or replica.last_quorum is None:
        return False
    ahead = (peer for peer in state.replicas if peer.committed == replica.committed + 1)
    return any(peer.parent_quorum not in (None, replica.last_quorum) for peer in ahead)


def exists(state: RunState) -> bool:
    """Returns whether the training has one of the first three results."""
    if state.writes.final_writer:
        return True
    if not state.uses_steps and _first_has_final_weights(state):
        return True
    return any(replica.has_finished and replica.has_saved_weights for replica in state.replicas)


def _first_has_final_weights(state: RunState) -> bool:
    """Returns whether replica 0 has finished with the final weights."""
    first = state.replicas[0]
    if not first.has_finished:
        return False
    final_steps = max(replica.sync_steps for replica in state.replicas if replica.has_finished)
    return first.held_steps >= final_steps or has_loaded_final_model(first, state)


def why_missing(state: RunState) -> str | None:
    """Returns why the result of a run with a finished replica is missing or incomplete, or None if it is whole."""
    if errors := list(state.writes.final_error.values()):
        return f"the final checkpoint is missing: {errors[0]}"
    if not state.uses_torchft:
        return None
    if why := _why_last_write_is_missing(state):
        return why
    if state.writes.owed:
        path, write = next(iter(state.writes.owed.items()))
        return f"replica {write.replica} did not finish writing {path} at step {write.step}"
    if state.returns_results:
        return None
    if why := _why_first_has_failed(state):
        return why
    if why := _why_loops_have_parted(state):
        return why
    if exists(state):
        return None
    return NO_FINAL_MODEL if state.uses_steps else NO_RESULT


def _why_loops_have_parted(state: RunState) -> str | None:
    """Describes a replica that has ended the training by a decision of its own, if there is one."""
    furthest = max(state.replicas, key=lambda replica: replica.sync_steps)
    for replica in state.replicas:
        has_trained_to_its_end = replica.committed is not None and not has_loaded_final_model(replica, state)
        if replica.has_left_loop and has_trained_to_its_end and has_parted(replica, furthest):
            return describe_parting(replica, furthest)
    return None


def has_parted(leaver: Replica, other: Replica) -> bool:
    """Returns whether `other` has trained on without it. The last step may commit in only some replicas."""
    return other.sync_steps > leaver.sync_steps + 1


def describe_parting(leaver: Replica, other: Replica) -> str:
    return (
        f"replica {leaver.id} has left its loop at step {leaver.sync_steps}, but replica {other.id} has not; `break` "
        "only on values that are equal in all replicas. A rank's loss is not, nor is a variable outside "
        "optimizer.extra, such as a patience counter, after a restart"
    )


def _why_last_write_is_missing(state: RunState) -> str | None:
    """Describes a write at the end of the training that was cut short and not made up for, if there is one."""
    if state.interrupted_write:
        writer, step = state.interrupted_write
        was_at_end = step >= finished_step(state) - 1
        another_wrote_final = any(other != writer for other in state.writes.final_writer.values())
        if was_at_end and not another_wrote_final:
            return f"replica {writer} did not finish writing the last checkpoint"
    if state.writes.final_writer:
        return None
    for replica in state.replicas:
        is_unfinished_writer = replica.id in state.late_writers and replica.state is not State.DONE
        if is_unfinished_writer and missed_steps(replica, state) > 0:
            return f"replica {replica.id} fell behind while it wrote a checkpoint, and has not written the result"
    return None


def _why_first_has_failed(state: RunState) -> str | None:
    """Describes an error of replica 0's script after the training, if any. Under torchrun it would fail the job too."""
    first = state.replicas[0]
    error = first.script_error
    if error is None or first.has_finished:
        return None
    if error.sync_steps <= finished_step(state):  # it was still training
        return None
    parts = [f"replica 0 failed after the last step: {error.what.rstrip('.')}"]
    if state.writes.final_path:
        parts.append(f"the final model is in {state.writes.final_path}")
    parts.append("correct that and submit the run again")
    return "; ".join(parts)

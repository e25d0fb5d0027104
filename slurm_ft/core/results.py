"""Decides whether a finished torchft training has left a result, without which the run must not exit with code 0.

Any one of these is a result:

- A final model that the ranks have reported.
- A replica 0 that has finished with the final weights, because scripts write their files there.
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


def finished_step(state: RunState) -> int:
    """Returns the highest sync step that a finished replica committed. A replica that restarted just before the end may
    finish alone at a lower one."""
    return max((replica.committed or 0 for replica in state.replicas if replica.has_finished), default=0)


def has_loaded_final_model(replica: Replica, state: RunState) -> bool:
    model = state.final_model
    return model is not None and replica.healed_steps >= max(model.sync_steps, finished_step(state) + 1)


def missed_steps(replica: Replica, state: RunState) -> int:
    """Returns how many of the finished replicas' sync steps the replica lacks, or 0 if it has committed none."""
    if replica.committed is None or has_loaded_final_model(replica, state):
        return 0
    return finished_step(state) - replica.committed + is_overruled(replica, state)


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
    first = state.replicas[0]
    final_steps = max((replica.sync_steps for replica in state.replicas if replica.has_finished), default=0)
    first_has_final_weights = first.has_finished and (
        first.held_steps >= final_steps or has_loaded_final_model(first, state)
    )
    has_saved = any(replica.has_finished and replica.has_saved_weights for replica in state.replicas)
    return bool(state.writes.final_writer) or first_has_final_weights or has_saved


def why_missing(state: RunState) -> str:
    """Returns why the result of a run with a finished replica is missing or incomplete, or ''."""
    if state.writes.final_error:
        return f"the final checkpoint is missing: {next(iter(state.writes.final_error.values()))}"
    if not state.uses_torchft:
        return ""
    if why := _why_last_write_is_missing(state) or _why_first_has_failed(state):
        return why
    return "" if exists(state) or state.returns_results else NO_RESULT


def _why_last_write_is_missing(state: RunState) -> str:
    if state.interrupted_write:
        writer, step = state.interrupted_write
        another_wrote_final = any(other != writer for other in state.writes.final_writer.values())
        if step >= finished_step(state) - 1 and not another_wrote_final:
            return f"replica {writer} did not finish writing the last checkpoint"
    if state.writes.final_writer:
        return ""
    for replica in state.replicas:
        if replica.id in state.late_writers and replica.state is not State.DONE and missed_steps(replica, state) > 0:
            return f"replica {replica.id} fell behind while it wrote a checkpoint, and has not written the result"
    return ""


def _why_first_has_failed(state: RunState) -> str:
    """Under torchrun, an error in what follows the training would fail the job too."""
    first = state.replicas[0]
    error = first.script_error
    if error is None or error.sync_steps <= finished_step(state) or first.has_finished or state.returns_results:
        return ""
    kept = f"the final model is in {state.writes.final_path}; " if state.writes.final_path else ""
    return (
        f"replica 0 failed after the last step: {error.what.rstrip('.')}; {kept}correct that and submit the run again"
    )

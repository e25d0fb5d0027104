"""Plans a rollback, and applies the events of rollback_state.py to the state of a run, as pure functions.

All ranks are killed, and then start from an earlier checkpoint, as after the loss of all replicas. That is no failure.
A skipped step runs as usual, but makes no update. So every step keeps its data and its learning rate, and whether it
is skipped follows from its number alone, in any loader and after any restart.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from slurm_ft.core.actions import Choice, DropAgent, EndStep
from slurm_ft.core.checkpoints import SHARED, Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.rollback_state import LossRise, Rollback
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.core.writes import Writes
from slurm_ft.errors import UsageError

MAY_HAVE_RANKS = RANKS_RUN | {State.BROKEN, State.CLEARING, State.LOST, State.ENDING}
MAX_LISTED_STEPS = 8
NO_RISE = "no rise of the loss is open: there was none, or it has passed or was rolled back"
MANUAL = "see `slurm-ft docs rollback`"


# --- Planning --------------------------------------------------------------------------------------------------------


def newest_until(step: int, checkpoints: Sequence[Checkpoint]) -> Checkpoint | None:
    earlier = [checkpoint for checkpoint in checkpoints if checkpoint.step <= step]
    return max(reversed(earlier), key=lambda checkpoint: checkpoint.step, default=None)


def default_step(state: RunState, index: Index, stored: Sequence[Checkpoint]) -> int:
    """Returns the step of the newest of the `stored` checkpoints from before the rise. Raises UsageError."""
    rise = state.loss_rise
    if rise is None:
        raise UsageError(NO_RISE, f"name a checkpoint with --to; {_describe(stored)}")
    if checkpoint := newest_until(rise.first - 1, stored):
        return checkpoint.step
    if index.first_step >= rise.first:  # it has never had one
        return 0
    hint = f"`slurm-ft rollback --to 0` starts the training over; {_describe(stored)}"
    raise UsageError(f"no checkpoint from before step {rise.first} is left", hint)


def first_step(step: int, state: RunState) -> int:
    """Returns the step at which the trouble has begun, for a rollback to the checkpoint of `step`."""
    return max(step + 1, state.loss_rise.first if state.loss_rise else 0)


def void_from(step: int, state: RunState, index: Index) -> int:
    """Returns the first step whose checkpoints a rollback abandons. The run may have begun with one of any step."""
    if step:
        return step + 1
    return min(index.first_step, state.loss_rise.first) if state.loss_rise else index.first_step


def automatic(id: str, state: RunState, index: Index, stored: Sequence[Checkpoint]) -> Rollback:
    """Returns the rollback that skips all steps from the start of the rise to its detection. Raises UsageError."""
    rise = state.loss_rise
    assert rise is not None
    check_program(state)
    return Rollback(id, default_step(state, index, stored), rise.first, rise.last - rise.first + 1, is_automatic=True)


def check_program(state: RunState) -> None:
    if not state.can_roll_back or state.is_mesh:
        raise UsageError("only a run that has trained with `titan` or optimizer.steps can be rolled back", MANUAL)


def check(rollback: Rollback, state: RunState, stored: Sequence[Checkpoint]) -> None:
    """Raises UsageError if the rollback cannot be carried out."""
    check_program(state)
    if rollback.step and all(checkpoint.step != rollback.step for checkpoint in stored):
        raise UsageError(f"there is no checkpoint of step {rollback.step}", _describe(stored))
    if rollback.first <= rollback.step:
        hint = f"skip later steps, or go back further with --to; {_describe(stored)}"
        raise UsageError(f"the checkpoint of step {rollback.step} has already trained step {rollback.first}", hint)
    for checkpoint in stored:
        if checkpoint.step > rollback.step and "://" in checkpoint.path:
            hint = "resume the earlier checkpoint in a new --run-dir, with another folder for its checkpoints"
            raise UsageError(f"{checkpoint.path} cannot be moved aside, because it is not in a file system", hint)


def _describe(stored: Sequence[Checkpoint]) -> str:
    steps = sorted({checkpoint.step for checkpoint in stored})[-MAX_LISTED_STEPS:]
    return f"the newest checkpoints are of step {', '.join(map(str, steps))}" if steps else "the run has no checkpoint"


# --- Carrying it out -------------------------------------------------------------------------------------------------


def is_too_late(state: RunState) -> bool:
    """Returns whether a rollback must be left to the run's next start, because this job is ending."""
    writes = state.writes
    has_final_save = bool(writes.final_ids) or any(write.data.get("final") for write in writes.active(state.running))
    return bool(state.stop) or state.first_done is not None or has_final_save


def stop_ranks(replica: Replica, state: RunState) -> Choice | None:
    """Returns the action that kills a replica's ranks for a rollback, if they run. Their state is of no use."""
    if state.rollback is None or state.first_done is not None or replica.state not in RANKS_RUN:
        return None
    if replica.unreachable:
        return DropAgent(replica.id, next(iter(replica.unreachable))), "the rollback does not wait for its node"
    why = f"rolling back to step {state.rollback.step}"
    return EndStep(replica.id, State.PENDING, why, 0.0, Reason.ROLLBACK), why


def have_ranks_ended(state: RunState) -> bool:
    return all(replica.state not in MAY_HAVE_RANKS for replica in state.replicas)


def notes(state: RunState) -> tuple[str, ...]:
    if state.rollback is not None and state.ended is None:
        return (f"rolling back {state.rollback.description}",)
    return (state.loss_rise.description,) if state.loss_rise else ()


def _rolled_back(state: RunState, event: Event) -> RunState:
    """Forgets all that the run knows of the abandoned steps. Its nodes and restart budgets stay as they are."""
    step = int(event.data["step"])
    return replace(
        state,
        replicas=tuple(_without_later_steps(replica, step) for replica in state.replicas),
        jobs={key: replace(job, last_commit=-1) for key, job in state.jobs.items()},
        rollback=None,
        loss_rise=None,
        divergence=None,
        writes=Writes(),
        interrupted_write=None,
        saved_steps={SHARED: step} if step else {},
        saved_state=None,
        final_model=None,
        held_writers=frozenset(),
    )


def _without_later_steps(replica: Replica, step: int) -> Replica:
    return replace(
        replica,
        furthest=replica.furthest and min(replica.furthest, step),
        committed=None,
        healed_steps=0,
        has_left=False,
        has_left_loop=False,
        earlier_error=None,
    )


HANDLERS: Mapping[Kind, Callable[[RunState, Event], RunState]] = {
    Kind.LOSS_ROSE: lambda state, event: replace(state, loss_rise=LossRise.of(event.data)),
    Kind.LOSS_SETTLED: lambda state, _: replace(state, loss_rise=None),
    Kind.ROLLBACK_STARTED: lambda state, event: replace(state, rollback=Rollback.of(event.data)),
    Kind.ROLLED_BACK: _rolled_back,
}

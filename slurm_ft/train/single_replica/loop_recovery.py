"""The parts of a `keep` loop's recovery that need the journal: the state on disk, and the checks before an update.

A resume skips the code behind the last step, including a `break`. If a loop that had ended goes on after a restart, it
gets the script's last checkpoint instead, or starts over. Its end is known if it had called `close`, or had come to a
`break` or `return` in a `for` loop over `Kept.batches`. A loop that has caught an exception before the next batch and
called `close` falls back in the same way. A loop that has ended on SIGTERM is continued.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.recovery.candidate import DISK, JIT, Candidate
from slurm_ft.train.recovery.resume import Recovery, Store
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.runtime.stopping import sigterm
from slurm_ft.train.single_replica import claiming
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.jit.store import JitStore
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.script_checkpoints import ScriptCheckpoints, warn_of_no_record
from slurm_ft.train.single_replica.state import parallelism
from slurm_ft.train.single_replica.state.epochs import Epochs
from slurm_ft.train.single_replica.step_state import StepState
from slurm_ft.train.state import datasets
from slurm_ft.train.state.errors import InvalidState, Misfit
from slurm_ft.train.state.training_state import TrainingState, Values
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.debug_log import debug

BREAK_BEHIND_STEP = (
    "the loop has a `break` behind its step, which a resume skips. After a failure between the two, it trains past "
    "that point, and after one behind the `break`, it may fall back to the script's last checkpoint; to avoid both, "
    "test kept.count before the step"
)
SEVERAL_STEPS = (
    "the loop makes several steps with one batch. A restart continues with the next batch, so a failure between two of "
    "these steps skips the later ones"
)


class StoredStates:
    """The states in a training's catalog, as a store of train/recovery/resume.py.

    It restores just-in-time checkpoints. A snapshot is restored by `Kept.memory_store`, if all ranks can get it.
    """

    def __init__(self, training: JournaledTraining, jit: JitStore | None = None) -> None:
        self._catalog = Catalog(training)
        self.jit = jit
        self.offered: list[Candidate] = []
        self.store = Store(self._candidates, self._restore, self._discard)

    def _candidates(self) -> list[Candidate]:
        self.offered = collectives.replica().broadcast(self._catalog.prune_and_list)
        return self.offered

    def _restore(self, candidate: Candidate) -> Candidate:
        if candidate.source != JIT:
            raise InvalidState("not all ranks have got their part of it")
        if self.jit is None:
            raise Misfit("it is that of a replicated model, and this job's is not")
        self.jit.restore(candidate)
        return candidate

    def _discard(self, candidate: Candidate, why: str) -> None:
        collectives.replica().broadcast(lambda: self._catalog.set_aside(candidate, why))


class LoopRecovery:
    """All ranks call each method. `jit` is None for a state that only the keeper can hold."""

    def __init__(
        self,
        training: JournaledTraining,
        recovery: Recovery,
        sources: TrainingState,
        jit: JitStore | None,
        epochs: Epochs,
        has_snapshots: bool,
    ) -> None:
        self._training = training
        self._recovery = recovery
        self._sources = sources
        self._jit = jit
        self._own_checkpoints = ScriptCheckpoints(training, sources, jit, epochs) if jit else None
        ends_with_snapshot = jit is None and (has_snapshots or parallelism.is_sharded(sources))
        self._step_state = StepState(sources, None) if ends_with_snapshot else None
        self._settings = optimizer_settings(sources)
        self._has_seen_data = False
        self._has_updated = False
        self._step = 0
        self._trained_to: tuple[int, int] | None = None
        self._epochs = epochs
        epochs.on_break.subscribe(self._note_break)
        sigterm.watch()

    def is_whole(self, step: int) -> bool:
        """Returns whether the script's own checkpoint of `step` has as much as a state of slurm-ft's."""
        has_optimizer = any(optimizer.state for optimizer in self._sources.optimizers)
        return has_optimizer and self._own_checkpoints is not None and self._own_checkpoints.has_record(step)

    def restore_beside(self, step: int) -> bool:
        """Restores what the script's own checkpoint of `step` may lack. Returns whether it has. A collective."""
        self._recovery.resumed = Candidate(DISK, step)
        if self._own_checkpoints is not None:
            return self._own_checkpoints.restore(step)
        warn_of_no_record(step)
        return False

    def require_own_checkpoint(self, step: int) -> None:
        """Stops a new training that has loaded what `last_save()` offers, if that is a finished one's checkpoint."""
        training = self._training
        # A later stage of the same model may well count on from there.
        if not step or training.entry.has_started or training.identity.stage or training.submission.force_resume:
            return
        finished = (other for other in training.others if other.entry.is_over)
        if not any(other.is_claimed or other.entry.identity.name != training.identity.name for other in finished):
            return
        problem = f"last_save() has given it the checkpoint of step {step}, which an earlier training has written"
        remedy = "last_save() serves one training per run: let each training look in its own directory"
        if training.position:
            refusal.refuse(problem, f"{remedy}, and submit again")
        # In a process of its own, it may be a later stage too.
        warn("earlier_checkpoint", f"this training is new, but {problem}. Unless you intend that: {remedy}")

    def after_restore(self, has_own_checkpoint: bool, has_resumed: bool) -> None:
        has_values = any(isinstance(part, Values) for part in self._sources.extra.values())
        if has_resumed and not has_values:
            observer.before_save.subscribe(self._spare_best_model)
        if has_own_checkpoint:  # the script may have built its optimizer from the values in it
            self._settings = {}
        self._training.add_places("")

    def _spare_best_model(self, file: Any, saved: Any) -> None:
        """A script that has its best loss in a plain variable takes its first result after a restart for the best."""
        path = observer.path_of(file) if observer.is_path(file) else None
        if path is None or "best" not in os.path.basename(path).lower():
            return
        observer.before_save.unsubscribe(self._spare_best_model)
        # One copy, and one warning, are enough for a script that is right, and may be requeued many times.
        earlier = lookup.glob(Path(path).parent / kept_files.HIDDEN_SET_ASIDE, f"{glob.escape(Path(path).name)}.*")
        if not os.path.isfile(path) or any(earlier):
            return
        with contextlib.suppress(OSError):
            kept = kept_files.set_aside(Path(path), kept_files.HIDDEN_SET_ASIDE)
            warn(
                "best_model",
                f"the script overwrites {path} after a restart, which has reset its plain variables; the earlier file "
                f"is now {kept}. If the best loss so far is such a variable, put it into a dict in keep's `extra`",
            )

    def check_data(self, loader: Iterable[Any]) -> None:
        """Precedes each epoch. It is no collective, so rank 0 checks alone."""
        training = self._training
        if self._own_checkpoints:
            self._own_checkpoints.verify_early()
        if not training.is_writer or training.entry.data_varies:
            return
        conditions = datasets.describe(getattr(loader, "dataset", None), not training.entry.number)
        conditions["batch_size"] = str(getattr(loader, "batch_size", None))
        conditions |= self._settings
        if not self._has_seen_data:
            self._recovery.compare(conditions)
            self._recovery.verify()
        elif conditions != self._recovery.conditions:  # each epoch has its own data, so a difference proves nothing
            with training.changing() as entry:
                entry.data_varies = True
                entry.conditions = {}
        self._has_seen_data = True

    def before_update(self) -> None:
        if self._has_updated:
            return
        self._has_updated = True
        report_phase("train")  # an earlier training of this process may have left it `finished`
        recovery = self._recovery
        chosen = recovery.chosen
        entry = self._training.entry
        # The resume has skipped a `break` behind the last step. A loop that had ended within a step, and now passes
        # that point, had only caught an exception.
        if chosen and chosen.step == entry.finished and not entry.ended_before_update and recovery.is_restart:
            recovery.reject(chosen, "the loop goes on although its training had finished")
        if chosen and chosen.step == entry.left_after and recovery.is_restart:
            recovery.reject(chosen, "the loop has skipped the `break` behind that step")
        wrong = self._own_checkpoints.wrong_weights() if self._own_checkpoints else ""
        if wrong and recovery.is_restart:
            hint = "check that the script loads its own checkpoint, and that no other training writes there"
            refusal.refuse(wrong, f"{hint}; or resubmit the run to accept them")
        elif wrong:
            warn("changed_weights", wrong)
        if not self._has_seen_data and self._training.is_writer:
            recovery.compare(self._settings)
        if not self._has_seen_data or not self._training.is_writer:
            recovery.verify()

    def after_update(self, step: int) -> None:
        self._training.note_update()
        if self._sources.position.fetched and self._trained_to == self._data_position():
            warn("several_steps", SEVERAL_STEPS)
        self._step = step
        self._trained_to = self._data_position()
        if self._step_state:
            self._step_state.mark(step, 0)

    def _note_break(self) -> None:
        """A resume comes to a `break` before a step again, and one that follows SIGTERM is meant to be passed."""
        if self._data_position() != self._trained_to or sigterm.received:
            return
        with self._training.changing() as entry:
            entry.left_after = self._step
        warn("break_behind_step", BREAK_BEHIND_STEP)

    def _data_position(self) -> tuple[int, int]:
        return self._sources.position.epoch, self._sources.position.fetched

    def finish(self, step: int, keep_snapshot: Callable[[int, StepState], None]) -> None:
        """Saves the final state, because a failure in what follows would otherwise repeat the training."""
        if self._has_updated:
            report_phase("checkpoint")
            with saving_final_state():
                if self._jit:
                    self._jit.write(lambda: None, stop=False)
                elif self._step_state:
                    keep_snapshot(step, self._step_state)
        else:  # a loop declares no length, so only its end shows that it has no more steps
            self._recovery.warn_of_old_result()
        report_phase("finished")
        if sigterm.received:  # the script's handler has ended the loop, and the next job continues it
            return
        self._training.finish(step, before_update=self._data_position() != self._trained_to)
        Catalog(self._training).delete_earlier_results()
        claiming.watch_ending(self._training)

    def close(self) -> None:
        self._epochs.on_break.unsubscribe(self._note_break)
        observer.before_save.unsubscribe(self._spare_best_model)
        if self._own_checkpoints is not None:
            self._own_checkpoints.close()


@contextlib.contextmanager
def saving_final_state() -> Iterator[None]:
    """Training has succeeded even if this fails. A script may well have changed its weights since the last step."""
    try:
        yield
    except OSError as error:
        warn("final_state", f"the final state cannot be saved ({error}), so a failure would repeat the last steps")
    except Exception as error:
        debug(f"the final state is not saved: {error!r}")
        logging.getLogger(__name__).info("slurm-ft: the final state is not saved", exc_info=True)


def optimizer_settings(sources: TrainingState) -> dict[str, str]:
    defaults = getattr(sources.optimizers[0], "defaults", {}) if sources.optimizers else {}
    return {name: str(defaults[name]) for name in ("lr", "betas", "momentum", "weight_decay") if name in defaults}

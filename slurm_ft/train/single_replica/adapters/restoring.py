"""Chooses which of its own checkpoints Trainer or Lightning loads, and verifies the result.

The framework wants its checkpoint before it builds the model. So the source is chosen before anything is loaded, from
what the keepers and the files promise. If that is not an ordinary checkpoint, the framework usually loads nothing.

These checkpoints are a `Store` of recovery/resume.py. This store loads nothing itself, because the framework does.
protector.py drives this sequence:

1. `request` learns which checkpoint the script asks for, and decides whether that request counts.
2. `_choose_best` offers the newer of that checkpoint and the last checkpoint that this training has written.
3. The framework loads `best`, and the protector sets `loaded_step`.
4. `_verify` compares the loaded state with the fingerprint that was recorded at the save (../disk.py). If they
   differ, `_discard` makes the next attempt skip that checkpoint.
5. `note_origin` records the training's *origin*: the checkpoint of another training from which it has started. A
   restart returns to the origin until the training has a newer state of its own.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.resume import Store, newest
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import weights
from slurm_ft.train.single_replica.disk import CheckpointRecord, Checkpoints
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.util.files import absolute

Trained = Callable[[], tuple[Any, list[Any]]]
"""Returns the model and its optimizers, from the framework's public attributes."""
REMEDY = (
    "another run writes to this directory, a hook such as on_fit_start initializes weights also after a resume, or the "
    "script cannot load its own checkpoints; they are unchanged. "
    "To use one regardless, have the script resume from it in a new run folder"
)


class FrameworkCheckpoints:
    """The checkpoints that a framework can load for one training. All ranks call each method together."""

    def __init__(self, training: JournaledTraining, is_complete: Callable[[str], bool], trained: Trained) -> None:
        self._training = training
        self._is_complete = is_complete
        self._trained = trained
        self._start: Candidate | None = None  # the result of `_starting_point`
        self.checkpoints = Checkpoints(training)
        self.store = Store(candidates=self._choose_best, restore=self._verify, discard=self._discard, remedy=REMEDY)
        self.best: Candidate | None = None
        """The checkpoint that is offered. An empty path stands for the script's own argument."""
        self.loaded_step = 0
        """The step at which the framework is after its load."""
        self.record: CheckpointRecord | None = None
        """The record of the loaded checkpoint, once that checkpoint is verified."""

    # Before the framework loads

    def request(self, find_requested: Callable[[], Candidate | None]) -> bool:
        """Sets the starting point from the checkpoint that the script asks for. Returns whether it asks for any.

        Only rank 0 calls `find_requested`.
        """
        requested = collectives.replica().broadcast(find_requested)
        self._start = collectives.replica().broadcast(lambda: self._starting_point(requested))
        return requested is not None

    def _starting_point(self, requested: Candidate | None) -> Candidate | None:
        """Returns the checkpoint to load unless the training has a newer state of its own, or None.

        The script's request decides where a training starts. Later, only the training's own checkpoints count.

        For example, a script asks for the last checkpoint in `out/`. In its first attempt that is `checkpoint-100` of
        an earlier run, which becomes its origin. In a restart it is `checkpoint-900` of another job, and is ignored.
        """
        entry = self._training.entry
        path = absolute(requested.path) if requested and requested.path else ""
        if self._training.is_restarted:
            return self._starting_point_of_restart(requested, path)
        if entry.has_started and self.checkpoints.belongs_to_another(path):
            return entry.origin  # a resubmitted script has found the checkpoint of another training of this run
        if path in entry.rejected:  # it has failed to verify in an earlier attempt
            return None
        if requested and os.path.exists(path):
            return requested._replace(path=path)
        return requested  # no request, or an argument that the framework must interpret, such as "last"

    def _starting_point_of_restart(self, requested: Candidate | None, path: str) -> Candidate | None:
        """Returns the origin, unless the journal is incomplete. `path` is the absolute path of `requested`, or ''."""
        entry = self._training.entry
        origin = entry.origin
        if requested and entry.lacks_checkpoints and not self.checkpoints.belongs_to_another(path):
            # The journal may have missed this checkpoint, so the script's choice counts, as under torchrun.
            return requested._replace(path=path)
        is_origin = origin is not None and origin.path == path
        is_known = self.checkpoints.has(path) or is_origin
        if requested and requested.step and not is_known:
            warn("foreign_checkpoint", f"ignoring {path}, which the script asks for: another training wrote it")
        was_replaced = origin is not None and self.checkpoints.has(origin.path)  # by a save of this training
        return None if was_replaced else origin

    def _choose_best(self) -> list[Candidate]:
        """Sets `best` to the newer of the starting point and the training's last checkpoint, and offers only that."""
        self.best = collectives.replica().broadcast(lambda: newest(filter(None, [self._start, self._newest_own()])))
        return [self.best] if self.best else []

    def _newest_own(self) -> Candidate | None:
        """Returns the training's last complete checkpoint, or None.

        Until the run's first training has written a checkpoint, it inherits the run's last recorded save.
        """
        may_inherit = not (self._training.entry.checkpoints or self._training.others)
        inherited = last_save(os.environ[env.RUN]) if may_inherit else None  # from the run that this one continues
        if inherited and inherited.path and self._is_complete(inherited.path):
            return Candidate(DISK, inherited.step, path=inherited.path)
        return self.checkpoints.newest(self._is_complete)

    # After it has loaded

    def _verify(self, chosen: Candidate) -> Candidate:
        """Compares what the framework has loaded with the checkpoint's record, and sets `record` if they match.

        Returns `chosen` with the step that was loaded. Raises InvalidState if the fingerprints differ. Without a
        fingerprint to compare, the checkpoint is accepted.
        """
        path = chosen.path
        step = self.loaded_step
        loaded = chosen._replace(step=step)
        if not path:  # the framework has interpreted the script's argument, so the file is unknown
            return loaded
        record = self.checkpoints.distribute_record(path)
        # The training may have overwritten the file, and died before it could replace the record.
        is_newer_file = record is not None and record.step != step and self.checkpoints.was_begun(step, path)
        current = self.fingerprint() if record and not is_newer_file else None
        if record is None or current is None:
            if step:
                warn("unverified", f"{path} has no fingerprint of this run, so the resume from it is unverified")
            return loaded
        if names := record.differences(current, collectives.replica().size):
            where = fingerprint.describe(names)
            raise InvalidState(f"the state loaded from {path} differs from what this training saved there, in {where}")
        self.record = record
        return loaded

    def _discard(self, checkpoint: Candidate, why: str) -> None:
        """Takes a checkpoint that has failed to verify out of use. Its files stay."""
        self._start = None  # only the training's own checkpoints are a fallback
        self.checkpoints.reject(checkpoint.path)

    def note_origin(self, path: str | None) -> None:
        """Records the loaded checkpoint as the origin, unless this is a restart or the training has written it.

        `path` is what the framework has loaded. It differs from `best` if that was a keyword such as "last".
        """
        if self._training.is_restarted:
            return
        is_own_checkpoint = path and self.checkpoints.has(absolute(path))
        if not is_own_checkpoint:
            with self._training.changing() as entry:
                entry.origin = self.best._replace(path=absolute(path)) if self.best and path else None

    def trains_other_parameters(self) -> bool:
        """Returns whether an optimizer has a parameter that a checkpoint of the model omits."""
        model, optimizers = self._trained()
        optimizers = [each for each in optimizers if hasattr(each, "param_groups")]
        if _is_sharded(model, optimizers):  # the optimizer then holds shards in place of the model's parameters
            return False
        own = set(map(id, model.parameters()))
        trained = (parameter for optimizer in optimizers for parameter in parameters_of(optimizer))
        return any(isinstance(each, torch.nn.Parameter) and id(each) not in own for each in trained)

    def estimate_size(self) -> int:
        """Returns the bytes of the trained weights and of Adam's two moments for them.

        ZeRO-3 hides a parameter's size, except in `ds_numel`.
        """
        model, _ = self._trained()
        trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
        initialized = (parameter for parameter in trained if not torch.nn.parameter.is_lazy(parameter))
        return 3 * sum(getattr(each, "ds_numel", each.numel()) * each.element_size() for each in initialized)

    def fingerprint(self) -> fingerprint.Fingerprint | None:
        """Returns the fingerprint of the replica's model and optimizers, or None if a rank cannot compute its part."""
        group = collectives.replica()
        own: fingerprint.Fingerprint | None = {}
        try:
            model, optimizers = self._trained()
            optimizers = [each for each in optimizers if hasattr(each, "param_groups") and hasattr(each, "state")]
            # Of a replicated state, the framework saves rank 0's copy.
            if group.rank == 0 or _is_sharded(model, optimizers):
                own = fingerprint.of_rank(fingerprint.named_tensors([model], optimizers))
        except Exception as error:  # verification must not end a healthy training
            warn("fingerprint", f"checkpoints are unverified, because the state has no fingerprint ({describe(error)})")
            own = None
        return group.reduce(own, lambda ranks: None if None in ranks else fingerprint.combine(filter(None, ranks)))


def check_frozen(training: JournaledTraining, sources: TrainingState, chosen: Candidate | None) -> None:
    """Gives up the replica if it would resume with other frozen weights than it has trained with.

    Just-in-time checkpoints and snapshots omit the weights that PEFT has frozen, and the script rebuilds them. So a
    resume from such a state compares their fingerprint with the journal's. Any other start records the fingerprint.
    """
    if not sources.frozen:
        return
    parameters = fingerprint.named_tensors(sources.modules)
    frozen = {name: parameter for name, parameter in parameters.items() if id(parameter) in sources.frozen}
    current = collectives.replica().reduce(fingerprint.of_rank(frozen), fingerprint.combine)
    recorded = training.entry.frozen
    if chosen is None or chosen.source == DISK or recorded is None:  # there is nothing to compare
        with training.changing() as entry:
            entry.frozen = current
    elif names := fingerprint.differences(recorded, current):
        refusal.refuse(
            f"the frozen weights differ from those of the first {chosen.step} steps, in {fingerprint.describe(names)}",
            "load the same base model, and seed or save its newly initialized layers; then resubmit the run",
        )


def _is_sharded(model: torch.nn.Module, optimizers: list[Any]) -> bool:
    """Returns whether FSDP or ZeRO-3 shards a parameter of the model or of its optimizers.

    FSDP may leave a module's parameters gathered after an evaluation, but never the optimizer's.
    """
    parameters = [*model.parameters(), *(p for optimizer in optimizers for p in parameters_of(optimizer))]
    return any(weights.is_shard(parameter) or hasattr(parameter, "ds_tensor") for parameter in parameters)

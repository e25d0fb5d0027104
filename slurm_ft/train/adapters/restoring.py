"""A framework's own checkpoints as a store of recovery/resume.py: which one the framework loads, and its verification.

The framework wants its checkpoint before it builds the model. So the source is chosen before anything is loaded, from
what the keepers and the files promise. If that is not an ordinary checkpoint, the framework loads nothing.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.recovery.disk import CheckpointRecord, Checkpoints
from slurm_ft.train.recovery.journal import JournaledTraining
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.resume import Store, newest
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import weights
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
    """All ranks call each method together."""

    def __init__(self, training: JournaledTraining, is_complete: Callable[[str], bool], trained: Trained) -> None:
        self._training = training
        self._is_complete = is_complete
        self._trained = trained
        self._start: Candidate | None = None
        self.checkpoints = Checkpoints(training)
        self.store = Store(self._candidates, self._verify, self._discard, remedy=REMEDY)
        self.best: Candidate | None = None
        """The checkpoint that is offered. An empty path stands for the script's own argument."""
        self.loaded_step = 0
        """The step at which the framework is after its load."""
        self.record: CheckpointRecord | None = None
        """That of the loaded checkpoint, once it is verified."""

    # Before the framework loads

    def request(self, find_requested: Callable[[], Candidate | None]) -> bool:
        """Takes the checkpoint that the script asks for. Returns whether there is one."""
        requested = collectives.replica().broadcast(find_requested)
        self._start = collectives.replica().broadcast(lambda: self._starting_point(requested))
        return requested is not None

    def _starting_point(self, requested: Candidate | None) -> Candidate | None:
        """The script's request decides where a training starts, and later only its own checkpoints count.

        For example, a script asks for the last checkpoint in `out/`. In its first attempt that is `checkpoint-100` of
        an earlier run, which becomes its origin. In a restart it is `checkpoint-900` of another job, and is ignored.
        """
        entry = self._training.entry
        checkpoints = self.checkpoints
        origin = entry.origin
        path = absolute(requested.path) if requested and requested.path else ""
        if self._training.is_restarted:
            if requested and entry.lacks_checkpoints and not checkpoints.belongs_to_another(path):
                return requested._replace(path=path)  # as under torchrun
            is_known = checkpoints.has(path) or (origin is not None and origin.path == path)
            if requested and requested.step and not is_known:
                warn("foreign_checkpoint", f"ignoring {path}, which the script asks for: another training wrote it")
            was_replaced = origin is not None and checkpoints.has(origin.path)
            return None if was_replaced else origin
        if entry.has_started and checkpoints.belongs_to_another(path):
            return origin
        if path in entry.rejected:
            return None
        return requested._replace(path=path) if requested and os.path.exists(path) else requested

    def _candidates(self) -> list[Candidate]:
        self.best = collectives.replica().broadcast(lambda: newest(filter(None, [self._start, self._newest_own()])))
        return [self.best] if self.best else []

    def _newest_own(self) -> Candidate | None:
        is_first = not (self._training.entry.checkpoints or self._training.others)
        inherited = last_save(os.environ[env.RUN]) if is_first else None  # from the run that this one continues
        if inherited and inherited.path and self._is_complete(inherited.path):
            return Candidate(DISK, inherited.step, path=inherited.path)
        return self.checkpoints.newest(self._is_complete)

    # After it has loaded

    def _verify(self, chosen: Candidate) -> Candidate:
        path = chosen.path
        step = self.loaded_step
        loaded = chosen._replace(step=step)
        if not path:
            return loaded
        record = self.checkpoints.distribute_record(path)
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
        self._start = None  # only the training's own checkpoints are a fallback
        self.checkpoints.reject(checkpoint.path)

    def note_origin(self, path: str | None) -> None:
        """`path` is what the framework has loaded. It differs from `best` if that was a keyword such as "last"."""
        if not self._training.is_restarted and not (path and self.checkpoints.has(absolute(path))):
            with self._training.changing() as entry:
                entry.origin = self.best._replace(path=absolute(path)) if self.best and path else None

    def trains_other_parameters(self) -> bool:
        """Returns whether an optimizer has a parameter that a checkpoint of the model omits."""
        model, optimizers = self._trained()
        optimizers = [each for each in optimizers if hasattr(each, "param_groups")]
        if _is_sharded(model, optimizers):  # its optimizer has stand-ins
            return False
        own = set(map(id, model.parameters()))
        trained = (parameter for optimizer in optimizers for parameter in parameters_of(optimizer))
        return any(isinstance(each, torch.nn.Parameter) and id(each) not in own for each in trained)

    def estimate_size(self) -> int:
        """Returns the bytes of the trained weights and of Adam's state for them. ZeRO-3 hides a parameter's size."""
        model, _ = self._trained()
        trained = (parameter for parameter in model.parameters() if parameter.requires_grad)
        initialized = (parameter for parameter in trained if not torch.nn.parameter.is_lazy(parameter))
        return 3 * sum(getattr(each, "ds_numel", each.numel()) * each.element_size() for each in initialized)

    def fingerprint(self) -> fingerprint.Fingerprint | None:
        """Returns that of the replica, or None if the framework's objects do not allow one."""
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
    """Just-in-time checkpoints and snapshots omit the weights that PEFT has frozen. The script rebuilds them."""
    if not sources.frozen:
        return
    parameters = fingerprint.named_tensors(sources.modules)
    frozen = {name: parameter for name, parameter in parameters.items() if id(parameter) in sources.frozen}
    current = collectives.replica().reduce(fingerprint.of_rank(frozen), fingerprint.combine)
    recorded = training.entry.frozen
    if chosen is None or chosen.source == DISK or recorded is None:
        with training.changing() as entry:
            entry.frozen = current
    elif names := fingerprint.differences(recorded, current):
        refusal.refuse(
            f"the frozen weights differ from those of the first {chosen.step} steps, in {fingerprint.describe(names)}",
            "load the same base model, and seed or save its newly initialized layers; then resubmit the run",
        )


def _is_sharded(model: torch.nn.Module, optimizers: list[Any]) -> bool:
    """FSDP may leave a module's parameters gathered after an evaluation, but never the optimizer's."""
    parameters = [*model.parameters(), *(p for optimizer in optimizers for p in parameters_of(optimizer))]
    return any(weights.is_shard(parameter) or hasattr(parameter, "ds_tensor") for parameter in parameters)

"""Resumes a framework's training: picks the checkpoint that the framework loads, and verifies the result.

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
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.disk import Checkpoints, Record
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.recovery.last_save import last_save
from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.recovery.resume import Resume, newest
from slurm_ft.train.recovery.step_state import Packed, StepState
from slurm_ft.train.runtime import collectives, weights
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.shards import parameters_of
from slurm_ft.train.state.training_state import TrainingState
from slurm_ft.util.files import absolute

Trained = Callable[[], tuple[Any, list[Any]]]
"""Returns the model and its optimizers, from the framework's public attributes."""


class Restoration:
    """All ranks call each method together."""

    def __init__(self, training: Training, is_complete: Callable[[str], bool], trained: Trained) -> None:
        self._training = training
        self._is_complete = is_complete
        self._trained = trained
        self.checkpoints = Checkpoints(training)
        self.resume = Resume(training)
        self.ordinary: Candidate | None = None
        """The checkpoint that the framework loads. An empty path stands for the script's own argument."""
        self.newer: Candidate | None = None
        """The just-in-time checkpoint or snapshot that takes its place."""
        self.offered: list[Candidate] = []
        """All just-in-time checkpoints and snapshots that are complete."""
        self.not_before = 0
        """The step of the newest ordinary checkpoint, even if the framework does not load it."""

    # Before the framework loads

    def choose(self, find_requested: Callable[[], Candidate | None], with_jit: bool, always: bool) -> None:
        """Sets `ordinary` and `newer`. With `always`, the framework loads a checkpoint even if `newer` replaces it."""

        def decide() -> tuple[Candidate | None, Candidate | None, list[Candidate]]:
            start = self.resume.starting_point(find_requested())
            ordinary = newest(filter(None, [start, *self._own_checkpoints()]))
            offered = Catalog(self._training).candidates() if with_jit else []
            chosen = self.resume.choose(filter(None, [ordinary, *offered]))
            if chosen is None and self._training.notes.get("checkpoints"):
                warn("checkpoints_gone", "training starts from the beginning, because its checkpoints no longer exist")
            return ordinary, chosen if chosen in offered else None, offered

        ordinary, self.newer, self.offered = collectives.replica().broadcast(decide)
        self.not_before = ordinary.step if ordinary else 0
        self.ordinary = ordinary if always or self.newer is None else None

    def _own_checkpoints(self) -> list[Candidate]:
        is_first = not (self._training.notes.get("checkpoints") or self._training.others)
        inherited = last_save(os.environ[env.RUN]) if is_first else None  # from the run that this one continues
        if inherited and inherited.path and self._is_complete(inherited.path):
            return [Candidate(DISK, inherited.step, path=inherited.path)]
        return self.checkpoints.candidates(self._is_complete)

    # After it has loaded

    def note_origin(self, path: str | None) -> None:
        """`path` is what the framework has loaded. It differs from `ordinary` if that was a keyword such as "last"."""
        is_own = self.newer is not None or (path and self.checkpoints.has(absolute(path)))
        if not self.resume.is_automatic and not is_own:
            origin = self.ordinary._replace(path=absolute(path)) if self.ordinary and path else None
            self._training.note(origin=origin)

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

    def verify_checkpoint(self, step: int) -> Record | None:
        """Checks what the framework has loaded, which has put it at `step`. Returns the checkpoint's record."""
        if self.ordinary is None or not self.ordinary.path:
            return None
        path = self.ordinary.path
        group = collectives.replica()
        record = self.checkpoints.distribute_record(path)
        is_newer_file = record is not None and record.step != step and self.checkpoints.was_begun(step, path)
        loaded = self.fingerprint() if record and not is_newer_file else None
        if record is None or loaded is None:
            if step:
                warn("unverified", f"{path} has no fingerprint of this run, so the resume from it is unverified")
            return None
        if names := record.differences(loaded, group.size):
            where = fingerprint.describe(names)
            cause = f"the state loaded from {path} differs from what this training saved there, in {where}"
            self._give_up(
                path,
                cause,
            )
        return record

    def _give_up(self, path: str, cause: str) -> None:
        """Tries one older checkpoint. If that fails as well, the cause is not in the files."""
        group = collectives.replica()
        has_older = group.broadcast(lambda: len(self.checkpoints.candidates(self._is_complete, limit=2)) > 1)
        falls_back = has_older and not self.checkpoints.has_rejected
        self.checkpoints.reject(path if falls_back else None)
        group.barrier()  # the first rank that exits ends the others
        if falls_back:
            warn("checkpoint_rejected", f"{cause}; the next attempt uses an older checkpoint")
            raise RuntimeError(cause)
        self.resume.refuse(
            cause,
            "either another run writes to this directory, or the script cannot load its own checkpoints; they are "
            "unchanged. To use one regardless, have the script resume from it in a new run folder",
        )

    def small_state(self, record: Record | None, step_state: StepState) -> Packed | None:
        """Returns this rank's state from the record, unless the framework must resume without it."""
        if record is None or not record.small_state or self.ordinary is None:
            return None
        group = collectives.replica()
        is_same_training = record.ranks == group.size and record.conditions == self.resume.conditions
        if not is_same_training:
            return None
        if self.resume.keeps_failing(self.ordinary):
            warn("replay_dropped", f"resuming from {self.ordinary.path} without its record, with which training failed")
            return None
        own = record.small_state[group.rank]
        return own if group.all(step_state.fits(own)) else None

    def check_frozen(self, sources: TrainingState, resumed: Candidate | None) -> None:
        """Just-in-time checkpoints and snapshots omit the weights that PEFT has frozen. The script rebuilds them."""
        if not sources.frozen:
            return
        parameters = fingerprint.named_tensors(sources.modules)
        frozen = {name: parameter for name, parameter in parameters.items() if id(parameter) in sources.frozen}
        current = collectives.replica().reduce(fingerprint.of_rank(frozen), fingerprint.combine)
        recorded = self._training.notes.get("frozen")
        if resumed is None or resumed.source == DISK or recorded is None:
            self._training.note(frozen=current)
        elif names := fingerprint.differences(recorded, current):
            where = fingerprint.describe(names)
            self.resume.refuse(
                f"the frozen weights differ from those of the first {resumed.step} steps, in {where}",
                "load the same base model, and seed or save its newly initialized layers; then resubmit the run",
            )


def _is_sharded(model: torch.nn.Module, optimizers: list[Any]) -> bool:
    """FSDP may leave a module's parameters gathered after an evaluation, but never the optimizer's."""
    parameters = [*model.parameters(), *(p for optimizer in optimizers for p in parameters_of(optimizer))]
    return any(weights.is_shard(parameter) or hasattr(parameter, "ds_tensor") for parameter in parameters)

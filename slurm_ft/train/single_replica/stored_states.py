"""The states in a training's catalog, as a store of train/recovery/resume.py."""

from __future__ import annotations

from slurm_ft.train.recovery.candidate import JIT, Candidate
from slurm_ft.train.recovery.resume import Store
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.jit.store import JitStore
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.state.errors import InvalidState, Misfit


class StoredStates:
    """It restores just-in-time checkpoints. A snapshot is restored by `Kept.memory_store`, if all ranks can get it."""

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

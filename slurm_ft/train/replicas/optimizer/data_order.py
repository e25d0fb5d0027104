"""Tells the agent and the user what a failure or a restart means for the data that a script trains on.

A new training is refused if its loop would train its first batches again after each restart. A loop continues its data
if it has a position that is restored, or draws from the generators that `seed` sets. The first step shows that, before
any state exists that a restart could resume from. A later start only warns.

A model's dropout also draws from those generators. It therefore hides that the batches come from a generator of the
script's own, and repeat.
"""

from __future__ import annotations

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torch_internals import has_open_data_loader, is_within_data_loader
from slurm_ft.train.replicas.optimizer.partial_states import may_be_position
from slurm_ft.train.replicas.optimizer.step import Step
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state.rng import random_states
from slurm_ft.train.state.shards import State

NO_DATA_POSITION = (
    "the training has resumed without a data position, so it may repeat its first batches: use GlobalBatchLoader or "
    "StreamLoader, or optimizer.steps(total, seed=...) for batches from the global generators. If the script derives "
    "its data from the step, pass restores_data=True to ReplicatedOptimizer"
)

CAUSE = "the loop has no data position{}, so a restart would train the same batches again"
NOT_DRAWN = " and does not draw each batch from the generators that `seed` sets"
HINT = (
    "load the data with GlobalBatchLoader or StreamLoader, or, without a DataLoader, draw each batch from the global "
    "generator of torch, numpy or Python within optimizer.steps(total, seed=...). If the batches follow from the step, "
    "or the script restores their position itself, pass restores_data=True to ReplicatedOptimizer"
)


class DataReports:
    """Makes each report only when it is news."""

    def __init__(self) -> None:
        self._mode: tuple[bool, bool] | None = None  # what the agent was last told
        self._has_checked_position = False

    def report_mode(self, sync: Step) -> None:
        """Tells the agent whether a failure can change the examples trained."""
        is_exact = sync.global_batch
        retries = is_exact or sync.stream is not None
        if (is_exact, retries) != self._mode:
            self._mode = is_exact, retries
            progress.report_exact_data(exact=is_exact, retries=retries)

    def check_position(self, sync: Step, committed_step: int | None) -> None:
        """Warns at the first commit of this process if its step was restored, but nothing that continues its data."""
        if self._has_checked_position:
            return
        self._has_checked_position = True
        info = RankInfo.from_environ()
        # A replica that is only late for its first step has not read any data before.
        has_resumed = bool(committed_step) and (sync.state.was_loaded or info.is_restart)
        if not has_resumed or sync.has_data_position() or info.rank > 0:
            return
        if not sync.is_seeded or has_open_data_loader():  # a sampler has a generator of its own
            warn("data_position", NO_DATA_POSITION)


class DataOrderCheck:
    """Watches the iterations of a loop until its step advances. All ranks of the replica call each method together."""

    def __init__(self, sync: Step) -> None:
        self._sync = sync
        self._is_pending = RankInfo.from_environ().run is not None  # without slurm-ft, nothing restarts
        self._seeded_states: State | None = None
        # The generators of other accelerators cannot be read here.
        self._has_drawn = sync.state.device().type not in ("cpu", "cuda")

    def on_seeded(self) -> None:
        if self._is_pending:
            self._seeded_states = random_states()

    def end_iteration(self, step: int) -> None:
        """Judges the loop, if this iteration is the first that has advanced the step. It has begun at `step`."""
        if not self._is_pending:
            return
        sync = self._sync
        if sync.is_seeded:
            self._has_drawn |= random_states() != self._seeded_states
        if sync.current_step() == step:
            return
        self._is_pending = False
        # With tensor or pipeline parallelism, one rank may load the data for the others.
        continues_data = collectives.replica().any(self._continues_data())
        if continues_data or collectives.replica().rank > 0:
            return
        is_new_training = step == 0 and sync.current_step() == 1
        if is_new_training:
            refusal.refuse(CAUSE.format(NOT_DRAWN if sync.is_seeded else ""), HINT)
        warn("data_position", NO_DATA_POSITION)

    def _continues_data(self) -> bool:
        sync = self._sync
        if sync.has_data_position():
            return True
        # Dropout draws too. A pass over a DataLoader that outlasts the iteration has drawn its order only once.
        if sync.is_seeded and self._has_drawn and not is_within_data_loader():
            return True
        return any(map(may_be_position, sync.state.extra.values()))

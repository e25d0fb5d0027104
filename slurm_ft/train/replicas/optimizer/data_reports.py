"""Tells the agent and the user what a failure or a restart means for the data that a script trains on."""

from __future__ import annotations

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torch_internals import has_open_data_loader
from slurm_ft.train.replicas.optimizer.step import Step
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.rank_info import RankInfo

NO_DATA_POSITION = (
    "the training has resumed without a data position, so it may repeat its first batches: use GlobalBatchLoader or "
    "StreamLoader, or optimizer.steps(total, seed=...) for batches from the global generators. If the script derives "
    "its data from the step, pass restores_data=True to ReplicatedOptimizer"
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

"""Lets a quorum with too few replicas commit, if a requested checkpoint needs that.

A quorum below the run's minimum forms only so that the survivors can save (core/decide.py). A program that saves only
after a commit may commit in it. A program with `on_save` first gets the chance to save without a commit. A quorum below
a higher minimum of the script forms at any time, so a periodic request waives none.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery.saver import Saver, local_saver
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD
from slurm_ft.train.runtime.rank_info import RankInfo


class SaveWaiver:
    """Counts the votes for which a checkpoint has waited, and waives torchft's minimum of replicas."""

    def __init__(self) -> None:
        self._votes_before_save = 0

    @contextlib.contextmanager
    def around_vote(self, view: ManagerView, members: int) -> Iterator[None]:
        """Encloses one vote of a quorum that has `members` replicas."""
        minimum = view.min_replica_size
        saver = local_saver()
        if saver is not None and _waits_for_small_quorum(saver, members, minimum):
            self._votes_before_save += 1
            saves_only_after_commit = saver.callback is None
            has_had_its_chance = self._votes_before_save > STEPS_AHEAD + 1
            if saves_only_after_commit or has_had_its_chance:
                view.min_replica_size = 1
        try:
            yield
        finally:
            view.min_replica_size = minimum


def _waits_for_small_quorum(saver: Saver, members: int, script_minimum: int) -> bool:
    """Returns whether a checkpoint waits for the commit of a quorum that is too small."""
    waived_below = RankInfo.from_environ().min_replicas
    if saver.requested:
        waived_below = max(waived_below, script_minimum)
    return bool(saver.waiting) and members < waived_below

"""What the run's rollbacks mean for a rank (core/rollback_state.py). They change only while no rank runs."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

from slurm_ft.core.rollback_state import Rollback, is_skipped
from slurm_ft.train.recovery.last_save import read_index
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.util import kept_files, lookup
from slurm_ft.util.coherence import refreshed


class Rollbacks:
    """Those that precede this attempt, in `all`, the oldest first."""

    def __init__(self) -> None:
        run = RankInfo.from_environ().run
        index = read_index(run) if run else {}
        self.all = [Rollback.of(entry) for entry in index.get("rollbacks", ())]

    def count(self) -> int:
        return len(self.all)

    def skips(self, step: int) -> bool:
        """Returns whether this training step, counted from 1, is to make no update."""
        return is_skipped(step, self.all)

    def have_abandoned(self, step: int, count: int) -> bool:
        """Returns whether a state of this step is void that was trained after the first `count` rollbacks."""
        return any(step >= rollback.void_from for rollback in self.all[count:])

    def require_same(self, peers_count: int) -> None:
        """Ends a heal from or to a replica that has missed a rollback, such as one whose node was frozen."""
        if peers_count != self.count():
            raise RuntimeError("one side of this heal has missed a rollback, and has the abandoned state")


def abandon_once(marker: Path, find: Callable[[], Iterable[Path]]) -> list[Path]:
    """Moves the checkpoints that `find` returns aside, unless `marker` shows that this is done. Returns those it moved.

    Several replicas may call it together, and none trains before the marker exists. So if the marker is still missing
    after the search, that has found no new checkpoint. A later one never replaces a checkpoint that is aside already.
    """
    if lookup.exists(refreshed(marker)):
        return []
    checkpoints = list(find())
    if lookup.exists(refreshed(marker)):
        return []
    moved = [path for path in checkpoints if kept_files.abandon(path, marker.name)]
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()
    return moved

"""Chooses the old checkpoints to delete, if the user has asked for that. deletion.py removes their files.

A checkpoint is deleted only after `saved.json` on disk lists the newer ones (catalog.py), so that a crash at any time
leaves a resume point. `Retention` runs in the event loop. The functions below it touch the file system, and run in the
deleter's thread on copies of the index.

Only checkpoints that this run has reported are deleted. These always stay:

- the final model, the resume point, and a checkpoint that a starting replica may be loading;
- the newest one whose weights are known not to have diverged (unverified.py);
- after a move of the run folder, earlier checkpoints outside it;
- those that deletion.py refuses, which the run notes once.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

from slurm_ft.controller.checkpoints.deletion import delete
from slurm_ft.core.checkpoints import SHARED, Checkpoint, Index, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import series_of
from slurm_ft.core.state import RunState, State
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.io_thread import IOThread

MIN_TITAN_CHECKPOINTS = 2
"""titan keeps the previous resume point beside the newest checkpoint, even with `--keep-saves 1`."""

log = logging.getLogger("slurm_ft.controller")


class Retention:
    """Deletes old checkpoints, and takes them out of `index`.

    `keep` returns how many to keep per owner (a replica, or the whole run), or 0 for all. `on_deleted` is called after
    each change of the index. `spared` returns a checkpoint that must stay even if it is old.
    """

    def __init__(
        self,
        paths: RunPaths,
        index: Index,
        state: Callable[[], RunState],
        keep: Callable[[], int],
        note: Callable[[str], None],
        on_deleted: Callable[[], None],
        spared: Callable[[], Checkpoint | None],
    ) -> None:
        self._paths = paths
        self._index = index
        self._state = state
        self._keep = keep
        self._note = note
        self._on_deleted = on_deleted
        self._spared = spared
        self._overdue: Checkpoint | None = None  # expired, but spared
        self._deleter = IOThread("retention")  # deleting a large checkpoint takes long, and must not delay saved.json
        self._partial: dict[tuple[str, ...], Event] = {}  # incomplete writes of a known format, by their files
        self._refused: set[Checkpoint] = set()  # expired, but not safe to delete

    def observe(self, event: Event) -> None:
        files = tuple(event.data.get("files", ()))
        if event.kind is Kind.CHECKPOINT_STARTED and files:
            self._partial[files] = event
        elif event.data.get("complete"):
            self._partial.pop(files, None)

    @property
    def has_released(self) -> bool:
        """Whether an expired checkpoint is no longer spared."""
        return self._overdue is not None and self._overdue != self._spared()

    async def delete_old(self, listed: Mapping[int, Sequence[Checkpoint]]) -> None:
        """Deletes the expired checkpoints among those `listed` in `saved.json`, and what failed writers have left."""
        keep = self._keep()
        if not keep:
            return
        state = self._state()
        active = state.writes.active(state.running)
        loading = {r.id: r.since for r in state.replicas if r.state is State.RUNNING}
        old = await self._deleter.do(partial(expired, listed, keep, loading))
        abandoned = await self._deleter.do(partial(_without_metadata, self._take_abandoned(active, keep)))
        # The index may have grown during these calls, so what is needed comes from its current state.
        spared = self._spared()
        self._overdue = spared if spared in old else None
        old = {checkpoint: owner for checkpoint, owner in old.items() if checkpoint != spared}
        needed = self._needed_paths(old, active)
        candidates = [checkpoint for checkpoint in old if checkpoint not in self._refused] + abandoned
        refused = await self._deleter.do(partial(delete, candidates, needed, self._paths.root))

        for checkpoint in candidates:
            if checkpoint not in old:  # an abandoned one was never in the index
                continue
            if checkpoint in refused:
                self._report_refusal(checkpoint, refused[checkpoint])
            else:
                self._index.discard(old[checkpoint], checkpoint)
                self._on_deleted()

    def _needed_paths(self, old: Collection[Checkpoint], active: Collection[Event]) -> list[str]:
        """Returns the paths of the checkpoints that are not `old`, and of the `active` writes."""
        retained = []
        for checkpoints in self._index.owners.values():
            retained += [checkpoint for checkpoint in checkpoints.values() if checkpoint not in old]
        retained += map(Checkpoint.of, active)
        return [path for each in retained for path in (*each.files, each.path, each.model) if path]

    def _report_refusal(self, checkpoint: Checkpoint, why: str) -> None:
        """Logs that a checkpoint stays, and does not try it again. Only the first one gets a note."""
        message = f"--keep-saves does not delete {checkpoint.path}: {why}"
        log.warning("%s", message)
        if not self._refused and self._state().ended is None:
            self._note(message)
        self._refused.add(checkpoint)

    def _take_abandoned(self, active: Collection[Event], keep: int) -> list[Checkpoint]:
        """Forgets and returns the partial checkpoints of failed writers, once later checkpoints are complete."""
        busy = {tuple(event.data.get("files", ())) for event in active}
        abandoned = []
        for files, start in list(self._partial.items()):
            if files in busy or start.data.get("final"):
                continue
            checkpoint = self._as_abandoned(start, keep)
            if checkpoint is not None:
                del self._partial[files]
                abandoned.append(checkpoint)
        return abandoned

    def _as_abandoned(self, start: Event, keep: int) -> Checkpoint | None:
        """Returns the checkpoint that a write has left unfinished, or None if too few later ones are complete."""
        started = Checkpoint.of(start)
        owner = owner_of(start)
        newest = self._index.newest(owner)
        if newest is None or newest.since <= start.t:
            return None
        # titan has no metadata file to show whether its writer had finished before it died. If so, the checkpoint is
        # one of those to keep.
        later = [each for each in self._index.owners[owner].values() if each.since > start.t and each.files]
        if started.format == "titan" and len(later) < _at_least(keep, started):
            return None
        # Only ReplicatedOptimizer announces files without a format.
        return replace(started, t=newest.since, format=started.format or "dcp")


def _without_metadata(checkpoints: Sequence[Checkpoint]) -> list[Checkpoint]:
    """Drops directories with DCP metadata: a failed write may have targeted an existing, complete checkpoint."""
    return [c for c in checkpoints if not any(map(_has_metadata, c.files))]


def _has_metadata(directory: str) -> bool:
    return os.path.lexists(refreshed(f"{directory}/.metadata"))


def _at_least(keep: int, checkpoint: Checkpoint) -> int:
    """Returns how many later checkpoints must exist before this one is deleted."""
    return max(keep, MIN_TITAN_CHECKPOINTS) if checkpoint.format == "titan" else keep


def expired(
    owners: Mapping[int, Sequence[Checkpoint]], keep: int, loading: Mapping[int, float]
) -> dict[Checkpoint, int]:
    """Returns the checkpoints older than the newest `keep` that exist, with their owners.

    One expires only if a newer path differs from it in numbers alone: `step-20` supersedes `step-10`, but not `best`.
    `loading` has the start times of replicas that do not train yet. They may be reading what was newest then.
    """
    result = {}
    for owner, checkpoints in owners.items():
        starts = [t for replica, t in loading.items() if owner in (SHARED, replica)]
        steps = set[int]()  # of the checkpoints that count towards `keep`
        series = set[str]()
        replaced = math.inf  # when the next newer checkpoint was complete
        for checkpoint in reversed(checkpoints):
            in_use = any(checkpoint.t <= t < replaced for t in starts)
            replaced = checkpoint.t
            name = series_of(checkpoint.path)
            superseded = name in series
            series.add(name)
            if checkpoint.final or not checkpoint.files or checkpoint.step in steps:
                continue
            if len(steps) < _at_least(keep, checkpoint):
                if all(os.path.exists(refreshed(file)) for file in checkpoint.files):
                    steps.add(checkpoint.step)
            elif superseded and not in_use:
                result[checkpoint] = owner
    return result

"""Deletes old checkpoints, if the user has asked for that.

A checkpoint is deleted only after `saved.json` on disk lists the newer ones (catalog.py), so that a crash at any time
leaves a resume point. `Retention` runs in the event loop. The functions below it touch the file system, and run in the
deleter's thread on copies of the index.

Only checkpoints that this run has reported are deleted. These always stay:

- the final model, the resume point, and a checkpoint that a starting replica may be loading;
- the newest one whose weights are known not to have diverged (unverified.py);
- the newest one from before a rise of the loss, also one that may not be known yet (detect/losses.py);
- the one that a rollback returns to;
- after a move of the run folder, earlier checkpoints outside it;
- those that `delete_files` refuses, which the run notes once.

When in doubt, files stay. It refuses these:

- a symbolic link, and a path that contains the run folder or another checkpoint that is kept;
- a directory with a file that changed before or after the checkpoint was written.

In a directory of `optimizer.save`, only `.metadata`, `.draft_*` and the `.distcp` shards are deleted, including the
shards of a killed writer, and then the directory if it is empty.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from slurm_ft.core.checkpoints import SHARED, Checkpoint, Index, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.request_ids import series_of
from slurm_ft.core.state import RunState, State
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.coherence import clock_offset, refreshed
from slurm_ft.util.io_thread import IOThread

MIN_TITAN_CHECKPOINTS = 2
"""titan keeps the previous resume point beside the newest checkpoint, even with `--keep-saves 1`."""


CLOCK_SLACK = 1.0
"""Seconds by which a file's timestamp may lie outside the write of its checkpoint. Lustre has whole seconds."""
FORMAT_CLOCK_SLACK = 60.0
"""CLOCK_SLACK for files of a known format. They are recognized by name, so timestamps only detect that another run
reused the path."""
FILE_PATTERNS = {
    # Metadata first: a half-deleted one must not look complete, and a stale writer must not publish.
    "dcp": (".metadata", ".metadata.tmp", ".draft_????????-*", "__*.distcp"),
    "titan": ("rank-*.pt", "rank-*.tmp"),
}
"""The files that belong to a checkpoint of each known format, in the order of their deletion."""

log = logging.getLogger("slurm_ft.controller")


class Retention:
    """Deletes old checkpoints, and takes them out of `index`.

    `keep` returns how many to keep per owner (a replica, or the whole run), or 0 for all. `on_deleted` is called after
    each change of the index. `spared` returns the checkpoints that must stay even if they are old.
    """

    def __init__(
        self,
        paths: RunPaths,
        index: Index,
        state: Callable[[], RunState],
        keep: Callable[[], int],
        note: Callable[[str], None],
        on_deleted: Callable[[], None],
        spared: Callable[[], Collection[Checkpoint | None]],
    ) -> None:
        self._paths = paths
        self._index = index
        self._state = state
        self._keep = keep
        self._note = note
        self._on_deleted = on_deleted
        self._spared = spared
        self._overdue: set[Checkpoint] = set()  # expired, but spared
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
        return bool(self._overdue) and not self._overdue.issubset(self._spared())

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
        self._overdue = {checkpoint for checkpoint in old if checkpoint in spared}
        old = {checkpoint: owner for checkpoint, owner in old.items() if checkpoint not in spared}
        needed = self._needed_paths(old, active)
        candidates = [checkpoint for checkpoint in old if checkpoint not in self._refused] + abandoned
        refused = await self._deleter.do(partial(delete_files, candidates, needed, self._paths.root))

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


# --- Deleting the files -----------------------------------------------------------------------------------------------


def delete_files(checkpoints: Sequence[Checkpoint], needed: Collection[str], run: Path) -> dict[Checkpoint, str]:
    """Deletes the checkpoints that do not overlap a `needed` path. Returns the others, each with the reason."""
    if not checkpoints:
        return {}
    retained = {Path(os.path.realpath(path)) for path in needed}
    roots = {Path(os.path.realpath(path)) for path in (run, os.path.expanduser("~"))}
    protected = {parent for path in retained | roots for parent in (path, *path.parents)}
    refused = {}
    for checkpoint in checkpoints:
        try:
            paths = [Path(path) for path in checkpoint.files if os.path.lexists(refreshed(path))]
            why = _first_objection(paths, checkpoint, retained, protected)
            if why is not None:
                refused[checkpoint] = why
                continue
            for path in paths:
                _remove(path, checkpoint.format)
        except OSError as error:
            refused[checkpoint] = str(error)
    return refused


def _first_objection(
    paths: Sequence[Path], checkpoint: Checkpoint, retained: set[Path], protected: set[Path]
) -> str | None:
    for path in paths:
        if why := _objection(path, checkpoint, retained, protected):
            return why
    return None


def _objection(path: Path, checkpoint: Checkpoint, retained: set[Path], protected: set[Path]) -> str | None:
    """Returns why `path` must not be deleted, or None."""
    if lookup.is_symlink(path):
        return "it is a symbolic link"
    # Files of a known format are recognized by name, so such a checkpoint may be inside the directory of another one.
    is_inside_another = not checkpoint.format and not retained.isdisjoint(path.resolve().parents)
    if path.resolve() in protected or is_inside_another:
        return "it overlaps the run folder or a checkpoint that is kept"
    foreign = _foreign_file(path, checkpoint)
    if foreign is not None:
        return f"{foreign} was not written with this checkpoint"
    return None


def _foreign_file(path: Path, checkpoint: Checkpoint) -> Path | None:
    """Returns a file that would be deleted with `path`, although its timestamps show that it came at another time."""
    if checkpoint.format:
        files = _files_of_format(path, checkpoint.format)
        earliest = -math.inf
        latest = checkpoint.t + FORMAT_CLOCK_SLACK
    else:
        entries = (path, *lookup.glob(path, "**/*"))
        files = [entry for entry in entries if lookup.is_symlink(entry) or not lookup.is_dir(entry)]
        earliest = checkpoint.since - CLOCK_SLACK
        latest = checkpoint.t + CLOCK_SLACK

    def is_own(file: Path, offset: float = 0.0) -> bool:
        # The ctime shows a file that was moved here. But a hard link changes it too (run_folder/preserved.py).
        status = file.lstat()
        was_written_then = checkpoint.since - CLOCK_SLACK <= status.st_mtime - offset <= latest
        return was_written_then or earliest <= status.st_ctime - offset <= latest

    foreign = next((file for file in files if not is_own(file)), None)
    if foreign:  # measured only now, because some file systems refuse or ignore the measurement
        with contextlib.suppress(OSError):
            offset = clock_offset(path.parent)
            foreign = next((file for file in files if not is_own(file, offset)), None)
    return foreign


def _files_of_format(directory: Path, format: str) -> list[Path]:
    return [file for pattern in FILE_PATTERNS.get(format, ()) for file in lookup.glob(directory, pattern)]


def _remove(path: Path, format: str) -> None:
    if format:
        for file in _files_of_format(path, format):
            _remove(file, "")
        if not any(path.iterdir()):
            path.rmdir()
    elif lookup.is_dir(path):
        shutil.rmtree(path)
    else:
        path.unlink()

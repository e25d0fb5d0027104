"""Keeps `saved.json` up to date, and deletes old checkpoints if the user has asked for that.

A checkpoint is deleted only after `saved.json` on disk lists the newer ones, so that a crash at any time leaves a
resume point. When in doubt, files stay. `CheckpointIndex` runs in the event loop. The functions below it touch the file
system, and run in the deleter's thread on copies of the index.

Only checkpoints that this run has reported are deleted. These always stay:

- the final model, the resume point, and a checkpoint that a starting replica may be loading;
- a symbolic link, and a path that contains the run folder or another checkpoint that is kept;
- a directory with a file that changed before or after the checkpoint was written, which the run notes once;
- after a move of the run folder, earlier checkpoints outside it.

In a directory of `optimizer.save`, only `.metadata`, `.draft_*` and the `.distcp` shards are deleted, including the
shards of a killed writer, and then the directory if it is empty.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import math
import os
import re
import shutil
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from slurm_ft.core.checkpoints import SHARED, Checkpoint, Index, owner_of
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import RunState, State
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.coherence import clock_offset, refreshed
from slurm_ft.util.files import overwrite, write_atomic
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import NO_ROOM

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
MIN_TITAN_CHECKPOINTS = 2
"""titan keeps the previous resume point beside the newest checkpoint, even with `--keep-saves 1`."""
RETRY_INTERVAL = 1.0
CLOSE_TIMEOUT = 5.0
SPARE_BYTES = 16 << 10
"""Spaces at the end of `saved.json`, so that further checkpoints can be listed on a full disk."""

log = logging.getLogger("slurm_ft.controller")


class CheckpointIndex:
    """The run's checkpoints.

    `keep` returns how many to keep per owner (a replica, or the whole run), or 0 for all. `flush_events` waits briefly
    for the event log, and is called in a thread.
    """

    def __init__(
        self,
        paths: RunPaths,
        state: Callable[[], RunState],
        keep: Callable[[], int],
        note: Callable[[str], None],
        flush_events: Callable[[], object],
    ) -> None:
        self._paths = paths
        self._flush_events = flush_events
        self._state = state
        self._keep = keep
        self._note = note
        self.index = Index()
        self._partial: dict[tuple[str, ...], Event] = {}  # incomplete writes of a known format, by their files
        # Deleting a large checkpoint takes long, and must not delay saved.json.
        self._writer = IOThread("saved.json")
        self._deleter = IOThread("retention")
        self._stale = asyncio.Event()  # the index has changed since the last write of saved.json
        self._published = asyncio.Event()
        self._listed: dict[int, list[Checkpoint]] = {}  # the index as of the last write of saved.json
        self._refused: set[Checkpoint] = set()  # expired, but not safe to delete
        self._last_resort = ""  # the content with which a full disk was last handled
        self._used = False  # whether this session has changed the index

    def observe(self, event: Event, publish: bool = True) -> None:
        files = tuple(event.data.get("files", ()))
        if event.kind is Kind.CHECKPOINT_STARTED and files:
            self._partial[files] = event
        elif event.data.get("complete"):
            self._partial.pop(files, None)
        if self.index.observe(event) and publish:
            self._used = True
            self._stale.set()

    @property
    def is_published(self) -> bool:
        """Whether `saved.json` lists the newest checkpoint of each owner."""
        newest = {owner: self.index.newest(owner) for owner in self.index.owners}
        return all(item is None or item in self._listed.get(owner, ()) for owner, item in newest.items())

    async def publish(self) -> None:
        while True:
            await self._stale.wait()
            if not await self._write():
                await asyncio.sleep(RETRY_INTERVAL)

    async def prune(self) -> None:
        while True:
            await self._published.wait()
            self._published.clear()
            await self._delete_old()

    async def close(self) -> None:
        """Finishes pending writes and deletions after `publish` and `prune` were cancelled."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                if self._used and await self._write():
                    await self._delete_old()
                    if self._stale.is_set():
                        await self._write()

    async def _write(self) -> bool:
        self._stale.clear()
        listed = {owner: list(checkpoints.values()) for owner, checkpoints in self.index.owners.items()}
        content = json.dumps(self.index.to_json() | {"folder": str(self._paths.root)}, indent=1) + "\n"
        # The next controller rebuilds the index from the event log, and would forget what only this file lists.
        await self._writer.do(self._flush_events)
        try:
            await self._writer.do(partial(write_atomic, self._paths.saved, content + " " * SPARE_BYTES, sync=True))
        except OSError as error:
            log.error("saved.json was not written: %s", error)
            self._stale.set()
            if error.errno in NO_ROOM and content != self._last_resort:
                await self._write_in_place(content)
            return False
        self._listed = listed
        self._published.set()
        return True

    async def _write_in_place(self, content: str) -> None:
        """The checkpoints may be on another disk. None is deleted meanwhile, because the event log lacks the newest."""
        try:
            await self._writer.do(partial(overwrite, self._paths.saved, content))
        except OSError as error:
            self._note(
                f"the run folder cannot record the newest checkpoint ({error.strerror}): until there is room, "
                "last_save() does not find it, and a restart would lose its steps"
            )
        self._last_resort = content

    async def _delete_old(self) -> None:
        if not (keep := self._keep()):
            return
        state = self._state()
        listed = self._listed
        active = state.writes.active(state.running)
        loading = {r.id: r.since for r in state.replicas if r.state is State.RUNNING}
        old = await self._deleter.do(partial(expired, listed, keep, loading))
        abandoned = await self._deleter.do(partial(_without_metadata, list(self._abandoned(active, keep))))
        # The index may have grown during these calls, so what is needed comes from its current state.
        retained = [c for checkpoints in self.index.owners.values() for c in checkpoints.values() if c not in old]
        needed = [
            path for c in [*retained, *map(Checkpoint.of, active)] for path in (*c.files, c.path, c.model) if path
        ]
        candidates = [c for c in old if c not in self._refused] + abandoned
        refused = await self._deleter.do(partial(delete, candidates, needed, self._paths.root))
        for checkpoint in (c for c in candidates if c in old):
            if checkpoint not in refused:
                self.index.discard(old[checkpoint], checkpoint)
                self._stale.set()
                continue
            message = f"--keep-saves does not delete {checkpoint.path}: {refused[checkpoint]}"
            log.warning("%s", message)
            if not self._refused and self._state().ended is None:
                self._note(message)
            self._refused.add(checkpoint)

    def _abandoned(self, active: Collection[Event], keep: int) -> Iterator[Checkpoint]:
        """Yields the partial checkpoints of failed writers, once later checkpoints are complete."""
        busy = {tuple(event.data.get("files", ())) for event in active}
        for files, event in list(self._partial.items()):
            if files in busy or event.data.get("final"):
                continue
            started = Checkpoint.of(event)
            newest = self.index.newest(owner_of(event))
            if newest is None or newest.since <= event.t:
                continue
            # titan has no metadata file to show whether its writer had finished before it died. If so, the checkpoint
            # is one of those to keep.
            later = [c for c in self.index.owners[owner_of(event)].values() if c.since > event.t and c.files]
            if started.format == "titan" and len(later) < _at_least(keep, started):
                continue
            del self._partial[files]
            # Only ReplicatedOptimizer announces files without a format.
            yield replace(started, t=newest.since, format=started.format or "dcp")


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
            name = re.sub(r"[0-9]+", "0", checkpoint.path)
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


def delete(checkpoints: Sequence[Checkpoint], needed: Collection[str], run: Path) -> dict[Checkpoint, str]:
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
            objections = (_objection(path, checkpoint, retained, protected) for path in paths)
            if why := next(filter(None, objections), ""):
                refused[checkpoint] = why
                continue
            for path in paths:
                _remove(path, checkpoint.format)
        except OSError as error:
            refused[checkpoint] = str(error)
    return refused


def _objection(path: Path, checkpoint: Checkpoint, retained: set[Path], protected: set[Path]) -> str:
    """Returns why `path` must not be deleted, or ''."""
    if path.is_symlink():
        return "it is a symbolic link"
    # Files of a known format are recognized by name, so such a checkpoint may be inside the directory of another one.
    is_inside_another = not checkpoint.format and not retained.isdisjoint(path.resolve().parents)
    if path.resolve() in protected or is_inside_another:
        return "it overlaps the run folder or a checkpoint that is kept"
    if checkpoint.format:
        files = _files_of_format(path, checkpoint.format)
        earliest = -math.inf
        latest = checkpoint.t + FORMAT_CLOCK_SLACK
    else:
        files = [file for file in (path, *path.rglob("*")) if file.is_symlink() or not file.is_dir()]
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
    return f"{foreign} was not written with this checkpoint" if foreign else ""


def _files_of_format(directory: Path, format: str) -> list[Path]:
    return [file for pattern in FILE_PATTERNS.get(format, ()) for file in directory.glob(pattern)]


def _remove(path: Path, format: str) -> None:
    if format:
        for file in _files_of_format(path, format):
            _remove(file, "")
        if not any(path.iterdir()):
            path.rmdir()
    elif path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()

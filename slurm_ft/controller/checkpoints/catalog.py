"""Keeps `saved.json` up to date. After each write, retention.py may delete what the file shows to be old."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any

from slurm_ft.controller.checkpoints.retention import Retention
from slurm_ft.core.checkpoints import Checkpoint, Index
from slurm_ft.core.events import Event
from slurm_ft.core.state import RunState
from slurm_ft.errors import RunFolderError
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import overwrite, read_json, write_atomic
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import NO_ROOM

RETRY_INTERVAL = 1.0
CLOSE_TIMEOUT = 5.0
SPARE_BYTES = 16 << 10
"""Spaces at the end of `saved.json`, so that further checkpoints can be listed on a full disk."""

log = logging.getLogger("slurm_ft.controller")


class CheckpointIndex:
    """The run's checkpoints.

    `keep` returns how many to keep per owner (a replica, or the whole run), or 0 for all. `flush_events` waits briefly
    for the event log, and is called in a thread. `spared` returns the checkpoints that must stay, however old.
    """

    def __init__(
        self,
        paths: RunPaths,
        state: Callable[[], RunState],
        keep: Callable[[], int],
        note: Callable[[str], None],
        flush_events: Callable[[], object],
        spared: Callable[[], Collection[Checkpoint | None]] = tuple,
    ) -> None:
        self._paths = paths
        self._flush_events = flush_events
        self._note = note
        self.index = Index()
        self._writer = IOThread("saved.json")
        self._stale = asyncio.Event()  # the index has changed since the last write of saved.json
        self._published = asyncio.Event()
        self._listed: dict[int, list[Checkpoint]] = {}  # the index as of the last write of saved.json
        self._listed_rollbacks = 0
        self._last_resort = ""  # the content with which a full disk was last handled
        self._used = False  # whether this session has changed the index
        self._retention = Retention(paths, self.index, state, keep, note, on_deleted=self._stale.set, spared=spared)

    def observe(self, event: Event, publish: bool = True) -> None:
        self._retention.observe(event)
        if self.index.observe(event) and publish:
            self._used = True
            self._stale.set()

    @property
    def is_published(self) -> bool:
        """Whether `saved.json` lists the newest checkpoint of each owner."""
        newest = {owner: self.index.newest(owner) for owner in self.index.owners}
        return all(item is None or item in self._listed.get(owner, ()) for owner, item in newest.items())

    @property
    def lists_all_rollbacks(self) -> bool:
        """Whether `saved.json` keeps the ranks from an abandoned checkpoint, and from skipped data."""
        return self._listed_rollbacks >= len(self.index.rollbacks)

    async def catch_up_rollbacks(self) -> None:
        """Has `saved.json` written if an earlier controller may have died between a rollback and that write."""
        if not self.index.rollbacks:
            return
        with contextlib.suppress(RunFolderError):
            content = await self._writer.do(partial(read_json, self._paths.saved))
            self._listed_rollbacks = len(content.get("rollbacks", ()))
        if not self.lists_all_rollbacks:
            self._stale.set()

    async def catch_up(self, recorded: Sequence[Mapping[str, Any]]) -> None:
        """Writes `saved.json` if its `recorded` entries lack the newest checkpoint of the event log.

        That happens if a job is lost between the two writes. Its next job would resume from an older checkpoint. After
        a full disk, the file may be ahead of the log instead, and must stay.
        """
        logged = self.index.to_json()["saves"]
        if not logged:
            return
        is_missing = _identity(logged[-1]) not in map(_identity, recorded)
        is_newer = all(logged[-1]["t"] > entry.get("t", 0.0) for entry in recorded)
        if is_missing and is_newer:
            await self._write()

    async def publish(self) -> None:
        while True:
            await self._stale.wait()
            if not await self._write():
                await asyncio.sleep(RETRY_INTERVAL)

    async def prune(self) -> None:
        while True:
            await self._published.wait()
            self._published.clear()
            await self._retention.delete_old(self._listed)

    def prune_if_released(self) -> None:
        """Deletes an old checkpoint that was spared, once it no longer is."""
        if self._retention.has_released:
            self._published.set()

    async def close(self) -> None:
        """Finishes pending writes and deletions after `publish` and `prune` were cancelled."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT):
                if self._used and await self._write():
                    await self._retention.delete_old(self._listed)
                    if self._stale.is_set():
                        await self._write()

    async def _write(self) -> bool:
        """Writes `saved.json`. Returns whether that has succeeded."""
        self._stale.clear()
        listed = {owner: list(checkpoints.values()) for owner, checkpoints in self.index.owners.items()}
        rollbacks = len(self.index.rollbacks)
        content = json.dumps(self.index.to_json() | {"folder": str(self._paths.root)}, indent=1) + "\n"
        # The next controller rebuilds the index from the event log, and would forget what only this file lists.
        await self._writer.do(self._flush_events)
        try:
            await self._writer.do(partial(write_atomic, self._paths.saved, content + " " * SPARE_BYTES, sync=True))
        except OSError as error:
            log.error("saved.json was not written: %s", error)
            self._stale.set()
            if error.errno in NO_ROOM and content != self._last_resort:
                await self._write_in_place(content, rollbacks)
            return False
        self._listed = listed
        self._listed_rollbacks = rollbacks
        self._published.set()
        return True

    async def _write_in_place(self, content: str, rollbacks: int) -> None:
        """Overwrites `saved.json` on a full disk, since the checkpoints may be on another one.

        None is deleted meanwhile, because the event log lacks the newest.
        """
        try:
            await self._writer.do(partial(overwrite, self._paths.saved, content))
            self._listed_rollbacks = rollbacks
        except OSError as error:
            self._note(
                f"the run folder cannot record the newest checkpoint ({error.strerror}): until there is room, "
                "last_save() does not find it, and a restart would lose its steps"
            )
        self._last_resort = content


def _identity(entry: Mapping[str, Any]) -> tuple[object, ...]:
    """Returns what `last_save()` reads from an entry of `saved.json` to resume."""
    return entry["step"], entry.get("path"), entry.get("parts")

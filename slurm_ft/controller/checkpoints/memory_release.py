"""After an OOM kill, has the keepers store a replica's state and give their memory back, before it restarts.

The job may well fit without that memory. So the run takes no more snapshots, until it is submitted again.

The killed process may be a rank, a data loader worker or a keeper. A replica's first such kill costs no restart, and
counts against no state or node. A state that storage does not take is given up. Live state and the snapshots of torchft
replicas are never freed.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

from slurm_ft import optional
from slurm_ft.controller.checkpoints.held_states import Write, write_patience
from slurm_ft.controller.checkpoints.write_behind import WriteBehind, describe
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, State
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Spawn
from slurm_ft.util.files import write_atomic
from slurm_ft.util.units import format_bytes

T = TypeVar("T")

POLL_INTERVAL = 0.02
REMEDY = "submit the run again with a larger --mem to turn them on"


@dataclass
class MemoryRelease:
    """Answers `Replica.awaits_keepers` with a MEMORY_RELEASED event."""

    paths: RunPaths
    policy: Policy
    supervisor: Supervisor
    background: WriteBehind
    keepers: Keepers
    spawn: Spawn
    _begun: set[tuple[int, int]] = field(default_factory=set)  # replica and attempt

    def check(self) -> None:
        state = self.supervisor.state
        for replica in state.replicas:
            has_no_ranks = replica.state in (State.READY, State.PENDING)
            is_due = replica.awaits_keepers and has_no_ranks
            if is_due and not state.stop and (replica.id, replica.attempt) not in self._begun:
                self._begun.add((replica.id, replica.attempt))
                self.spawn(self._run(replica))

    async def _run(self, replica: Replica) -> None:
        try:
            result = await self._release(replica)
        except OSError as error:  # including a timeout
            self.supervisor.note(f"warning: the keepers cannot give their memory back: {error!r}")
            result = {}
        self.supervisor.record(Kind.MEMORY_RELEASED, replica.id, attempt=replica.attempt, **result)

    async def _release(self, replica: Replica) -> dict[str, object]:
        """Returns the data of the event, which is empty if the keepers had no part in the kill."""
        background = self.background
        background.forget_failed_writes()
        async with asyncio.timeout(write_patience(self.policy)):
            found = await background.start_writes()
        if found is None:
            raise OSError("the file system is unavailable")
        holdings = found.holdings
        own = [each for held in holdings.manifests.values() for each in held.values() if each.replica == replica.id]
        had_pieces = await self._do(lambda: any(_precedes_failure(each, replica) for each in own))
        keeper_was_killed = (holdings.has_oom_kill or self.keepers.has_exited) and not replica.was_excused
        if not (had_pieces or replica.id in holdings.with_snapshots or keeper_was_killed):
            return {}

        for manifest in found.stored:  # the ranks have reported a replicated state when they handed it over
            if manifest.replica == replica.id and manifest.is_sharded:
                background.states.record_result(manifest, complete=True, seconds=0.0)
        for manifest in found.unstored:
            if manifest.replica == replica.id:
                await self._store(manifest)
        if self.supervisor.state.stop:  # the last write takes over
            return {}
        size = await self._do(partial(background.remote.release, holdings, replica.id))
        held = f" while the keepers held {format_bytes(size)}" if size else ""
        reason = f"a process was killed for lack of memory{held}; {REMEDY}"
        why = f"snapshots are off, and the keepers have given their memory back: {reason}"
        try:
            await self._do(partial(write_atomic, self.paths.snapshots_off, f"{reason}\n"))
        except OSError as error:
            why = f"the keepers have given back {format_bytes(size)} after an OOM kill, but snapshots stay on: {error}"
        return {"bytes": size, "why": why}

    async def _store(self, manifest: Manifest) -> None:
        """Waits for the write. A state that storage does not take is given up: with it, the job might never finish."""
        write = self.background.writes.latest.get(manifest.training)
        if write is None:
            return
        if write.is_running:
            self.supervisor.note(f"after an OOM kill, writing {describe(manifest)}")
        while write.is_running and not self._has_stalled(write) and not self.supervisor.state.stop:
            await asyncio.sleep(POLL_INTERVAL)
        if self.supervisor.state.stop:
            return
        write.is_reported = True
        if write.place is None:
            write.cancel()
            error = write.error or "the write has stalled"
            self.background.states.record_result(manifest, complete=False, lost=True, released=True, error=error)
        elif manifest.is_sharded:
            self.background.states.record_result(manifest, complete=True, seconds=write.seconds)

    def _has_stalled(self, write: Write) -> bool:
        return time.monotonic() - write.active_at > write_patience(self.policy)

    async def _do(self, operation: Callable[[], T]) -> T:
        async with asyncio.timeout(write_patience(self.policy)):
            return await self.background.thread.do(operation)


def _precedes_failure(manifest: Manifest, replica: Replica) -> bool:
    """What the survivors have handed over after the kill cannot have caused it."""
    if manifest.is_sharded or manifest.attempt != replica.attempt:
        return True
    entry = optional.read_journal_entry(Path(manifest.training))
    return entry is not None and entry.is_over

"""Keeps an unfinished run from ending while only the keepers have its newest state.

Their memory ends with the job. So the run waits until they have written it. If no place takes the state, the run holds
it and tries again, for up to `--outage-timeout`.
"""

from __future__ import annotations

import asyncio
import enum
import os
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.controller.checkpoints.held_states import Survey, Write
from slurm_ft.controller.checkpoints.keeper_writes import describe
from slurm_ft.controller.checkpoints.last_write_patience import Failure, Patience
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.checkpoints.write_behind import WriteBehind
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE
from slurm_ft.run_folder.jit_dir import stored_checkpoints
from slurm_ft.run_folder.jit_files import MANIFEST, Manifest
from slurm_ft.run_folder.paths import RunPaths

POLL_INTERVAL = 0.02
RETRY_INTERVAL = 2.0


class _Round(enum.Enum):
    """How one survey and its writes have ended."""

    STORED = enum.auto()
    OLDER_WRITE_ENDED = enum.auto()
    """A write from the background, or of an older snapshot, has had to end first."""
    FAILED = enum.auto()


class _Storing:
    """Has the keepers write what storage lacks, and tries again until all of it is written.

    Only `run` changes the attributes, which show how far it has come whenever it is given up.

    Attributes:
        written_by_ranks: The snapshots for a stop that the ranks have written to storage themselves.
        found: The last survey that has succeeded.
        failure: Set once a round has failed.
    """

    def __init__(
        self, paths: RunPaths, spec: RunSpec, supervisor: Supervisor, background: WriteBehind, patience: Patience
    ) -> None:
        self._paths = paths
        self._spec = spec
        self._supervisor = supervisor
        self._background = background
        self._patience = patience
        self.written_by_ranks: list[Manifest] = []
        self.found: Survey | None = None
        self.failure: Failure | None = None

    def writes(self) -> list[Write]:
        """Returns the latest write of each training whose state storage lacked in `found`."""
        unstored = self.found.unstored if self.found else ()
        return [self._background.writes.latest[manifest.training] for manifest in unstored]

    def stored(self) -> list[Manifest]:
        """Returns the states that were found in storage, each once."""
        stored = [*self.written_by_ranks, *(self.found.stored if self.found else ())]
        return list({manifest.name: manifest for manifest in stored}.values())

    async def run(self) -> None:
        await self._compare_log_with_storage()
        while self._background.is_needed:
            outcome = await self._write_round()
            if outcome is _Round.STORED:
                return
            if outcome is _Round.FAILED:
                self._note_failure()
                await asyncio.sleep(RETRY_INTERVAL)

    async def _compare_log_with_storage(self) -> None:
        states = self._background.states
        if states.claims():
            writes = list(self._background.writes.latest.values())
            states.retract_missing(await self._background.thread.do(partial(self._list_stored, writes)))
        if states.paused_at_stop:
            replicas = self._supervisor.state.replicas
            stored = await self._background.thread.do(partial(stored_checkpoints, self._paths, self._spec))
            self.written_by_ranks = states.adopt_written_by_ranks(stored, replicas)

    def _list_stored(self, writes: list[Write]) -> list[Manifest]:
        """Returns the checkpoints in storage, including those of `writes`. Blocks.

        This node may not see the pieces that keepers have just written, but it sees its own manifest.
        """
        written = [each for each in writes if each.place and os.path.exists(each.place / each.manifest.name / MANIFEST)]
        return [*self._background.list_stored(), *(write.manifest for write in written)]

    async def _write_round(self) -> _Round:
        """Surveys the keepers, and waits for their writes."""
        found = await self._background.start_writes()
        if found is not None:
            self.found = found
        if self.writes() and self.failure is None:
            self._supervisor.note(f"writing {describe(self.writes()[0].manifest)}")
        while any(write.is_running for write in self.writes()):
            await asyncio.sleep(POLL_INTERVAL)
        return _judge_round(found, self.writes())

    def _note_failure(self) -> None:
        """Remembers the error. After the first failure, tells the user that the run holds the state."""
        failed = [write for write in self.writes() if write.place is None]
        error = "the file system is unavailable"
        if failed and failed[0].error:
            error = failed[0].error
        if self.failure is not None:
            self.failure = Failure(self.failure.since, error)
            return
        self.failure = Failure(time.monotonic(), error)
        if self._patience.may_hold():
            state = describe(failed[0].manifest) if failed else "the training state"
            seconds = self._spec.policy.outage_timeout
            text = (
                f"{state} cannot be written: {error}. Make room there: the run holds it in memory and "
                f"tries again for {seconds:g} s (--outage-timeout). Cancel the run to give it up"
            )
            self._supervisor.record(Kind.NOTE, **notes.state_held(text))


def _judge_round(found: Survey | None, writes: list[Write]) -> _Round:
    """Returns the outcome of a round whose writes have all ended. `found` is None if its survey has failed."""
    failed = [write for write in writes if write.place is None]
    if found is None or any(write.is_last_chance for write in failed):
        return _Round.FAILED
    if failed or [write.manifest for write in writes] != found.unstored:
        return _Round.OLDER_WRITE_ENDED
    return _Round.STORED


class LastWrite:
    """Holds back the end of the run until the keepers' states are in storage, or have to be given up."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        supervisor: Supervisor,
        background: WriteBehind,
        deadline: SaveDeadline,
        wake: Callable[[], None],
    ) -> None:
        self._paths = paths
        self._spec = spec
        self._supervisor = supervisor
        self._background = background
        self._deadline = deadline
        self._wake = wake
        self._is_due = asyncio.Event()
        self._is_done = False

    def may_end(self, code: int) -> bool:
        """Handles the run's wish to end with `code`, and starts the last write if it needs one.

        Returns whether it may end now. If not, `wake` is called once it may.
        """
        if not self._is_needed(code):
            return True
        self._is_due.set()
        return self._is_done

    def _is_needed(self, code: int) -> bool:
        if code == EXIT_DONE:
            return False
        return self._background.is_needed or bool(self._background.states.claims()) or self._is_due.is_set()

    async def run(self) -> None:
        await self._is_due.wait()
        self._background.begin_last_write()
        patience = Patience(self._spec.policy, self._supervisor, self._deadline)
        storing = _Storing(self._paths, self._spec, self._supervisor, self._background, patience)
        task = asyncio.ensure_future(storing.run())
        try:
            why_given_up = await self._wait(task, storing, patience)
            self._background.check()
            self._record_results(storing, why_given_up)
        finally:
            task.cancel()
            self._is_done = True
            self._wake()

    async def _wait(self, task: asyncio.Future[None], storing: _Storing, patience: Patience) -> str | None:
        """Waits until the task of `storing` is done. If the wait has to end earlier, returns why."""
        while not task.done():
            now = time.monotonic()
            patience.notice_hurry(now)
            running = [write for write in storing.writes() if write.is_running]
            if why := patience.why_give_up(running, storing.failure, now):
                return why
            await asyncio.wait([task], timeout=POLL_INTERVAL)
        return None

    def _record_results(self, storing: _Storing, why: str | None) -> None:
        """Records which states are lost, and which snapshots are stored. `why` says why the wait ended early.

        A replicated state needs no event for its success: the ranks have reported it when they handed it over.
        """
        states = self._background.states
        for manifest in storing.stored():
            if manifest.is_sharded:
                states.record_result(manifest, complete=True, seconds=0.0)
        for write in storing.writes():
            if write.place is None:
                error = storing.failure.error if storing.failure else why
                states.record_result(write.manifest, complete=False, lost=True, error=error or "")
            elif write.manifest.is_sharded:
                states.record_result(write.manifest, complete=True, seconds=write.seconds)
        states.give_up_held(why or "neither the keepers nor storage have all of it")

"""Keeps an unfinished run from ending while only the keepers have its newest state.

Their memory ends with the job. So the run waits until they have written it. If no place takes the state, the run holds
it and tries again, for up to `--outage-timeout`.
"""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from slurm_ft.controller.checkpoints.held_states import Survey, Write, write_patience
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.checkpoints.write_behind import WriteBehind, describe
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import notes
from slurm_ft.core.event_data import JitEnded
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import EXIT_DONE
from slurm_ft.run_folder.jit_dir import stored_checkpoints
from slurm_ft.run_folder.jit_files import MANIFEST, Manifest
from slurm_ft.run_folder.paths import RunPaths

POLL_INTERVAL = 0.02
RETRY_INTERVAL = 2.0
CANCELLED_TIMEOUT = 5.0
HURRIED_TIMEOUT = 60.0
"""Seconds that a write may continue once the run has been cancelled, or has been signaled while it was stopping."""


@dataclass
class _Failure:
    """Since when the state cannot be written, and the latest error."""

    since: float
    error: str


class _Patience:
    """Decides for how long the run waits for its last write, which has just begun. Times are from time.monotonic()."""

    def __init__(self, policy: Policy, supervisor: Supervisor, deadline: SaveDeadline) -> None:
        self._policy = policy
        self._supervisor = supervisor
        self._deadline = deadline
        self._stopper = deadline.stopper
        self._started_at = time.monotonic()
        self._stop_at_start = supervisor.state.stop
        self._hurried_since: float | None = None
        self.failure: _Failure | None = None

    def notice_hurry(self, now: float) -> None:
        """Starts the shorter timeout once the run has been cancelled or signaled. Neither is ever taken back."""
        if self._hurried_since is None and (self._stopper.effects.cancelled or self._stopper.hurried):
            self._hurried_since = now

    def on_failure(self, error: str, now: float) -> None:
        if self.failure is None:
            self.failure = _Failure(now, error)
        else:
            self.failure.error = error

    def why_give_up(self, running: list[Write], now: float) -> str | None:
        """Returns why the run must end without its state in storage, or None if it can wait on."""
        if self._hurried_since is not None:
            timeout = CANCELLED_TIMEOUT if self._stopper.effects.cancelled else HURRIED_TIMEOUT
            if now - self._hurried_since > timeout:
                return "the run was cancelled"
        if self._deadline.endangers_requeue():
            return "the job would have missed its requeue"
        if self.failure is not None and not running:
            has_held_enough = now - self.failure.since > self._policy.outage_timeout
            if has_held_enough or not self.may_hold():
                return self.failure.error
            return None
        idle = now - max((write.active_at for write in running), default=self._started_at)
        if idle > write_patience(self._policy):
            return f"the write made no progress for {idle:.0f} s"
        return None

    def may_hold(self) -> bool:
        """Returns whether the run may stay alive for a state that cannot be written yet."""
        if not self._policy.outage_timeout or self._stopper.hurried:
            return False
        return not self._is_cancelled_by_signal()

    def _is_cancelled_by_signal(self) -> bool:
        """Returns whether SIGTERM has stopped the run, or another signal has arrived during the last write."""
        state = self._supervisor.state
        # `slurm-ft stop` asks for the state to be saved, so it never gives the state up.
        if state.stop_code <= 128 or state.stop_reason is Reason.USER_STOP:
            return False
        return state.stop_code == 128 + signal.SIGTERM or state.stop != self._stop_at_start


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
        self._policy = spec.policy
        self._supervisor = supervisor
        self._background = background
        self._deadline = deadline
        self._wake = wake
        self._is_due = asyncio.Event()
        self._is_done = False
        self._found: Survey | None = None
        self._written_by_ranks: list[Manifest] = []

    def may_end(self, code: int) -> bool:
        """Returns whether the run may end with `code` now. If not, `wake` is called once it may."""
        is_needed = self._background.is_needed or self._claims() or self._is_due.is_set()
        if code == EXIT_DONE or not is_needed:
            return True
        self._is_due.set()
        return self._is_done

    async def run(self) -> None:
        await self._is_due.wait()
        self._background.is_last_chance = True
        patience = _Patience(self._policy, self._supervisor, self._deadline)
        storing = asyncio.ensure_future(self._store(patience))
        try:
            why_given_up = await self._wait(storing, patience)
            self._background.check()
            self._record_results(patience.failure, why_given_up)
        finally:
            storing.cancel()
            self._is_done = True
            self._wake()

    async def _wait(self, storing: asyncio.Future[None], patience: _Patience) -> str | None:
        """Waits until `storing` is done. If the wait has to end earlier, returns why."""
        while not storing.done():
            now = time.monotonic()
            patience.notice_hurry(now)
            running = [write for write in self._writes if write.is_running]
            if why := patience.why_give_up(running, now):
                return why
            await asyncio.wait([storing], timeout=POLL_INTERVAL)
        return None

    @property
    def _writes(self) -> list[Write]:
        """The writes of the states that storage lacked in the last survey that has succeeded."""
        unstored = self._found.unstored if self._found else ()
        return [self._background.writes[manifest.training] for manifest in unstored]

    async def _store(self, patience: _Patience) -> None:
        """Has the keepers write what storage lacks, and tries again until all of it is written."""
        await self._retract_missing()
        await self._find_written_by_ranks()
        while self._background.is_needed:
            found = await self._background.start_writes()
            if found is not None:
                self._found = found
            if self._writes and patience.failure is None:
                self._supervisor.note(f"writing {describe(self._writes[0].manifest)}")
            while any(write.is_running for write in self._writes):
                await asyncio.sleep(POLL_INTERVAL)
            failed = [write for write in self._writes if write.place is None]
            if found is not None and not failed:
                written = [write.manifest for write in self._writes]
                if written == found.unstored:  # otherwise the write of an older snapshot has had to end first
                    return
            if found is None or any(write.is_last_chance for write in failed):
                self._note_failure(failed, patience)
                await asyncio.sleep(RETRY_INTERVAL)

    async def _retract_missing(self) -> None:
        """Records as lost the checkpoints that the log names, but that storage lacks.

        A rank that writes to storage reports only its own part, and ranks delete checkpoints without a report.
        """
        if not self._claims():
            return
        writes = list(self._background.writes.values())
        stored = await self._background.thread.do(partial(self._list_stored, writes))
        for event in self._claims():
            if not any(each.replica == event.replica and each.step >= event.data["step"] for each in stored):
                self._record_loss(event, missing=True, error="storage does not have all of it")

    def _list_stored(self, writes: list[Write]) -> list[Manifest]:
        """Returns the checkpoints in storage, including those of `writes`. Blocks.

        This node may not see the pieces that keepers have just written, but it sees its own manifest.
        """
        written = [each for each in writes if each.place and os.path.exists(each.place / each.manifest.name / MANIFEST)]
        return [*self._background.list_stored(), *(write.manifest for write in written)]

    def _claims(self) -> list[Event]:
        """Returns the events of this job that name a checkpoint to resume from."""
        current = self._background.index.current.values()
        return [event for event in current if event.t >= self._supervisor.state.started]

    async def _find_written_by_ranks(self) -> None:
        """Finds the snapshots for a stop that ranks have written to storage themselves, for lack of memory."""
        background = self._background
        if not background.paused_at_stop:
            return
        replicas = self._supervisor.state.replicas
        for manifest in await background.thread.do(partial(stored_checkpoints, self._paths, self._spec)):
            is_of_stop = background.paused_at_stop.get(manifest.replica) == manifest.step
            if is_of_stop and manifest.attempt == replicas[manifest.replica].attempt:
                self._written_by_ranks.append(manifest)
                background.saved_at_stop[manifest.replica] = manifest.step

    def _note_failure(self, failed: list[Write], patience: _Patience) -> None:
        """Remembers the error. After the first failure, tells the user that the run holds the state."""
        error = "the file system is unavailable"
        if failed and failed[0].error:
            error = failed[0].error
        is_first = patience.failure is None
        patience.on_failure(error, time.monotonic())
        if is_first and patience.may_hold():
            state = describe(failed[0].manifest) if failed else "the training state"
            text = (
                f"{state} cannot be written: {error}. Make room there: the run holds it in memory and "
                f"tries again for {self._policy.outage_timeout:g} s (--outage-timeout). Cancel the run to give it up"
            )
            self._supervisor.record(Kind.NOTE, **notes.state_held(text))

    def _record_results(self, failure: _Failure | None, why: str | None) -> None:
        """Records which states are lost, and which snapshots are stored. `why` says why the wait ended early.

        A replicated state needs no event for its success: the ranks have reported it when they handed it over.
        """
        stored = [*self._written_by_ranks, *(self._found.stored if self._found else ())]
        for manifest in {manifest.name: manifest for manifest in stored}.values():
            if manifest.is_sharded:
                self._background.record_result(manifest, complete=True, seconds=0.0)
        for write in self._writes:
            if write.place is None:
                error = failure.error if failure else why
                self._background.record_result(write.manifest, complete=False, lost=True, error=error or "")
            elif write.manifest.is_sharded:
                self._background.record_result(write.manifest, complete=True, seconds=write.seconds)
        for event in list(self._background.index.held.values()):
            self._record_loss(event, error=why or "neither the keepers nor storage have all of it")

    def _record_loss(self, event: Event, error: str, missing: bool = False) -> None:
        attempt, number, step, size = map(event.data.get, ("attempt", "round", "step", "bytes"))
        loss = JitEnded(attempt=attempt, round=number, step=step, bytes=size, complete=False, lost=True)
        if missing:
            loss["missing"] = True
        loss["error"] = error
        self._supervisor.record(Kind.JIT_ENDED, event.replica, **loss)

"""Keeps an unfinished run from ending while only the keepers have its newest state.

Their memory ends with the job. So the run waits until they have written it. If no place takes the state, the run holds
it and tries again, for up to `--outage-timeout`.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import TypeVar

from slurm_ft.controller.checkpoints.held_states import Survey, Write, write_patience
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.checkpoints.write_behind import WriteBehind, describe
from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.errors import EXIT_DONE
from slurm_ft.run_folder.jit_files import Manifest

T = TypeVar("T")

POLL_INTERVAL = 0.02
RETRY_INTERVAL = 2.0
CANCELLED_TIMEOUT = 5.0
HURRIED_TIMEOUT = 60.0
"""Seconds that a write may continue once the run has been cancelled, or has been signaled while it was stopping."""

log = logging.getLogger("slurm_ft.controller")


class _GivenUp(Exception):
    """The run must end without its state in storage. The message says why."""


@dataclass(frozen=True)
class _Failure:
    """Since when the state cannot be written, and the latest error."""

    since: float
    error: str


@dataclass(eq=False)
class LastWrite:
    """Holds back the end of the run until the keepers' states are in storage, or have to be given up.

    Times are from time.monotonic().
    """

    policy: Policy
    supervisor: Supervisor
    background: WriteBehind
    deadline: SaveDeadline
    wake: Callable[[], None]
    _is_due: asyncio.Event = field(default_factory=asyncio.Event)
    _is_done: bool = False
    _started_at: float = 0.0
    _stop_at_start: str = ""
    _hurried_since: float | None = None
    _written_by_ranks: list[Manifest] = field(default_factory=list)
    """The snapshots for a stop that the ranks have written to storage themselves."""
    _found: Survey | None = None
    """The last survey that has succeeded."""
    _failure: _Failure | None = None

    def may_end(self, code: int) -> bool:
        """Returns whether the run may exit with `code`. If not, starts the last write and calls `wake` afterward."""
        if code == EXIT_DONE:
            return True
        if self.background.is_needed or self.background.states.claims():
            self._is_due.set()
        if not self._is_due.is_set():
            return True
        return self._is_done

    async def run(self) -> None:
        """Waits until `may_end` asks for the last write, performs it, and records its results."""
        await self._is_due.wait()
        self._started_at = time.monotonic()
        self._stop_at_start = self.supervisor.state.stop
        self.background.begin_last_write()
        why_given_up = None
        try:
            await self._store_all()
        except _GivenUp as reason:
            why_given_up = str(reason)
        except Exception:  # a new controller would fail in the same way, and the run would not end
            log.exception("the last write has failed")
        self._record_results(why_given_up)
        self._is_done = True
        self.wake()

    # Writing

    async def _store_all(self) -> None:
        """Has the keepers write what storage lacks, and tries again until all of it is written. Raises _GivenUp."""
        self._written_by_ranks = await self._wait_for(self.background.compare_log_with_storage())
        while self.background.is_needed:
            found = await self._wait_for(self._start_writes())
            await self._wait_until(lambda: not self._running_writes)
            failed = [write for write in self._writes if write.place is None]
            if found is None or any(write.is_last_chance for write in failed):
                self._note_failure(failed)
                await self._wait_for(asyncio.sleep(RETRY_INTERVAL))
                continue
            # A write from the background, or of an older snapshot, has to end before the right one can begin.
            was_older_write = bool(failed) or [write.manifest for write in self._writes] != found.unstored
            if not was_older_write:
                return

    async def _start_writes(self) -> Survey | None:
        """Surveys the keepers and starts their writes. Returns None if the survey has failed."""
        found = await self.background.start_writes()
        if found is not None:
            self._found = found
        if self._writes and self._failure is None:
            self.supervisor.note(f"writing {describe(self._writes[0].manifest)}")
        return found

    @property
    def _writes(self) -> list[Write]:
        return self.background.writes_for(self._found) if self._found else []

    @property
    def _running_writes(self) -> list[Write]:
        return [write for write in self._writes if write.is_running]

    def _note_failure(self, failed: list[Write]) -> None:
        """Remembers the error. After the first failure, tells the user that the run holds the state."""
        error = "the file system is unavailable"
        if failed and failed[0].error:
            error = failed[0].error
        if self._failure is not None:
            self._failure = _Failure(self._failure.since, error)
            return
        self._failure = _Failure(time.monotonic(), error)
        if self._may_hold():
            state = describe(failed[0].manifest) if failed else "the training state"
            text = (
                f"{state} cannot be written: {error}. Make room there: the run holds it in memory and "
                f"tries again for {self.policy.outage_timeout:g} s (--outage-timeout). Cancel the run to give it up"
            )
            self.supervisor.record(Kind.NOTE, **notes.state_held(text))

    def _record_results(self, why_given_up: str | None) -> None:
        """Records which states are lost, and which snapshots are stored.

        A replicated state needs no event for its success: the ranks have reported it when they handed it over.
        """
        self.background.check()
        states = self.background.states
        found_stored = self._found.stored if self._found else []
        stored = {manifest.name: manifest for manifest in (*self._written_by_ranks, *found_stored)}
        for manifest in stored.values():
            if manifest.is_sharded:
                states.record_result(manifest, complete=True, seconds=0.0)
        for write in self._writes:
            if write.place is None:
                error = self._failure.error if self._failure else why_given_up
                states.record_result(write.manifest, complete=False, lost=True, error=error or "")
            elif write.manifest.is_sharded:
                states.record_result(write.manifest, complete=True, seconds=write.seconds)
        states.give_up_held(why_given_up or "neither the keepers nor storage have all of it")

    # Waiting, and giving up

    async def _wait_for(self, work: Awaitable[T]) -> T:
        """Returns the result of `work`, or cancels it and raises _GivenUp."""
        task = asyncio.ensure_future(work)
        try:
            await self._wait_until(task.done)
            return task.result()
        finally:
            task.cancel()

    async def _wait_until(self, is_over: Callable[[], bool]) -> None:
        """Raises _GivenUp if the run cannot wait that long. All waits go through here: storage may hang in any."""
        while not is_over():
            if why := self._why_give_up(time.monotonic()):
                raise _GivenUp(why)
            await asyncio.sleep(POLL_INTERVAL)

    def _why_give_up(self, now: float) -> str | None:
        """Returns why the run must end without its state in storage, or None if it can wait on."""
        if self._has_outlasted_hurry(now):
            return "the run was cancelled"
        if self.deadline.endangers_requeue():
            return "the job would have missed its requeue"
        running = self._running_writes
        if self._failure is not None and not running:
            has_held_enough = now - self._failure.since > self.policy.outage_timeout
            if has_held_enough or not self._may_hold():
                return self._failure.error
            return None
        if running:
            active_at = max(write.active_at for write in running)
        else:
            active_at = max([self._started_at, *(write.active_at for write in self._writes)])
        if now - active_at > write_patience(self.policy):
            return f"the write made no progress for {now - active_at:.0f} s"
        return None

    def _has_outlasted_hurry(self, now: float) -> bool:
        """Times the shorter wait of a run that has been cancelled or signaled. Neither is ever taken back."""
        stopper = self.deadline.stopper
        if not (stopper.effects.cancelled or stopper.hurried):
            return False
        if self._hurried_since is None:
            self._hurried_since = now
        timeout = CANCELLED_TIMEOUT if stopper.effects.cancelled else HURRIED_TIMEOUT
        return now - self._hurried_since > timeout

    def _may_hold(self) -> bool:
        """Returns whether the run may stay alive for a state that cannot be written yet."""
        if not self.policy.outage_timeout or self.deadline.stopper.hurried:
            return False
        return not self._is_cancelled_by_signal()

    def _is_cancelled_by_signal(self) -> bool:
        """Returns whether SIGTERM has stopped the run, or another signal has arrived during the last write."""
        state = self.supervisor.state
        # `slurm-ft stop` asks for the state to be saved, so it never gives the state up.
        if state.stop_code <= 128 or state.stop_reason is Reason.USER_STOP:
            return False
        return state.stop_code == 128 + signal.SIGTERM or state.stop != self._stop_at_start

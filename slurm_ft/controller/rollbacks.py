"""Carries out the rollbacks that the user requests, and those of `--max-rollbacks` (core/rollbacks.py).

Each part can be repeated until ROLLED_BACK is in the event log. The request stays until then, and so does the rise of
the loss. So whichever controller follows, in this job or the next, begins the same rollback before any rank starts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial

from slurm_ft.controller.checkpoints.catalog import CheckpointIndex
from slurm_ft.controller.detect.losses import LossMonitor
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.requests import POLL_INTERVAL
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core import notes, rollbacks
from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import WRONG_TRAINING, Reason
from slurm_ft.core.rollback_state import LossRise, Rollback
from slurm_ft.core.state import ASSUME_PROGRESS_AFTER, RunState, State
from slurm_ft.errors import EXIT_PERMANENT, RunFolderError, UsageError
from slurm_ft.run_folder import rollback_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.rollback_files import Request
from slurm_ft.util import secrets
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import is_transient

log = logging.getLogger("slurm_ft.controller")


@dataclass
class Rollbacks:
    """`reached` returns the run's training step. `is_logged` waits briefly until a successor would find all events."""

    paths: RunPaths
    max_rollbacks: int
    supervisor: Supervisor
    catalog: CheckpointIndex
    losses: LossMonitor
    stopper: Stopper
    files: IOThread
    clock: Callable[[], float]
    reached: Callable[[], int]
    is_logged: Callable[[], bool]

    def __post_init__(self) -> None:
        self._waiting: Rollback | None = None  # for the next start
        self._answered: set[str] = set()
        self._has_warned = False

    @property
    def _state(self) -> RunState:
        return self.supervisor.state

    def hold_reason(self) -> str | None:
        """Returns why no rank may start now, if so."""
        if self._state.rollback is not None or not self.catalog.lists_all_rollbacks:
            return "the rollback has yet to be recorded in the run folder"
        return None

    def target(self) -> Checkpoint | None:
        """Returns the checkpoint that a requested rollback needs."""
        rollback = self._state.rollback or self._waiting
        if rollback is None:
            return None
        return rollbacks.newest_until(rollback.step, self.catalog.index.of_training())

    async def start(self) -> None:
        """Begins a rollback that is due. It precedes the first decision."""
        await self.catalog.catch_up_rollbacks()
        while not await self._advance():
            await asyncio.sleep(POLL_INTERVAL)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            await self._advance()
            self._warn_if_blind()

    async def _advance(self) -> bool:
        """Returns False if the file system has failed for the moment."""
        try:
            if self._state.rollback is not None:
                await self._finish(self._state.rollback)
            elif request := await self._read_request():
                await self._answer(request)
            elif self._state.loss_rise is not None and (self.max_rollbacks >= 0 or self.losses.is_stuck):
                await self._respond_to(self._state.loss_rise)
        except (OSError, RunFolderError) as error:
            log.warning("a rollback waits for the file system: %s", error)
            return not is_transient(error)
        return True

    async def _read_request(self) -> Request | None:
        try:
            return await self.files.do(partial(rollback_files.read_request, self.paths))
        except (RunFolderError, KeyError, TypeError) as error:
            if is_transient(error):
                raise
            self.supervisor.note(f"the request {self.paths.rollback.name} is invalid: {error}")
            await self.files.do(partial(self.paths.rollback.unlink, missing_ok=True))
            return None

    async def _is_logged(self) -> bool:
        return await asyncio.to_thread(self.is_logged)

    async def _stored(self) -> list[Checkpoint]:
        return await self.files.do(partial(rollback_files.stored, self.catalog.index.of_training()))

    # Beginning

    async def _answer(self, request: Request) -> None:
        self._waiting = None
        is_done = any(done.id == request.id for done in self.catalog.index.rollbacks)
        if is_done or request.id in self._answered:
            if await self._is_logged():
                await self.files.do(partial(rollback_files.delete_request, self.paths, request.id))
        elif request.rollback is None:
            self.losses.accept()
            self._answered.add(request.id)
        elif rollbacks.is_too_late(self._state):
            self._waiting = request.rollback
        else:
            self._begin_requested(request.rollback, await self._stored())

    def _begin_requested(self, rollback: Rollback, stored: list[Checkpoint]) -> None:
        try:
            self._begin(rollback, stored)
        except UsageError as error:
            self._answered.add(rollback.id)
            self.supervisor.record(Kind.ROLLBACK_REFUSED, id=rollback.id, why=error.message, hint=error.hint)
            if not self._state.running:  # nobody may be watching, and the job would train the abandoned model
                self._fail(f"the requested rollback is impossible: {error.message} ({error.hint})")

    async def _respond_to(self, rise: LossRise) -> None:
        if self._state.running and not await self._is_logged():  # on a full disk, the killed ranks could not return
            return
        stored = await self._stored()
        state = self._state
        index = self.catalog.index
        if state.loss_rise != rise or state.stop:
            return
        if self.max_rollbacks < 0:
            self._fail(f"{rise.description}; go back with `slurm-ft rollback --skip N`, or pass --max-rollbacks")
        elif sum(each.is_automatic for each in index.rollbacks) >= self.max_rollbacks:
            self._fail(f"{rise.description}, and --max-rollbacks={self.max_rollbacks} is used up; {rollbacks.MANUAL}")
        elif rollbacks.is_too_late(state):
            self._fail(f"{rise.description}, and the training has ended; submit the run again to roll it back")
        else:
            try:
                self._begin(rollbacks.automatic(secrets.token_hex(6), state, index, stored), stored)
            except UsageError as error:
                self._fail(f"{rise.description}, and it cannot be rolled back: {error.message} ({error.hint})")

    def _begin(self, rollback: Rollback, stored: list[Checkpoint]) -> None:
        rollbacks.check(rollback, self._state, stored)
        if rollbacks.is_too_late(self._state):
            return
        void_from = rollbacks.void_from(rollback.step, self._state, self.catalog.index)
        reached = max(self.reached(), *(checkpoint.step for checkpoint in stored), 0)
        self.supervisor.record(Kind.ROLLBACK_STARTED, **asdict(replace(rollback, reached=reached, void_from=void_from)))

    def _fail(self, why: str) -> None:
        if self._state.stop_reason not in WRONG_TRAINING:
            self.stopper.stop(why, EXIT_PERMANENT, Reason.BAD_TRAINING)

    # Finishing

    async def _finish(self, rollback: Rollback) -> None:
        state = self._state
        if not rollbacks.have_ranks_ended(state) or state.first_done is not None or not await self._is_logged():
            return
        try:
            rollbacks.check(rollback, state, await self._stored())  # retention may have been deleting its checkpoint
        except UsageError as error:
            self._fail(f"the rollback is impossible: {error.message} ({error.hint})")
            return
        index = self.catalog.index
        name = str(len(index.rollbacks) + 1)
        abandon = partial(rollback_files.abandon, index.of_training(), rollback.step, name, self.paths.root)
        try:
            folders = await self.files.do(abandon)
        except OSError as error:
            if is_transient(error):
                raise
            self._fail(f"the rollback cannot move a checkpoint aside: {error}; move it, and submit the run again")
            return
        if self._state.ended is None:
            done = replace(rollback, reached=max(rollback.reached, self.reached()))
            self.supervisor.record(Kind.ROLLED_BACK, **asdict(done), folders=list(map(str, folders)))

    def _warn_if_blind(self) -> None:
        """Says once that `--max-rollbacks` cannot work for this program."""
        if self.max_rollbacks < 0 or self._has_warned:
            return
        training = (replica for replica in self._state.replicas if replica.state is State.TRAINING)
        if not any(self.clock() - replica.since > ASSUME_PROGRESS_AFTER for replica in training):
            return
        self._has_warned = True
        if not self.losses.has_losses:
            self._warn("--max-rollbacks is idle until the program calls slurm_ft.train.report with a loss")
        elif self.max_rollbacks and not self._state.can_roll_back:
            self._warn("--max-rollbacks needs `titan` or optimizer.steps, so a rise of the loss will end this run")

    def _warn(self, text: str) -> None:
        self.supervisor.record(Kind.NOTE, **notes.rank_warning("max_rollbacks", text))

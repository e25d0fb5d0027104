"""Has the keepers write a training state to storage in the background, while the ranks restart from their memory.

last_write.py does the same before the run ends, and waits for it.

Once training has resumed and storage has the state, the keepers free the memory of a just-in-time checkpoint. A stored
state counts as saved progress for a requeue, but `saved.json` and `last_save()` do not list it.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time
from collections.abc import Callable
from typing import Unpack

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.checkpoints.held_states import RunSituation, Survey, Write, reach_keepers, survey
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core import notes
from slurm_ft.core.event_data import JitEnded, JitOutcome
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.jit import JitIndex
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, State
from slurm_ft.keeper.write_behind import copy_lone_pieces
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.units import format_bytes

TRIGGERS = frozenset({Kind.JIT_ENDED, Kind.AGENT_CLEARED, Kind.STEP_EXITED, Kind.RANKS_STARTED, Kind.STOP_REQUESTED})
"""Events after which the keepers may hold a state that no rank has any more, or will soon."""
HAS_RANKS = RANKS_RUN | {State.BROKEN, State.CLEARING, State.ENDING}
SURVEY_PAUSE = 0.2
"""Seconds between two surveys, because each node of a replica causes a trigger."""
RETRY_INTERVAL = 60.0
"""Seconds after which a failed write is tried again. The job may end without notice."""


def describe(manifest: Manifest) -> str:
    return f"the state of step {manifest.step} ({format_bytes(manifest.size)})"


def _store_step(event: Event, steps_by_replica: dict[int, int]) -> None:
    steps_by_replica[event.replica or 0] = get_int(event.data, "step") or 0


def _is_reported_by(manifest: Manifest, event: Event) -> bool:
    reported = event.replica, event.data.get("attempt"), event.data["step"]
    return (manifest.replica, manifest.attempt, manifest.step) == reported


class WriteBehind:
    """Asks the keepers what they hold whenever that may have changed, and starts and tracks their writes."""

    def __init__(
        self,
        paths: RunPaths,
        policy: Policy,
        supervisor: Supervisor,
        peers: Peers,
        keepers: Keepers,
        list_stored: Callable[[], list[Manifest]],
    ) -> None:
        self._supervisor = supervisor
        self._peers = peers
        self._keepers = keepers
        self.remote = reach_keepers(paths, policy)
        self._wanted = asyncio.Event()
        self._awaited: set[int] = set()  # replicas whose state is in storage, and also in memory until they resume
        self._is_hurried = False
        self._warned: set[str] = set()  # names of states
        self._retry_at = math.inf
        self._max_silence = policy.orphan_timeout / 3  # on a full disk, only requests keep the keepers from exiting
        self._requested_at = time.monotonic()
        self.index = JitIndex()
        """What the event log says of the checkpoints."""
        self.list_stored = list_stored
        """Returns the checkpoints that are complete in storage. It blocks."""
        self.writes: dict[str, Write] = {}
        """The latest write of each training."""
        self.saved_at_stop: dict[int, int] = {}
        """The step that each replica's ranks have written to storage for the stop."""
        self.paused_at_stop: dict[int, int] = {}
        """The step of the snapshot that each replica has taken for the stop."""
        self.is_last_chance = False
        """Whether the run is ending. Nothing starts in the background from then on."""

    @functools.cached_property
    def thread(self) -> IOThread:
        return IOThread("keepers")

    @property
    def is_needed(self) -> bool:
        """Whether the keepers' states matter. A torchft replica restores from its peers or an ordinary checkpoint."""
        return self._keepers.are_running and not self._supervisor.state.uses_torchft

    def request(self) -> None:
        """Schedules a survey, which asks the keepers what they hold."""
        self._requested_at = time.monotonic()
        self._wanted.set()

    def hurry(self) -> None:
        """Stores the last snapshots of running ranks too, because the job may end before these have saved."""
        if not self._is_hurried:
            self._is_hurried = True
            self.request()

    def _lacks_last_steps(self, manifest: Manifest) -> bool:
        """Returns whether the run is stopping, and the state is a snapshot from before the stop."""
        if not self._supervisor.state.stop or not manifest.is_sharded:
            return False
        saved_step = self.saved_at_stop.get(manifest.replica, math.inf)
        paused_step = self.paused_at_stop.get(manifest.replica, math.inf)
        return manifest.step < min(saved_step, paused_step)

    def record_result(self, manifest: Manifest, **result: Unpack[JitOutcome]) -> None:
        """Records that storage has a state, or that it is lost."""
        number = self._supervisor.state.replicas[manifest.replica].jit.round
        if result["complete"] and self._lacks_last_steps(manifest):
            result["last_snapshot"] = True
        data = JitEnded(attempt=manifest.attempt, round=number, step=manifest.step, bytes=manifest.size, **result)
        self._supervisor.record(Kind.JIT_ENDED, manifest.replica, **data)

    def _record_stored(self, manifest: Manifest) -> None:
        """Records JIT_STORED for a state that has reached storage.

        Unlike JIT_ENDED, this event says nothing of the ranks, which may be writing their next checkpoint.
        """
        data = JitEnded(complete=True, attempt=manifest.attempt, step=manifest.step, bytes=manifest.size)
        if self._lacks_last_steps(manifest):
            data["last_snapshot"] = True
        self._supervisor.record(Kind.JIT_STORED, manifest.replica, **data)

    async def _confirm_held(self) -> None:
        """Records as stored the checkpoints that the log shows only in memory, but that storage has.

        Ranks may have written to storage themselves, and a write may have ended before they have reported.
        """
        if not self.index.held:
            return
        for manifest in await self.thread.do(self.list_stored):
            held = self.index.held.get(manifest.replica)
            if held is not None and _is_reported_by(manifest, held):
                self._record_stored(manifest)

    def observe(self, event: Event) -> None:
        self.index.observe(event)
        if event.kind in TRIGGERS:
            self.request()
        elif event.kind is Kind.CHECKPOINT_ENDED:
            if event.data.get("complete") and self._supervisor.state.stop:
                _store_step(event, self.saved_at_stop)
        elif event.kind is Kind.SAVE_PAUSED and not event.data.get("error"):
            _store_step(event, self.paused_at_stop)

    async def run(self) -> None:
        self.request()  # an earlier controller may have left a write unfinished
        while True:
            await self._wanted.wait()
            if self.is_last_chance:
                return
            self._wanted.clear()
            if self.is_needed:
                await self.start_writes()
                await asyncio.sleep(SURVEY_PAUSE)

    def check(self) -> None:
        """Reports the writes that have ended, and notices when memory can be released."""
        may_release = self._awaited and not self._awaited.isdisjoint(self.training_replicas())
        if may_release or time.monotonic() - self._requested_at > self._max_silence:
            self.request()
        for write in self.writes.values():
            if not (write.is_running or write.is_reported):
                write.is_reported = True
                self._report(write)
        if time.monotonic() >= self._retry_at:
            self._retry_at = math.inf
            self.forget_failed_writes()
            self.request()

    def forget_failed_writes(self) -> None:
        """Discards the failed writes, so that the next survey tries them again. Keeps them once the run is ending."""
        self.writes = {key: write for key, write in self.writes.items() if self.is_last_chance or not write.error}

    def _report(self, write: Write) -> None:
        if write.place is not None:
            self._report_success(write)
        elif write.error and not self.is_last_chance:
            self._retry_at = time.monotonic() + RETRY_INTERVAL
            self._warn_once(write)

    def _report_success(self, write: Write) -> None:
        written = f"the keepers have written {describe(write.manifest)} to {write.place}"
        is_precaution = self._is_hurried and not write.is_last_chance
        if is_precaution and self._lacks_last_steps(write.manifest):
            # The job may be killed before the last write can say so.
            self._supervisor.note(f"{written}; unless the ranks still save, any later steps will be repeated")
        else:
            self._supervisor.record(Kind.NOTE, **notes.routine(written))
        self._record_stored(write.manifest)
        self.request()

    def _warn_once(self, write: Write) -> None:
        if write.manifest.name not in self._warned:
            self._warned.add(write.manifest.name)
            state = describe(write.manifest)
            self._supervisor.note(f"warning: {state} is only in memory, because it cannot be written: {write.error}")

    def training_replicas(self) -> set[int]:
        """Returns the replicas whose ranks could hand over a newer state."""
        replicas = self._supervisor.state.replicas
        return {each.id for each in replicas if each.state in RANKS_RUN and "armed" in self._peers.jit_states(each)}

    def _situation(self) -> RunSituation:
        state = self._supervisor.state
        # The final state of a replica that has succeeded is needed only if the run fails after all.
        in_use = HAS_RANKS if self.is_last_chance else HAS_RANKS | {State.FINISHED, State.DONE}
        running = {each.id: each.attempt for each in state.replicas if each.state in in_use}
        return RunSituation(
            hosts=self._keepers.usable_hosts(state),
            running={} if self._is_hurried else running,
            training=self.training_replicas(),
            saved_at_stop=dict(self.saved_at_stop),
        )

    async def start_writes(self) -> Survey | None:
        """Starts to write what only the keepers have. Returns None if storage cannot even be listed."""
        await self._confirm_held()
        situation = self._situation()
        try:
            found = await self.thread.do(functools.partial(survey, self.remote, situation))
        except OSError:
            return None
        self._awaited = {manifest.replica for manifest in found.stored if not manifest.is_sharded}
        for manifest in found.unstored:
            self._start_or_replace_write(manifest, found, situation)
        return found

    def _must_not_replace(self, write: Write) -> bool:
        """Returns whether a write must stay, although the keepers have another state of its training.

        When time is short, an older snapshot that gets stored is worth more than a newer one that might not.
        """
        if not self._is_hurried or not write.manifest.is_sharded:
            return False
        replica = self._supervisor.state.replicas[write.manifest.replica]
        has_successors = replica.state in HAS_RANKS and replica.attempt == write.manifest.attempt
        return write.is_running or has_successors

    def _start_or_replace_write(self, manifest: Manifest, found: Survey, situation: RunSituation) -> None:
        """Starts to write a state, and cancels the training's write of another state unless that must stay.

        A write of the same state is repeated only when the run is ending.
        """
        previous = self.writes.get(manifest.training)
        if previous is not None:
            if previous.manifest.name == manifest.name:
                if previous.is_running or not self.is_last_chance:
                    return
            elif self._must_not_replace(previous):
                return
            else:
                previous.cancel()
        needs_copy = not manifest.is_sharded and self._keepers.copies > 1  # a snapshot has its own
        if needs_copy and not self.is_last_chance:
            copy_lone_pieces(self.remote, found.holdings, manifest, situation.hosts)
        self.writes[manifest.training] = Write(self.remote, found.holdings, manifest, self.is_last_chance)

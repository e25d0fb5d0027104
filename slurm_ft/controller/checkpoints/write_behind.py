"""Has the keepers write a training state to storage in the background, while the ranks restart from their memory.

last_write.py does the same before the run ends, and waits for it.

Once training has resumed and storage has the state, the keepers free the memory of a just-in-time checkpoint. A stored
state counts as saved progress for a requeue, but `saved.json` and `last_save()` do not list it.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import math
import os
import time
from collections.abc import Callable
from dataclasses import dataclass

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.checkpoints.held_states import RunSituation, Survey, Write, reach_keepers, survey
from slurm_ft.controller.checkpoints.stored_states import StoredStates
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, RunState, State
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.write_behind import copy_lone_pieces
from slurm_ft.run_folder.jit_files import MANIFEST, Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.units import format_bytes

HAS_RANKS = RANKS_RUN | {State.BROKEN, State.CLEARING, State.ENDING}

TRIGGERS = frozenset({Kind.JIT_ENDED, Kind.AGENT_CLEARED, Kind.STEP_EXITED, Kind.RANKS_STARTED, Kind.STOP_REQUESTED})
"""Events after which the keepers may hold a state that no rank has any more, or will soon."""
SURVEY_PAUSE = 0.2
"""Seconds between two surveys, because each node of a replica causes a trigger."""
RETRY_INTERVAL = 60.0
"""Seconds after which a failed write is tried again. The job may end without notice."""


def describe(manifest: Manifest) -> str:
    return f"the state of step {manifest.step} ({format_bytes(manifest.size)})"


@dataclass(frozen=True)
class _Urgency:
    """Decides which states are written, by how near the end of the job is. The two flags are independent.

    Attributes:
        is_hurried: The job may end before the ranks have saved. The snapshots of running ranks are stored too, and a
            newer snapshot does not displace a write.
        is_last_chance: The run is ending, and last_write.py takes over from the background. Each survey repeats the
            writes that have ended, failures are left for that module to report, and no time is spent on copies.
    """

    is_hurried: bool = False
    is_last_chance: bool = False

    def exempt_attempts(self, state: RunState) -> dict[int, int]:
        """Returns the attempt of each replica whose snapshots are not to be stored yet."""
        if self.is_hurried:
            return {}
        # The final state of a replica that has succeeded is needed only if the run fails after all.
        in_use = HAS_RANKS if self.is_last_chance else HAS_RANKS | {State.FINISHED, State.DONE}
        return {each.id: each.attempt for each in state.replicas if each.state in in_use}

    def keeps(self, write: Write, manifest: Manifest, state: RunState) -> bool:
        """Returns whether a training's latest write stays, although storage lacks that training's `manifest`."""
        if write.manifest.name == manifest.name:
            return write.is_running or not self.is_last_chance
        if not self.is_hurried or not write.manifest.is_sharded:
            return False
        # When time is short, an older snapshot that gets stored is worth more than a newer one that might not.
        replica = state.replicas[write.manifest.replica]
        has_successors = replica.state in HAS_RANKS and replica.attempt == write.manifest.attempt
        return write.is_running or has_successors


class _KeeperWrites:
    """Owns the writes, of which each training has one at a time, and tells the user how they have ended.

    Attributes:
        latest: The latest write of each training.
    """

    def __init__(self, supervisor: Supervisor, keepers: Keepers, remote: RemoteKeepers, states: StoredStates) -> None:
        self._supervisor = supervisor
        self._keepers = keepers
        self._remote = remote
        self._states = states
        self._warned: set[str] = set()  # names of states
        self.latest: dict[str, Write] = {}

    def start(self, manifest: Manifest, found: Survey, hosts: list[str], urgency: _Urgency) -> None:
        """Starts to write a state in place of its training's latest write, unless that must stay."""
        previous = self.latest.get(manifest.training)
        if previous is not None:
            if urgency.keeps(previous, manifest, self._supervisor.state):
                return
            if previous.manifest.name != manifest.name:
                previous.cancel()
        needs_copy = not manifest.is_sharded and self._keepers.copies > 1  # a snapshot has its own
        if needs_copy and not urgency.is_last_chance:
            copy_lone_pieces(self._remote, found.holdings, manifest, hosts)
        self.latest[manifest.training] = Write(self._remote, found.holdings, manifest, urgency.is_last_chance)

    def forget_failed(self) -> None:
        self.latest = {training: write for training, write in self.latest.items() if not write.error}

    def take_ended(self) -> list[Write]:
        """Returns the writes that have ended, each only once."""
        ended = [write for write in self.latest.values() if not write.is_running and not write.is_reported]
        for write in ended:
            write.is_reported = True
        return ended

    def report_success(self, write: Write, urgency: _Urgency) -> None:
        written = f"the keepers have written {describe(write.manifest)} to {write.place}"
        is_precaution = urgency.is_hurried and not write.is_last_chance
        if is_precaution and self._states.lacks_last_steps(write.manifest):
            # The job may be killed before the last write can say so.
            self._supervisor.note(f"{written}; unless the ranks still save, any later steps will be repeated")
        else:
            self._supervisor.record(Kind.NOTE, **notes.routine(written))
        self._states.record_stored(write.manifest)

    def report_failure(self, write: Write) -> None:
        """Warns once for each state."""
        if write.manifest.name not in self._warned:
            self._warned.add(write.manifest.name)
            state = describe(write.manifest)
            self._supervisor.note(f"warning: {state} is only in memory, because it cannot be written: {write.error}")


class WriteBehind:
    """Asks the keepers what they hold whenever that may have changed, and has them write what storage lacks.

    `list_stored` returns the checkpoints that are complete in storage. It blocks.
    """

    def __init__(
        self,
        paths: RunPaths,
        policy: Policy,
        supervisor: Supervisor,
        agents: AgentRegistry,
        keepers: Keepers,
        list_stored: Callable[[], list[Manifest]],
    ) -> None:
        self._supervisor = supervisor
        self._agents = agents
        self._keepers = keepers
        self.remote = reach_keepers(paths, policy)
        self._list_stored = list_stored
        self.states = StoredStates(supervisor)
        self.writes = _KeeperWrites(supervisor, keepers, self.remote, self.states)
        self._urgency = _Urgency()
        # What makes the next survey due:
        self._wanted = asyncio.Event()
        self._awaited: set[int] = set()  # replicas whose state is in storage, and also in memory until they resume
        self._retry_at = math.inf
        self._max_silence = policy.orphan_timeout / 3  # on a full disk, only requests keep the keepers from exiting
        self._requested_at = time.monotonic()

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
        if not self._urgency.is_hurried:
            self._urgency = dataclasses.replace(self._urgency, is_hurried=True)
            self.request()

    def begin_last_write(self) -> None:
        """Ends the surveys in the background, because the run is ending. The caller repeats `start_writes` itself."""
        self._urgency = dataclasses.replace(self._urgency, is_last_chance=True)

    def observe(self, event: Event) -> None:
        self.states.observe(event)
        if event.kind in TRIGGERS:
            self.request()

    async def run(self) -> None:
        self.request()  # an earlier controller may have left a write unfinished
        while True:
            await self._wanted.wait()
            if self._urgency.is_last_chance:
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
        for write in self.writes.take_ended():
            self._on_write_ended(write)
        if time.monotonic() >= self._retry_at:
            self._retry_at = math.inf
            self.forget_failed_writes()
            self.request()

    def forget_failed_writes(self) -> None:
        """Discards the failed writes, so that the next survey tries them again. Keeps them once the run is ending."""
        if not self._urgency.is_last_chance:
            self.writes.forget_failed()

    def _on_write_ended(self, write: Write) -> None:
        if write.place is not None:
            self.writes.report_success(write, self._urgency)
            self.request()
        elif write.error and not self._urgency.is_last_chance:
            self._retry_at = time.monotonic() + RETRY_INTERVAL
            self.writes.report_failure(write)

    def training_replicas(self) -> set[int]:
        """Returns the replicas whose ranks could hand over a newer state."""
        replicas = self._supervisor.state.replicas
        return {each.id for each in replicas if each.state in RANKS_RUN and "armed" in self._agents.jit_states(each)}

    def _situation(self) -> RunSituation:
        state = self._supervisor.state
        return RunSituation(
            hosts=self._keepers.usable_hosts(state),
            running=self._urgency.exempt_attempts(state),
            training=self.training_replicas(),
            saved_at_stop=dict(self.states.saved_at_stop),
        )

    async def start_writes(self) -> Survey | None:
        """Starts to write what only the keepers have. Returns None if storage cannot even be listed."""
        if self.states.has_held:
            self.states.confirm_held(await self.thread.do(self._list_stored))
        situation = self._situation()
        try:
            found = await self.thread.do(functools.partial(survey, self.remote, situation))
        except OSError:
            return None
        self._awaited = {manifest.replica for manifest in found.stored if not manifest.is_sharded}
        for manifest in found.unstored:
            self.writes.start(manifest, found, situation.hosts, self._urgency)
        return found

    def writes_for(self, found: Survey) -> list[Write]:
        """Returns the latest write of each training whose state storage lacked in a survey of `start_writes`."""
        return [self.writes.latest[manifest.training] for manifest in found.unstored]

    async def compare_log_with_storage(self) -> list[Manifest]:
        """Returns the snapshots for a stop that the ranks have stored themselves. Retracts what storage lacks."""
        if self.states.claims():
            writes = list(self.writes.latest.values())
            self.states.retract_missing(await self.thread.do(functools.partial(self._list_with_written, writes)))
        if not self.states.paused_at_stop:
            return []
        replicas = self._supervisor.state.replicas
        return self.states.adopt_written_by_ranks(await self.thread.do(self._list_stored), replicas)

    def _list_with_written(self, writes: list[Write]) -> list[Manifest]:
        """Returns the checkpoints in storage, including those of `writes`. Blocks.

        This node may not see the pieces that keepers have just written, but it sees its own manifest.
        """
        written = [each for each in writes if each.place and os.path.exists(each.place / each.manifest.name / MANIFEST)]
        return [*self._list_stored(), *(write.manifest for write in written)]

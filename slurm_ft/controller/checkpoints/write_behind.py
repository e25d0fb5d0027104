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

from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.checkpoints.held_states import RunSituation, Survey, Write, reach_keepers, survey
from slurm_ft.controller.checkpoints.keeper_writes import KeeperWrites, Urgency
from slurm_ft.controller.checkpoints.stored_states import StoredStates
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN
from slurm_ft.run_folder.jit_files import MANIFEST, Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.io_thread import IOThread

TRIGGERS = frozenset({Kind.JIT_ENDED, Kind.AGENT_CLEARED, Kind.STEP_EXITED, Kind.RANKS_STARTED, Kind.STOP_REQUESTED})
"""Events after which the keepers may hold a state that no rank has any more, or will soon."""
SURVEY_PAUSE = 0.2
"""Seconds between two surveys, because each node of a replica causes a trigger."""
RETRY_INTERVAL = 60.0
"""Seconds after which a failed write is tried again. The job may end without notice."""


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
        self.writes = KeeperWrites(supervisor, keepers, self.remote, self.states)
        self._urgency = Urgency()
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

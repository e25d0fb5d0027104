"""Has the keepers write a training state to storage in the background, while the ranks restart from their memory.

last_write.py does the same before the run ends, and waits for it.
"""

from __future__ import annotations

import asyncio
import functools
import math
import time

from slurm_ft.controller.agents import Peers
from slurm_ft.controller.checkpoints.held_states import Situation, Survey, Write, survey
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.core.events import Event, Kind, get_int
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, State
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.keeper.write_behind import copy_lone_pieces
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.units import format_bytes

TRIGGERS = frozenset({Kind.JIT_ENDED, Kind.AGENT_CLEARED, Kind.STEP_EXITED, Kind.RANKS_STARTED})
"""Events after which the keepers may hold a state that no rank has any more."""
HAS_RANKS = RANKS_RUN | {State.BROKEN, State.CLEARING, State.ENDING}
SURVEY_PAUSE = 0.2
"""Seconds between two surveys, because each node of a replica causes a trigger."""
RETRY_INTERVAL = 60.0
"""Seconds after which a failed write is tried again. The job may end without notice."""


def describe(manifest: Manifest) -> str:
    return f"the state of step {manifest.step} ({format_bytes(manifest.size)})"


class WriteBehind:
    def __init__(self, paths: RunPaths, policy: Policy, supervisor: Supervisor, peers: Peers, keepers: Keepers) -> None:
        self._supervisor = supervisor
        self._peers = peers
        self._keepers = keepers
        self._remote = RemoteKeepers(paths, stall=policy.jit_timeout)
        self._wanted = asyncio.Event()
        self._awaited: set[int] = set()  # replicas whose state is in storage, and also in memory until they resume
        self._saved_at_stop: dict[int, int] = {}
        self._warned: set[str] = set()  # names of states
        self._retry_at = math.inf
        self._max_silence = policy.orphan_timeout / 3  # on a full disk, only requests keep the keepers from exiting
        self._requested_at = time.monotonic()
        self.writes: dict[str, Write] = {}
        """The latest write of each training."""
        self.is_last_chance = False
        """Whether the run is ending. Nothing starts in the background from then on."""

    @functools.cached_property
    def _thread(self) -> IOThread:
        return IOThread("keepers")

    @property
    def is_needed(self) -> bool:
        """A torchft replica gets its state from its peers, or from an ordinary checkpoint."""
        return self._keepers.are_running and not self._supervisor.state.uses_torchft

    def request(self) -> None:
        """Has the keepers asked for what they hold."""
        self._requested_at = time.monotonic()
        self._wanted.set()

    def observe(self, event: Event) -> None:
        if event.kind in TRIGGERS:
            self.request()
        elif event.kind is Kind.CHECKPOINT_ENDED and event.data.get("complete") and self._supervisor.state.stop:
            self._saved_at_stop[event.replica or 0] = get_int(event.data, "step") or 0

    async def run(self) -> None:
        self.request()  # an earlier controller may have left a write unfinished
        while await self._wanted.wait() and not self.is_last_chance:
            self._wanted.clear()
            if self.is_needed:
                await self.start_writes()
                await asyncio.sleep(SURVEY_PAUSE)

    def check(self) -> None:
        """Reports the writes that have ended, and notices when memory can be released."""
        may_release = self._awaited and not self._awaited.isdisjoint(self._training_replicas())
        if may_release or time.monotonic() - self._requested_at > self._max_silence:
            self.request()
        for write in self.writes.values():
            if not (write.is_running or write.is_reported):
                write.is_reported = True
                self._report(write)
        if time.monotonic() >= self._retry_at:
            self._retry_at = math.inf
            self.writes = {key: write for key, write in self.writes.items() if self.is_last_chance or not write.error}
            self.request()

    def _report(self, write: Write) -> None:
        state = describe(write.manifest)
        if write.place is not None:
            self._supervisor.note(f"the keepers have written {state} to {write.place}")
            self.request()
        elif write.error and not self.is_last_chance:
            self._retry_at = time.monotonic() + RETRY_INTERVAL
            if write.manifest.name not in self._warned:
                self._warned.add(write.manifest.name)
                problem = f"{state} is only in memory, because it cannot be written: {write.error}"
                self._supervisor.note(f"warning: {problem}")

    def _training_replicas(self) -> set[int]:
        """Returns the replicas whose ranks could hand over a newer state."""
        replicas = self._supervisor.state.replicas
        return {each.id for each in replicas if each.state in RANKS_RUN and "armed" in self._peers.jit_states(each)}

    def _situation(self) -> Situation:
        state = self._supervisor.state
        return Situation(
            hosts=self._keepers.usable_hosts(state),
            running={each.id: each.attempt for each in state.replicas if each.state in HAS_RANKS},
            training=self._training_replicas(),
            saved_at_stop=dict(self._saved_at_stop),
        )

    async def start_writes(self) -> Survey | None:
        """Starts to write what only the keepers have. Returns None if storage cannot even be listed."""
        situation = self._situation()
        try:
            found = await self._thread.do(functools.partial(survey, self._remote, situation))
        except OSError:
            return None
        self._awaited = {manifest.replica for manifest in found.stored if not manifest.is_sharded}
        for manifest in found.unstored:
            self._start(manifest, found, situation)
        return found

    def _start(self, manifest: Manifest, found: Survey, situation: Situation) -> None:
        previous = self.writes.get(manifest.training)
        if previous is not None and previous.manifest.name == manifest.name:
            if previous.is_running or not self.is_last_chance:
                return
        elif previous is not None:
            previous.cancel()
        if not self.is_last_chance:
            if manifest.is_redundant:  # too large to write at every failure
                return
            if not manifest.is_sharded and self._keepers.copies > 1:  # a snapshot has its own copy
                copy_lone_pieces(self._remote, found.holdings, manifest, situation.hosts)
        self.writes[manifest.training] = Write(self._remote, found.holdings, manifest, self.is_last_chance)

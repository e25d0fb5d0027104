"""Connects the collection, scheduling and retention of checkpoints."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from slurm_ft.controller.agents import AgentRecord, AgentRegistry
from slurm_ft.controller.checkpoints.catalog import CheckpointIndex
from slurm_ft.controller.checkpoints.collector import Collector
from slurm_ft.controller.checkpoints.schedule import Schedule
from slurm_ft.controller.checkpoints.stalled_writes import HungWrites, StalledWrites
from slurm_ft.controller.checkpoints.unverified import UnverifiedCheckpoints
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, EventWriter
from slurm_ft.core.checkpoints import Checkpoint, Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import Replica
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire import protocol


class CheckpointCoordinator:
    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        supervisor: Supervisor,
        agents: AgentRegistry,
        clock: Clock,
        events: EventWriter,
        waits_for_quorum: Callable[[Replica], bool],
        weights_equal_at: Callable[[], int | None],
    ) -> None:
        self._keep_saves = spec.policy.keep_saves
        self._state = supervisor.get_state
        self._clock = clock
        self._collector = Collector(self._state, supervisor.record)
        flush_events = partial(events.flush, FLUSH_TIMEOUT)
        self.catalog = CheckpointIndex(
            paths, self._state, self._retention_count, supervisor.note, flush_events, self._spared
        )
        self.unverified = UnverifiedCheckpoints(supervisor, self.catalog.index, weights_equal_at)
        self.spare: list[Callable[[], Checkpoint | None]] = [self.unverified.newest_verified]
        """Each returns a checkpoint that retention must spare, if any."""
        self._hung_writes = HungWrites(spec.policy, self.catalog.index, supervisor.record, supervisor.note)
        self.stalled = StalledWrites(spec.policy, self.catalog.index, supervisor, waits_for_quorum)
        self._schedule = Schedule(
            spec,
            self.catalog.index,
            send=agents.send_to_replica,
            note=supervisor.note,
            lacks_saver=self._collector.lacks_saver,
        )

    @property
    def program_defaults(self) -> Mapping[str, Any]:
        """The program's own values for `every` and `keep`; empty until a rank accepts checkpoint requests."""
        return self._collector.defaults

    def observe(self, event: Event) -> None:
        if event.kind is Kind.ROLLED_BACK:
            self.catalog.observe(event)
            self.unverified.forget()
        elif event.kind in Index.KINDS:
            self.catalog.observe(event)
            self._collector.observe(event)
            self._schedule.observe(event)
            self.unverified.observe(event)

    def on_heartbeat(self, agent: AgentRecord, message: protocol.Heartbeat) -> None:
        self._collector.heartbeat(agent.replica, agent.index, message)
        if seconds := message.get("storage_wait"):
            self.stalled.on_wait(agent.replica, message["attempt"], seconds, self._clock())

    def on_report(self, agent: AgentRecord, report: protocol.CheckpointReport, torchft: bool) -> None:
        self._collector.report(agent.replica, agent.index, report, torchft, self._clock())
        self.unverified.withdraw_suspect()

    def request_if_due(self) -> None:
        self.unverified.withdraw_suspect()
        self.catalog.prune_if_released()
        self._hung_writes.check(self._state(), self._clock())
        self.stalled.check(self._clock())
        self._schedule.tick(self._state(), self._collector.defaults, self._clock())

    def _spared(self) -> list[Checkpoint | None]:
        return [find() for find in self.spare]

    def _retention_count(self) -> int:
        return self._keep_saves if self._keep_saves >= 0 else int(self._collector.defaults.get("keep", 0))

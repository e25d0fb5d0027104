"""Detects failures that no agent reports: hangs, missing ranks, exited job steps, stragglers and diverged weights."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Unpack

from slurm_ft.controller.agents import AgentRecord, AgentRegistry, Position
from slurm_ft.controller.detect.activity import Activities
from slurm_ft.controller.detect.alerts import Alerts
from slurm_ft.controller.detect.evaluations import Evaluations
from slurm_ft.controller.detect.hang_reports import HangReports
from slurm_ft.controller.detect.links import LinkMonitor
from slurm_ft.controller.detect.quorum_waits import QuorumWaits
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.save_requests import save_request
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import nonfinite, request_ids
from slurm_ft.core.decide import LAST_SAVE_TIMEOUT
from slurm_ft.core.divergence import DivergenceDetector
from slurm_ft.core.event_data import FailureDetails, RankFailed, StepExited
from slurm_ft.core.events import Kind
from slurm_ft.core.failed_votes import FailedVotes
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica, State
from slurm_ft.core.stragglers import StragglerDetector
from slurm_ft.launch.base import Ended
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire import protocol
from slurm_ft.wire.protocol import Heartbeat


class FailureDetector:
    """Feeds the individual detectors and records their findings. Arguments named `now` are from time.monotonic()."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        supervisor: Supervisor,
        agents: AgentRegistry,
        training: TrainingTracker,
        hangs: HangDetector,
        clock: Clock,
    ) -> None:
        self._paths = paths
        self._policy = spec.policy
        self._supervisor = supervisor
        self._agents = agents
        self._training = training
        self._hangs = hangs
        self._clock = clock
        self._slow_attempts: dict[int, int] = {}  # the last attempt of each replica that was reported as slow

        # The detectors. The public ones also get messages from other parts of the controller.
        get_state = supervisor.get_state
        record = supervisor.record
        interval = agents.heartbeat_interval
        ranks = _DivergedRanks(spec.policy, supervisor, agents)
        self.divergence = DivergenceDetector(paths.rank_log, spec, interval, get_state, record, ranks)
        self.missing_ranks = MissingRanks(spec.policy.agent_timeout + interval - 1.0)
        self.hang_reports = HangReports(paths, supervisor, agents)
        self.votes = FailedVotes()
        self.links = LinkMonitor(spec.policy, supervisor, training, hangs)
        self._activities = Activities()
        self.waits = QuorumWaits(spec.policy, supervisor, training, hangs, self._activities)
        self._evaluations = Evaluations(spec.policy, supervisor, self._activities.by_replica)
        self._stragglers = StragglerDetector(spec.policy.slow_after, get_state, record)
        self._alerts = Alerts(spec.policy.hang_after, partial(record, Kind.NOTE))

    # Inputs

    def on_ranks_started(self, replica: Replica) -> None:
        self._hangs.started(replica.id)
        self._activities.forget(replica.id)
        self._stragglers.started(replica)

    def on_adopted(self, replica: Replica) -> None:
        if replica.state is State.TRAINING and self._training.progress.of(replica.id).reports:
            self._hangs.adopted(replica.id, time.monotonic())

    def on_reconnected(self, agent: AgentRecord) -> None:
        self._supervisor.record(Kind.AGENT_RECONNECTED, agent.replica, step=agent.step, host=agent.host)
        self._hangs.reset_timers(time.monotonic())

    def on_heartbeat(self, agent: AgentRecord, message: protocol.Heartbeat, now: float) -> None:
        """Passes each part of an agent's heartbeat to the detector that needs it."""
        self._hangs.waits(agent.replica, agent.index, message.get("waits", 0))
        self._stragglers.add(agent.replica, agent.index, agent.host, message.get("pace", {}), self._clock())
        replica = self._supervisor.state.replicas[agent.replica]
        progress = self._training.progress
        idle_nodes = progress.of(replica.id).idle_nodes
        idle_nodes.discard(agent.index)
        if message.get("attempt") != replica.attempt:
            return

        if message.get("outside_training"):
            idle_nodes.add(agent.index)
        # A replica that is left behind has stalled in a training step, where a hung rank may spin.
        if message.get("works") and not progress.is_left_behind(replica, self._supervisor.state):
            self._hangs.worked(replica.id, now)
            self._alerts.worked(replica.id, now)
        if replica.state is State.RUNNING:
            self._on_startup(replica, agent.index, message.get("startup"))
        elif replica.state is State.TRAINING:
            self._on_report_seconds(replica, message.get("report_seconds", 0.0))
            if progress.optimizer_stepped(replica.id, agent.index, message.get("optimizer_steps", 0)):
                self._hangs.optimizer_stepped(replica.id, now)
        if self._training.uses_torchft(replica.id):
            self.waits.on_heartbeat(replica, agent.index, message, now)

    def _on_report_seconds(self, replica: Replica, seconds: float) -> None:
        """Passes on an agent's step time. It may be from before the departure that has brought this controller."""
        progress = self._training.progress
        progress.of(replica.id).report_seconds = seconds
        sharers = len(self._supervisor.state.replicas) if progress.has_constant_batch else 0
        self._hangs.restore_step_time(replica.id, seconds, sharers)

    def _on_startup(self, replica: Replica, index: int, startup: protocol.Startup | None) -> None:
        """Records for how long a starting node has been idle, and reports a slow start once per attempt."""
        idle_seconds = startup["idle"] if startup else None
        self._hangs.startups.record(replica.id, index, idle_seconds)
        if not startup or not startup["slow"]:
            return
        if self._slow_attempts.get(replica.id) != replica.attempt:
            self._slow_attempts[replica.id] = replica.attempt
            self._report_slow_start(replica, has_stacks=idle_seconds is not None)

    def _report_slow_start(self, replica: Replica, has_stacks: bool) -> None:
        seconds = self._clock() - replica.since
        subject = f"replica {replica.id}" if len(self._supervisor.state.replicas) > 1 else "the program"
        text = f"{subject} has not started to train after {seconds:.0f} s"
        if has_stacks:
            logs = self._paths.rank_log(replica.id, replica.attempt, 0).parent
            text += f"; the stacks of its ranks are in {logs}"
        self._supervisor.record(Kind.NOTE, replica.id, text=text)

    def on_sync_failed(self, report: protocol.SyncFailed, now: float) -> None:
        self._hangs.pauses.sync_failed(report["quorum_id"], report["error"], report["seconds"], now)

    def on_weights(self, replica: int, report: protocol.Weights, now: float) -> None:
        if report["attempt"] == self._supervisor.state.replicas[replica].attempt:
            self.divergence.add(replica, report, now)

    def on_step_exit(self, replica: int, step: int, ended: Ended) -> None:
        self._agents.drop_step(replica, step)
        self._training.sample(replica, last=True)
        data = StepExited(step=step, code=ended.code, what=ended.what)
        if ended.unanswered:
            data["unanswered"] = ended.unanswered
        if ended.evicted:
            data["evicted"] = ended.evicted
        if ended.node:
            data["node"] = ended.node
        self._supervisor.record(Kind.STEP_EXITED, replica, **data)

    def reset_timers(self, now: float) -> None:
        """Restarts all timeouts after the controller itself was paused and could not receive messages."""
        self._agents.mark_all_seen(now)
        self._hangs.reset_timers(now)
        self._alerts.reset(now)
        self._activities.reset()
        self.missing_ranks.reset_timers()

    # Checks

    def check(self, now: float) -> None:
        """Runs all detectors. Each sees the state after the findings of the previous ones."""
        self._check_links(now)
        self._check_hangs(now)
        self._check_own_errors()
        self._evaluations.check(self._training.progress, now)
        self.waits.check(now)
        self._check_missing_ranks(now)
        self.divergence.check(now)
        self._stragglers.check(self._clock())
        self._check_gradients()
        self._alerts.check(self._supervisor.state, self._training.progress, now)
        self._check_failed_votes()

    def _check_links(self, now: float) -> None:
        self.links.check(now)
        for number, command in self.links.take_blocked(now).items():
            self._agents.send_to_replica(self._supervisor.state.replicas[number], command)

    def _check_hangs(self, now: float) -> None:
        progress = self._training.progress
        for replica_id, seconds, message in self._hangs.find(self._supervisor.state, progress, now, self._clock()):
            replica = self._supervisor.state.replicas[replica_id]
            step = progress.of(replica_id).step
            if replica.unreachable:
                continue
            path = str(self._paths.rank_log(replica_id, replica.attempt, 0))
            details = FailureDetails(hung=True, age=seconds, log=path)
            if step is not None:
                details["train_step"] = step
            rank = 0 if replica.ranks == 1 else None  # until the stacks show more
            self.hang_reports.on_hang(replica, seconds)
            self._record_failure(replica, rank, message, **details)

    def _check_own_errors(self) -> None:
        """Fails the replicas whose own error keeps the sync steps from committing."""
        state = self._supervisor.state
        for number, error in self.votes.to_restart(state, self._policy).items():
            details = FailureDetails(age=self._clock() - error.first, signature=error.kind)
            step = self._training.progress.of(number).step
            if step is not None:
                details["train_step"] = step
            what = f"its own error keeps failing the sync steps: {error.text}"
            self._record_failure(state.replicas[number], error.rank, what, **details)

    def _check_missing_ranks(self, now: float) -> None:
        for replica, rank in self.missing_ranks.find(self._supervisor.state.replicas, self._agents.positions, now):
            host = replica.hosts[rank // replica.ranks_per_host]
            self._record_failure(replica, rank, f"rank {rank} has no process on {host}, and no exit was reported")

    def _check_gradients(self) -> None:
        for kind, replica, data in nonfinite.check(self._supervisor.state, self._clock()):
            self._supervisor.record(kind, replica, **data)

    def _check_failed_votes(self) -> None:
        is_reported = bool(self._training.progress.failed_votes)
        note = self.votes.check(self._supervisor.state, is_reported, self._clock())
        if note:
            self._supervisor.record(Kind.NOTE, **note)

    def _record_failure(
        self, replica: Replica, rank: int | None, message: str, **extra: Unpack[FailureDetails]
    ) -> None:
        self._training.sample(replica.id, last=True)
        if rank is not None:
            host = replica.hosts[rank // replica.ranks_per_host]
        elif len(replica.hosts) == 1:
            host = replica.hosts[0]
        else:
            host = ""  # unknown
        failure = RankFailed(attempt=replica.attempt, rank=rank, host=host, what=message, **extra)
        self._supervisor.record(Kind.RANK_FAILED, replica.id, **failure)


class MissingRanks:
    """Finds the ranks that have no process although no exit was reported, from the count in each heartbeat.

    A rank fails after it has been missing for `timeout` seconds, which must be enough to resend a lost exit report.
    """

    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._since: dict[Position, tuple[int, float]] = {}  # attempt, and time first missed

    def on_heartbeat(self, replica: Replica, index: int, message: Heartbeat, now: float) -> None:
        """Applies a heartbeat from an agent whose reports have all arrived."""
        ranks = message.get("ranks")
        present = (
            ranks is None or ranks >= len(_expected_ranks(replica, index)) or message.get("attempt") != replica.attempt
        )
        self._update(replica, index, present, now)

    def _update(self, replica: Replica, index: int, present: bool, now: float) -> None:
        position = replica.id, index
        if present:
            self._since.pop(position, None)
        elif self._since.get(position, (0, 0.0))[0] != replica.attempt:
            self._since[position] = replica.attempt, now

    def reset_timers(self) -> None:
        self._since.clear()

    def find(
        self, replicas: Sequence[Replica], agents: Collection[Position], now: float
    ) -> Iterator[tuple[Replica, int]]:
        """Yields each running replica that has a missing rank, with that rank. `agents` are the registered agents."""
        for replica in replicas:
            for index in range(len(replica.hosts)) if replica.state in RANKS_RUN else ():
                position = replica.id, index
                if replica.hosts[index] in replica.unreachable or not _expected_ranks(replica, index):
                    continue
                if position not in agents:
                    self._update(replica, index, present=False, now=now)
                attempt, since = self._since.get(position, (0, now))
                if attempt == replica.attempt and now - since > self._timeout:
                    del self._since[position]
                    yield replica, min(_expected_ranks(replica, index))
                    break


def _expected_ranks(replica: Replica, index: int) -> Collection[int]:
    """Returns the node's ranks that have not exited with code 0."""
    first = index * replica.ranks_per_host
    ranks = range(first, first + replica.ranks_per_host)
    return set(ranks) - replica.done_ranks if replica.done_ranks else ranks


@dataclass
class _DivergedRanks:
    """Passes the responses of core/divergence.py on to the ranks. Implements its `Ranks`."""

    policy: Policy
    supervisor: Supervisor
    agents: AgentRegistry

    def resynchronize(self, replica: Replica) -> None:
        self.agents.send_to_replica(replica, {"type": "resync"})

    def save_both(self, first: int, second: int, why: str) -> None:
        request = save_request(self.supervisor.state, why, max(self.policy.save_within, LAST_SAVE_TIMEOUT))
        request["id"] = request_ids.for_diverged(request["id"], first, second)
        self.supervisor.record(Kind.SAVE_REQUESTED, **request)

"""Wires the parts of the controller together and runs them in one asyncio loop.

The controller is the only writer of `events.jsonl`, `state.json` and `saved.json`. It accesses the run folder from
threads, so a stalled file system does not block it. After a crash or a failover, a new controller replays the event
log and adopts the running job steps, and the agents resend what it missed. A controller that has lost the lease
detaches from its job steps, writes nothing more, and exits with EXIT_DEPOSED.

All parts run in the thread of the asyncio loop, so the state cannot change between two `await`s, and nothing needs a
lock. Code that has awaited must read the state again. Parts only record events; `run` alone acts on them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.controller.agents import AgentRegistry, Deliveries
from slurm_ft.controller.checkpoints.coordinator import CheckpointCoordinator
from slurm_ft.controller.checkpoints.final_save import FinalSaves
from slurm_ft.controller.checkpoints.jit import JitTracker
from slurm_ft.controller.checkpoints.last_write import LastWrite
from slurm_ft.controller.checkpoints.memory_release import MemoryRelease
from slurm_ft.controller.checkpoints.save_budget import SaveBudget
from slurm_ft.controller.checkpoints.save_deadline import SaveDeadline
from slurm_ft.controller.checkpoints.write_behind import WriteBehind
from slurm_ft.controller.detect.drains import watch_drains
from slurm_ft.controller.detect.failure_detector import FailureDetector
from slurm_ft.controller.detect.liveness import HostProber, LivenessMonitor
from slurm_ft.controller.detect.losses import LossMonitor
from slurm_ft.controller.detect.network_test import NetworkTests
from slurm_ft.controller.dispatch import Dispatcher
from slurm_ft.controller.effects import ClusterEffects
from slurm_ft.controller.exits import EXIT_CRASHED, EXIT_DEPOSED, EXIT_RELAUNCH
from slurm_ft.controller.injector import Injector
from slurm_ft.controller.job_terms import TermsOffers
from slurm_ft.controller.joined_jobs import JoinedJobs
from slurm_ft.controller.layout_check import LayoutCheck
from slurm_ft.controller.lighthouse.confirmations import Confirmations
from slurm_ft.controller.lighthouse.held_back import HeldBack
from slurm_ft.controller.lighthouse.join_timeout import uses_sync_intervals
from slurm_ft.controller.loop import PAUSE_THRESHOLD, Supervisor
from slurm_ft.controller.moves import MoveCoordinator
from slurm_ft.controller.preemption import PreemptionCheck
from slurm_ft.controller.protection import ProtectionTracker
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, EventWriter, Recorder
from slurm_ft.controller.requests import poll_requests
from slurm_ft.controller.rollbacks import Rollbacks
from slurm_ft.controller.save_requests import SaveRequests
from slurm_ft.controller.services.deputy import Deputy
from slurm_ft.controller.services.job_comment import JobComment
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.controller.services.node_records import NodeRecords
from slurm_ft.controller.services.notify import Notifier
from slurm_ft.controller.services.replenisher import Replenisher
from slurm_ft.controller.services.spares import ReturnWatch, SpareWatch
from slurm_ft.controller.services.staging import Staging
from slurm_ft.controller.services.standbys import Standbys
from slurm_ft.controller.startup import SessionStartup
from slurm_ft.controller.state_writer import StateWriter
from slurm_ft.controller.steps import Steps
from slurm_ft.controller.stopping import Stopper
from slurm_ft.controller.survivors import SurvivorNotifier
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.decide import is_steady
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.save_time import SaveTime
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import heartbeat_interval
from slurm_ft.launch.base import Ended, Launcher
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder import linked_files
from slurm_ft.run_folder.event_log import Clock, EventLog
from slurm_ft.run_folder.jit_dir import stored_checkpoints
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.aio import Tasks
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry
from slurm_ft.wire.channel import MAX_RECONNECT_INTERVAL_MS, AgentServer

TICK = 0.25
CATCH_UP = MAX_RECONNECT_INTERVAL_MS / 1000 + 1.0
"""Seconds for which a controller that was blocked reads the agents' queued messages before it decides again. An agent
that could not connect meanwhile needs time for its next try."""
FINAL_WRITE_TIMEOUT = 5.0


Service = Callable[[], Coroutine[Any, Any, None]]
"""A background task. It starts once the state has been restored, and is cancelled when the controller ends."""

ENDPOINT_CHECK_INTERVAL = 1.0

log = logging.getLogger("slurm_ft.controller")


class Controller:
    """Creates, drives and shuts down the parts. No part refers back to the Controller."""

    def __init__(
        self,
        paths: RunPaths,
        spec: RunSpec,
        launcher: Launcher,
        server: AgentServer,
        session: str,
        holder: LeaseHolder | None = None,
        copy: str = "",
    ) -> None:
        """Creates the parts. `session` is the session's ID, and `copy` the node-local directory for `--stage`."""
        self.paths = paths
        self.server = server
        self.lease = holder or LeaseHolder()
        self._spec = spec
        self._launcher = launcher
        self._clock = Clock()
        self._agent_count = spec.replicas * spec.replica.hosts
        self._is_one_machine = backend_of(spec.cluster).is_one_machine
        self._own_job = None if spec.policy.is_shared else launcher.allocation
        self._steady = False  # cached, to avoid scanning a thousand replicas on every tick
        self._ticked_at = 0.0

        self.tasks = Tasks(_crash)
        self.files = IOThread("files")
        self.recorder = Recorder(EventWriter(EventLog(paths.events)), self.lease)
        self.supervisor = Supervisor(spec.policy, None, self.recorder.write, self._clock, run_dir=str(paths.root))
        self.agents = AgentRegistry(server, heartbeat_interval(self._agent_count))
        self._comment = JobComment(self._own_job)
        launcher.note = self.supervisor.note

        # Each group needs only those before it.
        self._create_monitors()
        self._create_launchers(session, copy)
        self._create_stop_handlers()
        self._create_recovery_helpers()
        self._create_inputs(session)
        self._create_outputs(session)
        self.services = self._list_services()

    def _create_monitors(self) -> None:
        """Creates the parts that turn reports and timeouts into events."""
        spec = self._spec
        policy = spec.policy
        supervisor = self.supervisor
        hangs = HangDetector(
            policy.hang_after,
            policy.min_replicas,
            policy.restarts_unreported,
            policy.startup_timeout,
            policy.outage_timeout,
            policy.save_within,
        )
        self._hangs = hangs
        self._prober = HostProber(self.tasks.spawn)
        self.training = TrainingTracker(supervisor, self.recorder, hangs, self._clock)
        self.failures = FailureDetector(self.paths, spec, supervisor, self.agents, self.training, hangs, self._clock)
        self.liveness = LivenessMonitor(spec, supervisor, self.agents, self._prober, self._launcher.can_probe_hosts)
        self.checkpoints = CheckpointCoordinator(
            self.paths,
            spec,
            supervisor,
            self.agents,
            self._clock,
            self.recorder.writer,
            hangs.all_ranks_wait,
            lambda: self.failures.divergence.equal_at,
        )
        self.layout = LayoutCheck(spec, supervisor)
        self.losses = LossMonitor(supervisor, self.checkpoints.catalog.index)

    def _create_launchers(self, session: str, copy: str) -> None:
        """Creates the parts that launch processes and carry out the decisions."""
        paths = self.paths
        spec = self._spec
        launcher = self._launcher
        supervisor = self.supervisor
        spawn = self.tasks.spawn
        self.keepers = Keepers(paths, spec, launcher, supervisor.record)
        list_stored = partial(stored_checkpoints, paths, spec)
        self.write_behind = WriteBehind(paths, spec.policy, supervisor, self.agents, self.keepers, list_stored)
        self.jit = JitTracker(supervisor, self.agents, self.training, uses_keepers=lambda: self.write_behind.is_needed)
        self.standbys = Standbys(paths, spec, launcher, self.agents.send, spawn)
        terms = TermsOffers(spec, supervisor, self.agents, lambda: self.training.progress, spawn)
        self.jobs = JoinedJobs(spec.policy, session, supervisor, self.agents, spawn, terms, self._clock)
        self.steps = Steps(
            paths,
            launcher,
            self.agents,
            self.standbys,
            spawn,
            self._on_step_exit,
            self.jit.protect_survivors,
            self.jobs,
        )
        self.deputy = Deputy(paths, launcher, self.agents.send, spawn)
        self.staging = Staging(paths, spec, copy, launcher.allocation, supervisor.note, self.recorder.wakeup.set)
        self._effects = ClusterEffects(
            policy=spec.policy,
            lease=self.lease,
            recorder=self.recorder,
            agents=self.agents,
            steps=self.steps,
            staging=self.staging,
            training=self.training,
            failures=self.failures,
            liveness=self.liveness,
            injected_link_seconds=supervisor.injected_link_seconds,
            state=supervisor.get_state,
        )
        supervisor.effects = self._effects  # they need the supervisor themselves

    def _create_stop_handlers(self) -> None:
        """Creates the parts that stop the run, and save its state in time."""
        spec = self._spec
        supervisor = self.supervisor
        job_id = self._own_job.slurm_id if self._own_job else ""
        is_batch_script = not self.lease.claim.silence and not is_mesh_worker(spec.replica.command)
        self.stopper = Stopper(
            policy=spec.policy,
            supervisor=supervisor,
            effects=self._effects,
            save_requests=SaveRequests(self.agents),
            local=self._is_one_machine,
            check_preemption=lambda: self.preemption.on_signal(),  # each of the two calls the other
            job_ends=lambda: self._comment.ends,
            is_job_step=bool(job_id) and not is_batch_script,
            takes_requests=lambda: bool(self.checkpoints.program_defaults),
        )
        self.preemption: PreemptionCheck = PreemptionCheck(job_id, self.agents, self.stopper, self.tasks.spawn)
        self.save_budget = SaveBudget(
            spec=spec,
            estimate=SaveTime(
                spec.policy,
                self.checkpoints.catalog.index,
                uses_sync_intervals(spec.replica.command),
                sharers=lambda: self.training.progress.batch_sharers(supervisor.state),
            ),
            state=supervisor.get_state,
            clock=self._clock,
            takes_requests=self.stopper.takes_requests,
            can_save_just_in_time=lambda: bool(self.write_behind.training_replicas()),
        )
        self.save_deadline = SaveDeadline(
            spec=spec,
            budget=self.save_budget,
            stopper=self.stopper,
            training=self.training,
            clock=self._clock,
            on_time_is_short=self.write_behind.hurry,
        )
        wake = self.recorder.wakeup.set
        self._last_write = LastWrite(spec.policy, supervisor, self.write_behind, self.save_deadline, wake)
        supervisor.may_end = self._last_write.may_end  # it needs the supervisor itself

    def _create_recovery_helpers(self) -> None:
        """Creates the parts that assist in a restart or a move, and track what a failure would cost."""
        spec = self._spec
        supervisor = self.supervisor
        spawn = self.tasks.spawn
        self.memory_release = MemoryRelease(self.paths, spec.policy, supervisor, self.write_behind, self.keepers, spawn)
        self.network_tests = NetworkTests(spec, self._launcher.allocation, supervisor, spawn)
        self.moves = MoveCoordinator(spec.policy, supervisor, self.agents, self.checkpoints.catalog, self._clock)
        self.survivors = SurvivorNotifier(supervisor, self.agents, self.training, spawn)
        self.protection = ProtectionTracker(spec, supervisor, self.agents, self.checkpoints, self.keepers.copies)
        self.rollbacks = Rollbacks(
            paths=self.paths,
            max_rollbacks=spec.policy.max_rollbacks,
            supervisor=supervisor,
            catalog=self.checkpoints.catalog,
            losses=self.losses,
            stopper=self.stopper,
            files=self.files,
            clock=self._clock,
            reached=lambda: self.startup.step_reached(),
            is_logged=self._flush_events,
        )
        supervisor.why_hold_ranks = self.rollbacks.hold_reason
        self.checkpoints.spare += [self.losses.way_back, self.rollbacks.target]
        self._replenisher = None
        if spec.policy.replenish:
            state = supervisor.get_state
            self._replenisher = Replenisher(self.paths, state, supervisor.record, self._clock, self.lease.may_act)

    def _create_inputs(self, session: str) -> None:
        """Creates the parts that feed the others: from the agents' messages, and at startup from the event log."""
        majority = 0 if self._is_one_machine else self._agent_count // 2 + 1  # one machine cannot be partitioned
        policy = self._spec.policy
        held_back = HeldBack(policy, self.supervisor, self.training, self._hangs, self.stopper.save, self._clock)
        self._final_saves = FinalSaves(
            policy,
            self.supervisor,
            self.agents,
            self.training,
            self._hangs,
            self._clock,
            self.stopper.fail,
            self.checkpoints.stalled.replicas,
        )
        self.dispatcher = Dispatcher(
            policy=policy,
            supervisor=self.supervisor,
            lease=self.lease,
            recorder=self.recorder,
            agents=self.agents,
            deliveries=Deliveries(self._spec.replica.ranks_per_host),
            prober=self._prober,
            steps=self.steps,
            standbys=self.standbys,
            deputy=self.deputy,
            jobs=self.jobs,
            confirmations=Confirmations(self.agents, self.lease, majority, held_back),
            final_saves=self._final_saves,
            training=self.training,
            failures=self.failures,
            survivors=self.survivors,
            checkpoints=self.checkpoints,
            stopper=self.stopper,
            preemption=self.preemption,
            jit=self.jit,
            write_behind=self.write_behind,
            keepers=self.keepers,
            moves=self.moves,
            layout=self.layout,
            protection=self.protection,
            losses=self.losses,
        )
        self.startup = SessionStartup(
            paths=self.paths,
            spec=self._spec,
            session=session,
            clock=self._clock,
            files=self.files,
            lease=self.lease,
            supervisor=self.supervisor,
            recorder=self.recorder,
            agents=self.agents,
            dispatcher=self.dispatcher,
            steps=self.steps,
            keepers=self.keepers,
            staging=self.staging,
            training=self.training,
            failures=self.failures,
            checkpoints=self.checkpoints,
        )

    def _create_outputs(self, session: str) -> None:
        """Creates the parts that inform the user, and subscribes the observers of new events."""
        spec = self._spec
        self.notifier = Notifier(spec.on_event, self.paths, spec.name, spec.policy.on_event_timeout)
        self.node_records = NodeRecords(self.paths, spec.host, session, self._launcher.allocation, self.supervisor.note)
        self.state_writer = StateWriter(
            path=self.paths.state,
            files=self.files,
            clock=self._clock,
            supervisor=self.supervisor,
            recorder=self.recorder,
            training=self.training,
            divergence=self.failures.divergence,
            losses=self.losses,
            comment=self._comment,
        )
        self.recorder.observers += [
            self.checkpoints.observe,
            self.write_behind.observe,
            self.training.observe,
            self.preemption.observe,
            self.failures.votes.observe,
            self.failures.divergence.observe,
            self.losses.observe,
            self._final_saves.observe,
            lambda event: self.notifier.observe(event, self.supervisor.state, self.recorder.job_id),
        ]

    def _list_services(self) -> list[Service]:
        paths = self.paths
        spec = self._spec
        files = self.files
        state = self.supervisor.get_state
        record = self.supervisor.record
        note = self.supervisor.note
        injector = Injector(paths, spec, self.recorder.writer, self.agents, state, record)
        return [
            partial(self.dispatcher.run, self.server),
            self._run_ticks,
            lambda: _keep_endpoint_published(paths.endpoint, self.server.endpoint, files, self.lease),
            partial(poll_requests, paths, files, self.agents, self.stopper, injector.inject, note, self._flush_events),
            partial(self.moves.poll_requests, paths, files, self.recorder.writer),
            partial(watch_drains, spec, self._launcher.allocation, state, record),
            partial(self.state_writer.run, self.lease, self.agents.heartbeat_interval),
            self.startup.refresh_history_cache,
            self.node_records.run,
            SpareWatch(spec, self._launcher, state, record).run,
            ReturnWatch(self._launcher.allocation, self._clock, state, record, spec.policy.min_replicas).run,
            partial(self.standbys.run, state, self._effects.hold_reason),
            partial(self.state_writer.comment.run, state, self.state_writer.summary),
            self.checkpoints.catalog.publish,
            self.checkpoints.catalog.prune,
            partial(self.save_budget.exchange, paths, files),
            self.rollbacks.run,
            self.write_behind.run,
            self._last_write.run,
        ]

    async def run(self, hosts: list[str], job_id: str, host: str) -> int:
        """Supervises the run from the node `host` until it ends, and returns its exit code."""
        wakeup = self.recorder.wakeup
        self.liveness.head_host = host
        self.tasks.spawn(self.lease.keep_renewed(self.liveness.is_connected, wakeup.set))
        await self.startup.run(hosts, job_id, host, self.server.endpoint)
        if self.supervisor.state.save:  # of the previous controller
            await self.save_budget.read_limit(self.paths, self.files)
        await self.rollbacks.start()
        self._ticked_at = decided_at = time.monotonic()
        self.stopper.install_signal_handlers()
        self._start_services(hosts, host)
        while self.supervisor.state.ended is None:
            await self.preemption.wait()
            if not self.lease.may_act():
                await self._detach()
                return EXIT_DEPOSED
            may_miss_answers = not self._steady and time.monotonic() - decided_at > PAUSE_THRESHOLD
            if may_miss_answers:
                await asyncio.sleep(CATCH_UP)
                decided_at = time.monotonic()
                continue
            decided_at = time.monotonic()
            self.save_deadline.check_if_overdue()
            self.supervisor.act()
            self.survivors.notify()  # after act(), because the restart takes longer and should begin first
            self.state_writer.log_changes()
            if self.supervisor.state.ready_to_relaunch:
                await self._relaunch()
                return EXIT_RELAUNCH
            self._steady = is_steady(self.supervisor.state)
            if self.supervisor.state.ended is None:
                wakeup.clear()  # nothing was awaited since act(), so no event is missed
                await wakeup.wait()
        code = self.supervisor.state.ended
        await self._shut_down()
        return code

    def _start_services(self, hosts: list[str], host: str) -> None:
        for service in self.services:
            self.tasks.spawn(service())
        self.tasks.spawn(self.staging.run(hosts))
        if self._replenisher:
            self.tasks.spawn(self._replenisher.run())
        if backend_of(self._spec.cluster).uses_slurm:
            head_hosts = host, self.startup.failed_head_host()
            self.tasks.spawn(self.deputy.run(self.supervisor.get_state, self._effects.hold_reason, head_hosts))

    def _flush_events(self) -> bool:
        """Waits briefly for the event log. Returns whether it is complete, and this controller is still in charge."""
        return self.recorder.writer.flush(FLUSH_TIMEOUT) and self.lease.may_act()

    async def _run_ticks(self) -> None:
        """Checks all timeouts, and wakes the decision loop, whose own timeouts cause no event."""
        scanned_at = time.monotonic()
        while True:
            await asyncio.sleep(TICK)
            self.recorder.report_backlog(self.supervisor.note)
            self.supervisor.flush_phases()
            self.dispatcher.send_acks()
            now = time.monotonic()
            if now - self._ticked_at > PAUSE_THRESHOLD:  # the silence was this process's, and not the agents'
                self.failures.reset_timers(now)
                self.jobs.reset_timers(now)
            self._ticked_at = now
            self.check_timers(now)
            if now - scanned_at >= self.agents.heartbeat_interval / 2:
                scanned_at = now
                self.scan_replicas(now)
                self.recorder.wakeup.set()
            elif not self._steady:
                self.recorder.wakeup.set()

    def check_timers(self, now: float) -> None:
        """Runs the checks that are cheap enough for every tick."""
        self.startup.check_adopted()
        self.liveness.check(now)
        self.jobs.check(now)
        self.stopper.save_requests.remind(self.supervisor.state, now)
        self.dispatcher.confirmations.advance(now)
        self.training.flush_commits_if_due()
        self.moves.check()

    def scan_replicas(self, now: float) -> None:
        """Runs the checks whose cost grows with the number of replicas."""
        self.failures.check(now)
        self.jit.check_all()
        self.write_behind.check()
        self.memory_release.check()
        self.network_tests.check()
        self.checkpoints.request_if_due()
        self.dispatcher.final_saves.remind_late_replica()
        self.save_deadline.check()
        self.protection.check()

    def _on_step_exit(self, replica: int, step: int, ended: Ended) -> None:
        self.failures.on_step_exit(replica, step, ended)
        self.jit.check(replica)

    async def _detach(self) -> None:
        """Leaves the job steps and the run folder to the controller that has taken over."""
        log.warning("deposed by the head of epoch %d", self.lease.deposed_by)
        await self.tasks.cancel_all()
        await self.notifier.cancel()
        self.steps.detach()
        self.standbys.detach()
        self.deputy.detach()
        self.keepers.detach()
        self.staging.detach()
        self.server.close()

    async def _relaunch(self) -> None:
        """Ends the services, and installs the new layout for the next controller.

        If events are lost, the next controller repeats the relaunch.
        """
        await self._end_services()
        self.staging.detach()  # the next controller uses the same copies
        await self.notifier.end()
        self.server.close()
        state = self.supervisor.state
        log_is_complete = self.recorder.writer.close()
        if not log_is_complete or not state.ready_to_relaunch:
            return
        if state.relaunch and self.lease.may_act():
            minimum = self.recorder.session_info["requested_min_replicas"]
            await asyncio.to_thread(retry, self.layout.install, self.paths, state.relaunch, minimum)

    async def _end_services(self) -> None:
        await self.standbys.end()
        await self.keepers.end()
        await self.deputy.end()
        await self.tasks.cancel_all()
        await self.checkpoints.catalog.close()
        if self._replenisher:
            await self._replenisher.end()

    async def _shut_down(self) -> None:
        self.jobs.dismiss_all()
        await self._end_services()
        await self.staging.end()
        self.files.post(partial(self.paths.stop.unlink, missing_ok=True))
        self.state_writer.queue_final_write()
        is_all_written = self.recorder.writer.close() and self.files.drain(FINAL_WRITE_TIMEOUT)
        if not is_all_written:
            log.error("the run folder cannot be written: the last events are lost")
        summary = self.state_writer.summary()
        await asyncio.gather(self.notifier.end(), self.state_writer.comment.end(summary), self.node_records.end())
        self.server.close()


async def _keep_endpoint_published(path: Path, endpoint: str, files: IOThread, lease: LeaseHolder) -> None:
    """Restores the file whenever it names another endpoint, until cancelled.

    Agents look the controller up in that file. A controller that was suspended while it started overwrites it before it
    notices that it has been deposed.
    """
    while True:
        await asyncio.sleep(ENDPOINT_CHECK_INTERVAL)
        with contextlib.suppress(OSError):
            if await files.do(partial(linked_files.read, path)) != endpoint and lease.may_act():
                await files.do(partial(linked_files.write, path, endpoint))


def _crash(error: BaseException) -> None:
    """An exception in any task ends the process, so that the head starts a new controller."""
    log.critical("a task of the controller failed", exc_info=error)
    os._exit(EXIT_CRASHED)

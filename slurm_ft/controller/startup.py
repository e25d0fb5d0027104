"""Starts a new session, or takes over a running one after a controller crash or a failover."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shlex
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

from slurm_ft import __version__
from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.checkpoints.coordinator import CheckpointCoordinator
from slurm_ft.controller.detect.failure_detector import FailureDetector
from slurm_ft.controller.detect.liveness import RECONNECT_TIMEOUT
from slurm_ft.controller.dispatch import Dispatcher
from slurm_ft.controller.earlier_jobs import Resume, recorded_checkpoints
from slurm_ft.controller.history import History
from slurm_ft.controller.lighthouse import server as lighthouse
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, Recorder
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.controller.services.staging import Staging
from slurm_ft.controller.steps import Steps
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import notes
from slurm_ft.core.divergence import has_tolerated_differences
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.relaunch import REASONS, describe
from slurm_ft.core.spec import RunSpec, is_submitit, replenish_obstacle
from slurm_ft.core.state import STEP_EXISTS, State
from slurm_ft.errors import RunFolderError
from slurm_ft.launch import marks
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.marks import NO_MARKS, Marks
from slurm_ft.launch.node_assignment import assign_to_run
from slurm_ft.node.affinity import few_cpus_warning
from slurm_ft.run_folder.event_log import CACHE_INTERVAL, Clock, Follower, fold_cached, last_timestamp
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.hostlist import compress
from slurm_ft.util.files import read_json
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry

log = logging.getLogger("slurm_ft.controller")


@dataclass
class SessionStartup:
    """Initializes the parts of the controller from the event log."""

    paths: RunPaths
    spec: RunSpec
    session: str
    clock: Clock
    files: IOThread
    lease: LeaseHolder
    supervisor: Supervisor
    recorder: Recorder
    agents: AgentRegistry
    dispatcher: Dispatcher
    steps: Steps
    keepers: Keepers
    staging: Staging
    training: TrainingTracker
    failures: FailureDetector
    checkpoints: CheckpointCoordinator

    def __post_init__(self) -> None:
        self._host = ""
        self._earlier_step = 0
        self._adopting = False  # True from a takeover until the agents have reconnected

    async def run(self, hosts: list[str], job_id: str, host: str, endpoint: str) -> None:
        """Runs before any other task of the controller may record an event."""
        self._host = host
        history, follower = await asyncio.to_thread(retry, self._read_log)
        self.clock.not_before(await asyncio.to_thread(retry, last_timestamp, self.paths.events))
        # Readers ignore what a deposed controller writes after this point, but not what it wrote since the read above.
        self._open_epoch(history.epoch)
        await asyncio.to_thread(history.catch_up, follower)
        adopted = self.restore(history)
        published = await asyncio.to_thread(self._last_published)
        if "loss_watch" in published:
            self.dispatcher.losses.load(published["loss_watch"])
        if adopted and published.get("session") == self.session:
            self.failures.divergence.equal_at = published.get("weights_equal_at")
        self._earlier_step = history.step_reached
        if not adopted:
            self.start_session(history, hosts, job_id, host, await self._marked_nodes(hosts))
            await self._record_resume(history)
        self.supervisor.record(Kind.CONTROLLER_STARTED, pid=os.getpid(), host=host, endpoint=endpoint, adopted=adopted)
        self.keepers.start(hosts)
        if adopted:
            self.adopt_steps()

    def _last_published(self) -> dict[str, Any]:
        """Equal weights and normal losses are no events, so only `state.json` has them."""
        with contextlib.suppress(RunFolderError):
            return read_json(self.paths.state)
        return {}

    def step_reached(self) -> int:
        """Returns the run's training step, which is an earlier job's until this one reports any."""
        return self.training.progress.step or self._earlier_step

    async def refresh_history_cache(self) -> None:
        """Updates the cached history periodically, so that the next controller reads only the end of the log."""
        while True:
            await asyncio.sleep(CACHE_INTERVAL)
            with contextlib.suppress(OSError):
                await self.files.do(self._read_log)

    def restore(self, history: History) -> bool:
        """Restores the list of checkpoints. If this session has already started, restores it too and returns True."""
        same_session = history.session == self.session
        self.dispatcher.write_behind.states.restore(history.jit)
        for event in history.saves_in(str(self.paths.root)):
            if same_session and event.t >= history.state.started:
                self.checkpoints.observe(event)  # the previous controller may have died before it wrote saved.json
            else:
                self.checkpoints.catalog.observe(event, publish=False)
        takes_over = same_session and not self._is_relaunch(history)
        self.dispatcher.protection.restore(history, takes_over)
        if history.started is None or not takes_over:
            return False
        self.supervisor.state = history.state
        self.recorder.session_info = {**history.started.data, "started": history.started.t, "head_host": self._host}
        self.training.progress = history.training
        self.dispatcher.deliveries = history.deliveries
        self.keepers.replay(history.keepers)
        for event in history.pauses:
            self.dispatcher.write_behind.observe(event)
        self.supervisor.maybe_launched = {
            replica.id for replica in history.state.replicas if replica.state is State.PENDING
        }
        self._note_version_change(history.started.data)
        return True

    def _note_version_change(self, previous_start: Mapping[str, Any]) -> None:
        if (version := previous_start.get("version", __version__)) != __version__:
            self.supervisor.note(f"slurm-ft {__version__} now supervises this run, which started with {version}")

    def _is_relaunch(self, history: History) -> bool:
        """Returns whether the last controller of this session has ended its job steps and changed the layout."""
        return history.session == self.session and history.state.relaunch == self.spec.replicas

    async def _marked_nodes(self, hosts: list[str]) -> Marks:
        """Reads the site's records, unless the job needs all its nodes anyway."""
        has_choice = len(hosts) > self.spec.replicas * self.spec.replica.hosts
        if not has_choice or not self.spec.host.node_records:
            return NO_MARKS
        return await asyncio.to_thread(marks.load, self.spec.host)

    def start_session(
        self, history: History, hosts: list[str], job_id: str, host: str, marked: Marks = NO_MARKS
    ) -> None:
        spec = self.spec
        previous = history.state
        previous_start = history.started.data if history.started else {}
        bad_hosts = previous.bad_nodes
        relaunched = self._is_relaunch(history)
        missing = {*previous.lost, *previous.removed} if relaunched else set()
        avoided = bad_hosts | missing
        badness = {name: place for place, name in enumerate(reversed(marked.nodes), 1)}
        hosts = sorted(hosts, key=lambda name: (name in avoided, badness.get(name, 0)))  # those become the last spares
        layout = assign_to_run(hosts, spec)
        slurm_job = os.environ.get("SLURM_JOB_ID", job_id)  # a local run has an ID of its own, even in a job
        jobs: dict[str, Any] = {"outer_job_id": slurm_job} if slurm_job != job_id else {}
        if spec.policy.is_shared:
            jobs = {"jobs": spec.policy.jobs, "replica_size": spec.replica.hosts, "torchft": previous.uses_torchft}
        roles: dict[str, Any] = {"roles": list(spec.roles)} if spec.roles else {}
        submitit: dict[str, Any] = {"submitit": True} if is_submitit(spec.replica) else {}
        replenish: dict[str, Any] = {} if replenish_obstacle(spec) else {"replenish": spec.policy.replenish}
        self.supervisor.record(
            Kind.RUN_STARTED,
            session=self.session,
            name=spec.name,
            folder=str(self.paths.root),
            job_id=job_id,
            **jobs,
            cluster=spec.cluster,
            head_host=host,
            replicas=[list(names) for names in layout.replicas],
            **roles,
            **submitit,
            **replenish,
            spares=list(layout.spares),
            ranks_per_host=spec.replica.ranks_per_host,
            min_replicas=spec.policy.min_replicas,
            restart=int(os.environ.get("SLURM_RESTART_COUNT") or 0),
            max_requeues=spec.policy.max_requeues,
            version=__version__,
            # Replicas that the last session did not have keep their counters too, so that no log is overwritten.
            attempts=previous_start.get("attempts", {})
            | {str(replica.id): replica.attempt for replica in previous.replicas},
            steps=previous_start.get("steps", {}) | {str(replica.id): replica.step for replica in previous.replicas},
            saved_steps={str(owner): step for owner, step in previous.saved_steps.items()},
            tests_pairs=backend_of(spec.cluster).uses_slurm,
            trained=previous.trained and previous.stop_reason is not Reason.SAME_BATCHES,  # that training is void
            differed=has_tolerated_differences(previous),
            synced=previous.has_ever_synced,
            can_roll_back=previous.can_roll_back,
            loss_rise=previous.loss_rise and asdict(previous.loss_rise),
            bad_hosts=sorted(bad_hosts),
            layout=spec.layout,
            relaunched=relaunched,
            requested_min_replicas=previous_start["requested_min_replicas"] if relaunched else spec.policy.min_replicas,
        )
        self._note_version_change(previous_start)
        self._note_setup()
        if set_aside := [name for name in layout.spares if name in badness]:
            self.supervisor.note(
                f"keeping {compress(set_aside)} as the last spare: `slurm-ft nodes` shows a bad record"
            )
        if marked.warning:
            self.supervisor.note(marked.warning)

    def _note_setup(self) -> None:
        spec = self.spec
        if reason := REASONS.get(spec.layout):
            layout = f"running as {describe(spec.replicas, spec.hosts - spec.spares)}, {reason}"
            if spec.replicas > 1:
                self.supervisor.note(layout)
            else:  # as under torchrun
                self.supervisor.record(Kind.NOTE, **notes.routine(layout))
        absent = sum(replica.is_vacant for replica in self.supervisor.state.replicas)
        if absent and not spec.policy.is_shared:
            folder = shlex.quote(str(self.paths.root))
            size = f"{spec.replicas - absent} of {spec.replicas} replicas"
            remedy = f"`slurm-ft join {folder}` in another job adds more"
            if spec.policy.replenish:
                remedy = "--replenish submits a job for the others once these train"
            self.supervisor.note(f"this job has nodes for {size}; {remedy}")
        if warning := few_cpus_warning(spec.replica.ranks_per_host, os.environ):
            self.supervisor.note(warning)
        environ = {**os.environ, **spec.replica.environment}
        if warning := lighthouse.missing_warning(spec.replica.command, spec.replicas, environ):
            self.supervisor.note(warning)

    def adopt_steps(self) -> None:
        """Takes over the job steps that an earlier controller of this session started."""
        policy = self.spec.policy
        for replica in self.supervisor.state.replicas:
            if replica.state not in STEP_EXISTS or replica.pid is None:
                continue
            self.steps.adopt(replica, replica.pid)
            self.failures.on_adopted(replica)
            # An agent on the failed head node has already had `head_timeout`, so it gets only the time to reconnect.
            self.agents.expect(replica, self.failed_head_host(), policy.agent_timeout - RECONNECT_TIMEOUT)
            if replica.state is State.ENDING:
                self.supervisor.effects.end_step(replica, replica.ending_grace(policy.kill_grace))
            self.staging.busy = False  # the nodes still have the environment that was staged for this job step
        self._adopting = True

    def check_adopted(self) -> None:
        """Records ADOPTED once all agents have reconnected, except those on a failed head node."""
        if self._adopting and not self.agents.missing - {self.failed_head_host()}:
            self._adopting = False
            self.supervisor.record(Kind.ADOPTED, agents=self.agents.connected)

    def _read_log(self) -> tuple[History, Follower]:
        return fold_cached(History(), self.paths.events, self.paths.history)

    def _open_epoch(self, logged_epoch: int) -> None:
        """Writes the first event of this epoch, unless an earlier controller of the same head did."""
        if logged_epoch >= self.lease.epoch:
            return
        claim = self.lease.claim
        head = {"host": claim.host, "pid": claim.pid, "before": claim.before, "silence": claim.silence}
        age = max(0.0, time.time() - claim.at)
        up = max(0.0, claim.up - claim.at)
        self.supervisor.record(Kind.HEAD_STARTED, **head, age=age, up=up)
        self.recorder.writer.flush(FLUSH_TIMEOUT)

    async def _record_resume(self, history: History) -> None:
        if history.started is None or self._is_relaunch(history):
            return
        recorded = await asyncio.to_thread(recorded_checkpoints, self.paths)
        await self.checkpoints.catalog.catch_up(recorded)
        resume = await asyncio.to_thread(Resume, self.paths, self.spec, history)
        self.training.resume = resume
        for text in resume.notes:
            self.supervisor.record(Kind.NOTE, **notes.resume(text))
        remove = partial(self.paths.previous_spec.unlink, missing_ok=True)
        self.files.post(remove, lambda error: log.warning("cannot remove the previous spec: %s", error))

    def failed_head_host(self) -> str:
        """Returns the previous head's node after a failover, which is probably down, or ''."""
        claim = self.lease.claim
        return claim.before if claim.silence and claim.before != self._host else ""

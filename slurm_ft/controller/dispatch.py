"""Routes the agents' messages to the parts of the controller, and acknowledges reports once they are on disk."""

from __future__ import annotations

import signal
import time
from dataclasses import dataclass
from typing import TypeGuard, get_args

from slurm_ft.controller.agents import AgentKey, AgentRecord, AgentRegistry, Deliveries, Verdict, shutdown_command
from slurm_ft.controller.checkpoints.coordinator import CheckpointCoordinator
from slurm_ft.controller.checkpoints.final_save import FinalSaves
from slurm_ft.controller.checkpoints.jit import JitTracker
from slurm_ft.controller.checkpoints.write_behind import WriteBehind
from slurm_ft.controller.detect.failure_detector import FailureDetector
from slurm_ft.controller.detect.liveness import HostProber
from slurm_ft.controller.detect.losses import LossMonitor
from slurm_ft.controller.exits import SIGNALS
from slurm_ft.controller.joined_jobs import JoinedJobs
from slurm_ft.controller.layout_check import LayoutCheck
from slurm_ft.controller.lighthouse.confirmations import Confirmations
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.moves import MoveCoordinator
from slurm_ft.controller.preemption import PreemptionCheck
from slurm_ft.controller.protection import ProtectionTracker
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, Recorder
from slurm_ft.controller.services.deputy import Deputy
from slurm_ft.controller.services.keepers import Keepers
from slurm_ft.controller.services.standbys import Standbys
from slurm_ft.controller.steps import Steps
from slurm_ft.controller.stopping import Stopper
from slurm_ft.controller.survivors import SurvivorNotifier
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.event_data import AgentData
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import is_finishing
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, STEP_EXISTS, Replica, State
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.wire import protocol
from slurm_ft.wire.channel import AgentServer

REPORT_TYPES = frozenset(
    kind for report in get_args(protocol.Report) for kind in get_args(report.__annotations__["type"])
)


@dataclass
class Dispatcher:
    """Routes messages, in the controller's event loop. Arguments named `name` identify an agent's connection."""

    policy: Policy
    supervisor: Supervisor
    lease: LeaseHolder
    recorder: Recorder
    agents: AgentRegistry
    deliveries: Deliveries
    prober: HostProber
    steps: Steps
    standbys: Standbys
    deputy: Deputy
    jobs: JoinedJobs
    confirmations: Confirmations
    final_saves: FinalSaves
    training: TrainingTracker
    failures: FailureDetector
    survivors: SurvivorNotifier
    checkpoints: CheckpointCoordinator
    stopper: Stopper
    preemption: PreemptionCheck
    jit: JitTracker
    write_behind: WriteBehind
    keepers: Keepers
    moves: MoveCoordinator
    layout: LayoutCheck
    protection: ProtectionTracker
    losses: LossMonitor

    def __post_init__(self) -> None:
        self._on_disk: dict[AgentKey, int] = {}  # sequence number of the last report written
        self._dropped: dict[AgentKey, int] = {}  # reports that an agent could not buffer
        self._warnings: set[str] = set()
        self._acks: dict[bytes, protocol.Ack] = {}

    async def run(self, server: AgentServer) -> None:
        async for name, message in server.messages():
            self.dispatch(name, message)

    def dispatch(self, name: bytes, message: protocol.AgentMessage | protocol.Disconnected) -> None:
        self.lease.observe_epoch(message.get("epoch", 0))
        if not self.lease.may_act():
            self.recorder.wakeup.set()
        elif message["type"] == "hello":
            self._on_hello(name, message)
        elif message["type"] == "unfit":  # the agent may exit without ever sending a hello
            origin: AgentData = {"step": message["step"], "index": message["index"], "host": message["host"]}
            self.supervisor.record(Kind.HOST_UNFIT, message["replica"], **origin, what=message["what"])
        elif message["type"] == "disconnected":
            self.agents.mark_disconnected(name, time.monotonic())
            self.standbys.lost(name)
        elif message["type"] == "job":
            self.jobs.on_report(name, message)
        elif message["type"] == "ready":
            if message["number"].startswith(protocol.DEPUTY_PREFIX):
                self.deputy.ready(name, message["number"])
            else:
                self.standbys.ready(name, message["host"], message["number"])
        elif agent := self.agents.get(name):
            self._dispatch_from_agent(name, agent, message)
        elif message["type"] != "leaving":
            self.agents.request_hello(name)

    def send_acks(self) -> None:
        """Replies to all heartbeats received since the last call."""
        acks = self._acks
        self._acks = {}
        for name, ack in acks.items():
            self.agents.send(name, ack)

    def _dispatch_from_agent(self, name: bytes, agent: AgentRecord, message: protocol.AgentMessage) -> None:
        """Routes the message of a known agent by its type. Any message shows that the agent is alive."""
        now = time.monotonic()
        self.agents.mark_seen(agent, now)
        if message["type"] == "alive":
            self._on_heartbeat(name, agent, message)
        elif message["type"] == "leaving":
            self.agents.mark_departed(name)
            if not self.agents.has_step(agent.replica, agent.step):
                self.steps.mark_agents_exited(agent.replica, agent.step)
        elif message["type"] == "progress":
            self.training.on_progress(agent.replica, message, now)
        elif message["type"] == "confirm":
            self.failures.waits.on_quorum(message, now)
            self.confirmations.request(name, message, now)
        elif message["type"] == "final_save":
            turn = self.final_saves.turn(agent.replica, message, now)
            if turn == "leave":  # the next head must know why, because it has no holder left to ask
                self.recorder.writer.flush(FLUSH_TIMEOUT)
            self.agents.send(name, {"type": "final_turn", "id": message["id"], "turn": turn})
        elif message["type"] == "sync_failed":
            self.failures.on_sync_failed(message, now)
            self.agents.send(name, self.failures.links.advise(agent.replica, message, now))
        elif message["type"] == "description":
            self.jobs.terms.on_description(name, message["peer"])
        elif message["type"] == "pong":
            if message["told"] <= self.deliveries.last(agent.key):  # otherwise a commit may be missing
                self.confirmations.pong(name, message, now)
        elif _is_report(message):
            verdict = self.deliveries.accept(agent.key, message["n"])
            if verdict is Verdict.NEXT:
                self._on_report(agent, message)
            elif verdict is Verdict.GAP:
                self.agents.request_hello(name)

    def _on_report(self, agent: AgentRecord, report: protocol.Report) -> None:
        """Routes an agent's report to the part of the controller that handles it."""
        replica = agent.replica
        training = self.training
        job_ran_out_of_memory = report["type"] in ("rank_failed", "cleared") and report.get("job_oom")
        if job_ran_out_of_memory and self.write_behind.is_needed:
            self.supervisor.record(Kind.MEMORY_SHORT, replica, attempt=report.get("attempt"))
        if report["type"] == "unfinished":
            self.stopper.on_unfinished(replica, report["attempt"], report["why"])
        elif report["type"] == "mistake":
            self.stopper.fail(report["what"])
        elif report["type"] == "nonfinite_streak":
            self.losses.on_streak(replica, report)
        elif report["type"] == "weights":
            self.failures.on_weights(replica, report, time.monotonic())
            self.checkpoints.unverified.withdraw_suspect()
        elif report["type"] == "collective_timeout":
            self.failures.hang_reports.on_timeout(replica, report["attempt"])
        elif report["type"] == "positions":
            self.failures.hang_reports.on_positions(agent, report)
        elif report["type"] == "jit":
            self.jit.on_report(agent, report)
        elif report["type"] == "checkpoint":
            self.checkpoints.on_report(agent, report, training.uses_torchft(replica))
            self.protection.on_checkpoint()
        elif report["type"] == "cleared":
            agent.jit = ""  # its last heartbeat would make the next attempt look as if it had resumed
            training.sample(replica, last=True)
            self.supervisor.record(Kind.AGENT_CLEARED, replica, **protocol.payload(report))
        else:
            training.on_report(replica, agent.host, report, time.monotonic())
        # These parts act on the state that the report has just changed.
        if report["type"] == "quorum":
            self.survivors.on_quorum(replica, report.get("quorum_id"))
        elif report["type"] == "rank_done":
            self.layout.on_rank_done()

    def _on_heartbeat(self, name: bytes, agent: AgentRecord, message: protocol.Heartbeat) -> None:
        """Passes a heartbeat's news to the parts. Queues its acknowledgement, or asks for a hello after a loss."""
        now = time.monotonic()
        if job := self.supervisor.state.job_on(agent.host):
            self.jobs.on_signals(job, name, message)
        else:
            self._pass_on_stop_signals(name, message)
        agent.jit = message.get("jit", "")
        if message.get("keeper"):
            self.keepers.start_on_demand(self.supervisor.state)
        if message.get("handed_over"):
            self.write_behind.request()
        if use := message.get("replica_use"):
            self.layout.on_use(use)
        self.failures.on_heartbeat(agent, message, now)
        self.checkpoints.on_heartbeat(agent, message)
        self.losses.on_heartbeat(agent.replica, agent.index, message)
        self.protection.on_heartbeat(agent, message.get("protection", []))

        received = self.deliveries.last(agent.key)
        self._update_on_disk(agent, received)
        replica = self.supervisor.state.replicas[agent.replica]
        if is_out_of_sync(replica, message, received):
            self.agents.request_hello(name)
            return
        self.failures.missing_ranks.on_heartbeat(replica, agent.index, message, now)
        self.survivors.on_quorum(agent.replica, message.get("quorum_id"))
        self.moves.on_heartbeat(agent, message)
        self._acks[name] = self._acknowledgement(agent, replica, message)

    def _pass_on_stop_signals(self, name: bytes, message: protocol.Heartbeat) -> None:
        """Handles the signals and stop requests that have reached an agent instead of the head."""
        if message.get("warned") and not self.supervisor.state.stop:  # Slurm signaled the job steps, not the head
            self.stopper.stop(*SIGNALS[signal.SIGUSR2])
            self.preemption.on_signal()
        if "mesh_stop" in message:
            self.stopper.stop_mesh(*message["mesh_stop"])
        if message.get("sigterm"):
            self.preemption.on_agent_sigterm(name)

    def _acknowledgement(self, agent: AgentRecord, replica: Replica, heartbeat: protocol.Heartbeat) -> protocol.Ack:
        """Builds the reply to a heartbeat, which also tells the agent about the rest of the run."""
        state = self.supervisor.state
        trains = replica.state is State.TRAINING and replica.committed is not None
        ack: protocol.Ack = {
            "type": "alive",
            "got": self._on_disk.get(agent.key, 0),
            "left_out": self.training.progress.is_left_out(replica),
            "replica_0": None if trains else self.training.progress.replica_0(state),
        }
        if heartbeat.get("replica_use") and self.layout.settled:
            ack["layout_settled"] = True
        if replica.state is not State.TRAINING and state.has_donor:
            ack["has_donor"] = True
        if is_finishing(replica, state):
            ack["finishing"] = replica.attempt
        return ack

    def _update_on_disk(self, agent: AgentRecord, received: int) -> None:
        """Advances what may be acknowledged. The agent must keep the other reports, in case this process crashes."""
        if self.supervisor.pending_phases or not self.recorder.writer.flush(0.0):
            return
        # A replica's commits come from its first node, and may still be in a batch that has not been recorded.
        unwritten = self.supervisor.commits.first_message(agent.replica) if agent.index == 0 else None
        self._on_disk[agent.key] = received if unwritten is None else unwritten - 1

    def _on_hello(self, name: bytes, message: protocol.Hello) -> None:
        """Registers an agent and repeats what it has missed, or shuts it down if its job step is outdated."""
        agent = AgentRecord(message["replica"], message["step"], message["index"], message["host"], time.monotonic())
        if agent.replica >= len(self.supervisor.state.replicas):  # left from before a relaunch
            self.agents.send(name, {"type": "shutdown", "grace": 0.0, "jit": False})
            return
        replica = self.supervisor.state.replicas[agent.replica]
        highest_steps = self.supervisor.highest_steps
        highest_steps[agent.replica] = max(agent.step, highest_steps.get(agent.replica, 0))
        replica_has_moved_on = agent.step != replica.step or replica.state not in STEP_EXISTS
        if replica_has_moved_on:  # the state of these ranks is out of date, so they must not write a checkpoint
            self.agents.send(name, {"type": "shutdown", "grace": self.policy.kill_grace, "jit": False})
            return
        agent.jit = message.get("jit", "")
        self.agents.add(name, agent)
        self.agents.mark_seen(agent, time.monotonic())
        self._note_problems(agent, message)
        self.prober.probe(message.get("address", ""))  # learn whether the node answers probes while it is healthy
        self.deliveries.skip_to(agent.key, message["first"])
        self.agents.send(name, {"type": "alive"})
        if replica.state is State.LAUNCHING:
            keys = ("step", "index", "host", "address", "port", "step_id", "agent_pid", "gpus", "health_check")
            self.supervisor.record(Kind.AGENT_JOINED, agent.replica, **{key: message.get(key) for key in keys})
        else:
            self._resynchronize(agent, replica, message["attempt"])
        self.supervisor.adopt_attempt(agent.replica, message["attempt"], message.get("meet", ("", 0)))

    def _note_problems(self, agent: AgentRecord, hello: protocol.Hello) -> None:
        """Tells the user, once each, of the lost reports and the warning that a hello mentions."""
        dropped = hello.get("lost", 0)
        if dropped > self._dropped.get(agent.key, 0):
            self._dropped[agent.key] = dropped
            self.supervisor.note(
                f"agent on {agent.host} dropped {dropped} messages while the controller was unreachable"
            )
        warning = hello.get("warning")
        if warning and warning not in self._warnings:  # most nodes would repeat it
            self._warnings.add(warning)
            self.supervisor.note(f"{agent.host}: {warning}")

    def _resynchronize(self, agent: AgentRecord, replica: Replica, attempt: int) -> None:
        """Repeats the command that a reconnecting agent may have missed."""
        if agent.host in replica.unreachable and replica.state in RANKS_RUN:
            self.failures.on_reconnected(agent)
        if replica.state in RANKS_RUN and attempt < replica.attempt:
            self.supervisor.effects.start_ranks(replica)
        elif replica.state is State.CLEARING:
            self.supervisor.effects.clear_ranks(replica)
        elif replica.state is State.ENDING:
            grace = replica.ending_grace(self.policy.kill_grace)
            self.agents.send_to_replica(replica, shutdown_command(replica, grace))


def _is_report(message: protocol.AgentMessage) -> TypeGuard[protocol.Report]:
    return message["type"] in REPORT_TYPES


def is_out_of_sync(replica: Replica, heartbeat: protocol.Heartbeat, received: int) -> bool:
    """Returns whether a heartbeat shows that a command, or a report after number `received`, was lost."""
    attempt = heartbeat.get("attempt", replica.attempt)
    report_was_lost = heartbeat.get("told", 0) > received
    start_was_not_recorded = attempt > replica.attempt  # the previous controller died in between
    start_was_lost = attempt < replica.attempt and replica.state in RANKS_RUN
    return report_was_lost or start_was_not_recorded or start_was_lost

"""Carries out the Supervisor's decisions by launching job steps and sending commands to agents."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from slurm_ft.controller.agents import AgentRegistry, shutdown_command
from slurm_ft.controller.detect.failure_detector import FailureDetector
from slurm_ft.controller.detect.liveness import LivenessMonitor
from slurm_ft.controller.recorder import FLUSH_TIMEOUT, NOT_RESPONDING, Recorder
from slurm_ft.controller.services.staging import BUSY, Staging
from slurm_ft.controller.steps import Launched, Steps
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import Replica, RunState
from slurm_ft.errors import LaunchError
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.wire import protocol


@dataclass
class ClusterEffects:
    """Implements `loop.Effects` for a real run."""

    policy: Policy
    lease: LeaseHolder
    recorder: Recorder
    agents: AgentRegistry
    steps: Steps
    staging: Staging
    training: TrainingTracker
    failures: FailureDetector
    liveness: LivenessMonitor
    injected_link_seconds: Callable[[str], float]
    state: Callable[[], RunState]
    cancelled: bool = False
    """Slurm is about to kill the job, so ranks get at most `kill_grace` to exit."""

    def hold_reason(self) -> str | None:
        """Returns why launches are on hold, or None if a job step may be launched now."""
        if self.staging.busy:
            return BUSY
        if why := self.steps.hold_reason():
            return why
        if self.recorder.writer.flush(FLUSH_TIMEOUT):
            return None
        if self._is_disk_only_full():  # a launch needs no disk space
            return None
        return NOT_RESPONDING

    def _is_disk_only_full(self) -> bool:
        """Returns whether writes to the event log fail at once, as opposed to hanging."""
        writer = self.recorder.writer
        backlog = writer.backlog
        if backlog is None:  # a write has only just started to hang
            return False
        return backlog.what != NOT_RESPONDING and not writer.stalled

    def launch(self, replica: Replica, step: int) -> Launched:
        if not self.lease.may_act():
            raise LaunchError("another head has taken over the run")
        self.recorder.writer.flush(FLUSH_TIMEOUT)
        return self.steps.launch(replica, step)

    def start_ranks(self, replica: Replica) -> None:
        self.training.progress.started(replica.id, replica.attempt)
        self.failures.on_ranks_started(replica)
        has_diverged = replica.failure is not None and replica.failure.diverged
        has_keepers = self.state().job_of(replica) is None
        command: protocol.Start = {
            "type": "start",
            "attempt": replica.attempt,
            "every": self.agents.heartbeat_interval,
            "first_host": replica.addresses[0],
            "port": replica.agents[0],
            "kept": has_keepers and not has_diverged,
        }
        if replica.step_to_skip is not None:
            command["given_up_step"] = replica.step_to_skip
        for host in replica.hosts:
            if seconds := self.injected_link_seconds(host):
                command.setdefault("links_down", {})[host] = seconds
        self.agents.send_to_replica(replica, command)

    def clear_ranks(self, replica: Replica) -> None:
        hung = replica.failure is not None and replica.failure.hung
        self.agents.send_to_replica(
            replica, {"type": "clear", "attempt": replica.attempt, "grace": self.policy.kill_grace, "stacks": hung}
        )

    def end_step(self, replica: Replica, grace: float) -> None:
        if not self.lease.may_act():
            return
        if self.cancelled:
            grace = min(grace, self.policy.kill_grace)
            self.agents.send_to_replica(replica, {**shutdown_command(replica, grace), "jit": False})
        self.steps.end(replica, grace, partial(self.liveness.lost_agents, replica.id))

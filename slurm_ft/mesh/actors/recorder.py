"""Records what happens in a mesh as the events of a run, so that `status`, `report` and `logs` can show it.

It only observes: the mesh's supervisor makes all decisions. Each replica of the mesh is a replica of the run, and its
processes are the ranks. A new attempt begins when all of them are up again after a restart.
"""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import __version__
from slurm_ft.controller.lighthouse.held_back import proposal_of
from slurm_ft.controller.loop import Supervisor as EventSource
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core import holders
from slurm_ft.core.decide import explain_mesh
from slurm_ft.core.divergence import DivergenceDetector
from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.reasons import Reason
from slurm_ft.core.run_end import why_left_behind
from slurm_ft.core.state import IN_PLACE, RANKS_RUN, Replica, State
from slurm_ft.core.state_json import state_json
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN
from slurm_ft.mesh.actors.run_files import RunFiles
from slurm_ft.mesh.calls.state import TERMINAL_STATES, MeshProcess, MeshSlot, MeshState, ProcessState
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.run_folder import postmortem
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.util.processes import signal_name
from slurm_ft.wire import protocol
from slurm_ft.wire.channel import HEARTBEAT

LOG_READ_TIMEOUT = 0.2
IS_UP = RANKS_RUN | {State.FINISHED}


class MeshRecorder:
    """Turns what the mesh's supervisor tells it into events. Runs on the mesh's event loop."""

    def __init__(self, mesh_state: MeshState, files: RunFiles, session: str) -> None:
        self._mesh = mesh_state
        self._files = files
        self._clock = Clock()
        self._events = EventSource(mesh_state.policy, None, files.recorder.write, self._clock)
        self.record = self._events.record
        hangs = HangDetector(0.0, 1)  # it is never consulted
        self._training = TrainingTracker(self._events, files.recorder, hangs, self._clock)
        files.recorder.observers.append(self._training.observe)
        state = self._events.get_state
        self._weights = DivergenceDetector(mesh_state.paths.rank_log, files.spec, HEARTBEAT, state, self.record)
        self._earlier_attempts: dict[int, int] = {}  # those of a replica's finished trainings
        self._left_behind: dict[int, str] = {}  # with the reason
        self._start(session)

    def _replica(self, number: int) -> Replica:
        return self._events.state.replicas[number]

    def _start(self, session: str) -> None:
        mesh = self._mesh
        hosts = [slot.host for slot in mesh.slots]
        size = len(hosts) // mesh.replicas
        self.record(
            Kind.RUN_STARTED,
            mesh=True,
            session=session,
            name=mesh.name,
            job_id=self._files.claim.job_id,
            cluster=self._files.spec.cluster,
            head_host=self._files.claim.host,
            replicas=[hosts[first : first + size] for first in range(0, len(hosts), size)],
            spares=list(mesh.spares),
            ranks_per_host=mesh.per_host,
            min_replicas=1,
            version=__version__,
        )

    def end(self, code: int, why: str) -> None:
        """Records the end of each replica and of the run."""
        if code == EXIT_TRY_AGAIN or code > 128:  # it was stopped, and has not failed
            self.record(Kind.STOP_REQUESTED, why=why, reason_code=Reason.OTHER, code=code)
        for replica in self._events.state.replicas:
            then = State.DONE if code == EXIT_DONE and replica.state in IS_UP else State.STOPPED
            self._training.sample(replica.id, last=True)
            if replica.id in self._left_behind:
                self._end_replica(replica.id, State.STOPPED, self._left_behind[replica.id])
            elif replica.state is not State.FAILED:
                self._end_replica(replica.id, then, why)
        self.record(Kind.RUN_ENDED, mesh=True, code=code, why=why, reason_code=Reason.OTHER)

    def _end_replica(self, number: int, then: State, why: str) -> None:
        self.record(Kind.STEP_ENDING, number, then=str(then), why=why, reason_code=Reason.OTHER)

    def status(self) -> dict[str, Any]:
        """Records what is buffered, and returns the content of `state.json`."""
        self._events.flush_phases()
        self._training.flush_commits_if_due()
        self._weights.check(time.monotonic())
        state = self._events.state
        facts = self._files.recorder.session_info
        content = state_json(self._clock(), state, facts, self._training.progress, explain_mesh(state))
        return content | {"weights_equal_at": self._weights.equal_at}

    # Nodes and processes

    def launched(self, slot: MeshSlot) -> None:
        replica = self._replica(self._mesh.replica_of_slot(slot))
        if replica.state is not State.LAUNCHING:  # the job steps of a replica's nodes count as one
            self.record(Kind.STEP_LAUNCHED, replica.id, step=replica.step + 1, pid=None, hosts=list(replica.hosts))

    def replaced(self, slot: MeshSlot, spare: str) -> None:
        self.record(Kind.HOST_REPLACED, self._mesh.replica_of_slot(slot), bad=slot.host, spare=spare)

    def started(self, number: int) -> None:
        """Begins a new attempt of a replica, if the process that has just come up was its last."""
        processes = self._mesh.processes_of_replica(number)
        if any(process.state in (ProcessState.STARTING, ProcessState.RECOVERING) for process in processes):
            return
        why = self._replica(number).why
        is_new_job_step = self._replica(number).state is State.LAUNCHING
        self._begin_attempt(number, "" if is_new_job_step else IN_PLACE)
        if any(process.state in TERMINAL_STATES for process in processes):
            self._end_replica(number, State.FAILED, why)

    def _begin_attempt(self, number: int, level: str) -> None:
        """Records the start of a replica's ranks, and links their logs where a run has them."""
        processes = self._mesh.processes_of_replica(number)
        attempt = self._replica(number).attempt + 1
        self._training.sample(number, last=True)
        self._training.progress.started(number, attempt)
        self.record(
            Kind.RANKS_STARTED,
            number,
            attempt=attempt,
            rung=level,
            ranks=len(processes),
            pids=[process.pid for process in processes],
            recovered=number not in self._mesh.coupled,  # otherwise its next progress shows that
        )
        paths = self._mesh.paths
        for rank, process in enumerate(processes):
            log = paths.worker_log(process.index, process.incarnation)
            self._files.thread.post(partial(_link, paths.rank_log(number, attempt, rank), log))

    def process_failed(self, process: MeshProcess, failure: MeshFailure, output: str) -> None:
        number, rank = self._mesh.rank_of(process)
        self._training.sample(number, last=True)
        if not self._replica(number).attempt:  # the replica may never start
            self._files.thread.post(partial(_link, self._mesh.paths.rank_log(number, 1, rank), Path(failure.log)))
        self.record(
            Kind.RANK_FAILED,
            number,
            attempt=self._replica(number).attempt,
            rank=rank,
            host=failure.host,
            what=f"rank {rank} {'was ' if failure.signal else ''}{failure.cause}",
            code=-failure.signal if failure.signal else failure.code,
            signal=signal_name(failure.signal) if failure.signal else None,
            log=failure.log,
            traceback=output,
        )

    def tail(self, log: Path) -> str:
        """Returns a log's ECC error or its end, or '' rather than hold up the recovery on a stalled file system."""
        tail: list[str] = []
        if self._files.thread.busy_for < LOG_READ_TIMEOUT:
            self._files.thread.post(lambda: tail.append(postmortem.ecc_error(log) or postmortem.tail(log)))
            self._files.thread.drain(LOG_READ_TIMEOUT)
        return "".join(tail)

    def host_failed(self, slot: MeshSlot, cause: str, silence: float | None) -> None:
        """Records a node's failure. `silence` is the time since its last heartbeat, or None if its job step exited."""
        number = self._mesh.replica_of_slot(slot)
        self._training.sample(number, last=True)
        if silence is None:
            self.record(Kind.STEP_EXITED, number, code=None, host=slot.host, what=cause)
        else:
            self.record(Kind.AGENT_LOST, number, host=slot.host, age=silence, what=cause)

    def given_up(self, failure: MeshFailure, process: MeshProcess) -> None:
        number, _ = self._mesh.rank_of(process)
        self._end_replica(number, State.FAILED, failure.report())

    # Processes that train (agentless_rank.py)

    def seconds_since_progress(self, number: int) -> float:
        """Returns the time since the first progress of the replica's last attempt that has made any."""
        return self._clock() - self._replica(number).progressed

    def has_finished(self, number: int) -> bool:
        return self._replica(number).state is State.FINISHED

    def has_committed(self, number: int) -> bool:
        return self._replica(number).committed is not None

    def why_left_behind(self, number: int, seconds: float) -> str | None:
        """Returns why `slurm-ft run` would stop a replica whose peer has finished `seconds` ago, or None."""
        self._events.flush_commits()
        replica = self._replica(number)
        replica = replace(replica, attempt=replica.attempt - self._earlier_attempts.get(number, 0))
        state = replace(self._events.state, first_done=0.0, last_departure=0.0, uses_torchft=True)
        return why_left_behind(seconds, replica, state, self._mesh.policy)

    def why_outdated(self, number: int, peers: Collection[int], request: protocol.Confirm) -> str | None:
        """Returns why `slurm-ft run` would refuse this commit of a replica, or None."""
        self._events.flush_all_commits()
        members = [peer for peer in peers if self.torchft_id(peer)]
        proposal = proposal_of(number, request, self._training.progress)
        newer = holders.newer_holders(proposal, members, self._events.state)
        return holders.describe(newer[0]) if newer else None

    def left_behind(self, number: int, why: str) -> None:
        self._left_behind[number] = why

    def torchft_id(self, number: int) -> str | None:
        return self._training.progress.of(number).member

    def on_report(self, process: MeshProcess, report: Any) -> None:
        """Records a rank's report, as the controller would."""
        number, _ = self._mesh.rank_of(process)
        if report["type"] == "rank_started":
            self._left_behind.pop(number, None)
            if self.has_finished(number):  # the same processes begin another training
                self._earlier_attempts[number] = self._replica(number).attempt
                self._begin_attempt(number, "")
        report["attempt"] = self._replica(number).attempt
        now = time.monotonic()
        if report["type"] == "progress":
            self._training.on_progress(number, report, now)
        elif report["type"] == "weights":
            self._weights.add(number, report, now)
        elif report["type"] not in ("rank_started", "confirm"):  # those are for the mesh's supervisor
            self._training.on_report(number, self._mesh.slot_of(process).host, report, now)


def _link(link: Path, log: Path) -> None:
    link.parent.mkdir(parents=True, exist_ok=True)
    link.unlink(missing_ok=True)
    link.symlink_to(os.path.relpath(log, link.parent))

"""Turns the packets and exits of a node's ranks into reports, for one attempt: one start of the replica's ranks.

Two failures show in no exit code. A training may die behind a wrapper which exits with code 0, as in
`python train.py; echo done`. And the worker loop of a Monarch job, or the rank that runs it, may freeze
(monarch/rank.py).

If a thread or an exit handler keeps a failed rank alive, the rank counts as failed 3 s after an uncaught exception, or
30 s after `sys.exit()` with an error.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import signal
import time
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import cast

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.checkpoints import NodeCheckpoints
from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.heartbeat_reports import ProtectionReports
from slurm_ft.agent.jit import JitWrites
from slurm_ft.agent.pauses import Pauses
from slurm_ft.agent.positions import PositionReport
from slurm_ft.agent.rank_logs import POSTMORTEM_TIMEOUT, RankLogs
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.work_watch import FinishWatch, StartupWatch
from slurm_ft.core.phases import AFTER_TRAINING, TRAIN
from slurm_ft.core.preset import ADDED_ARGUMENTS
from slurm_ft.core.spec import Policy, RunSpec
from slurm_ft.errors import EXIT_FAILED, EXIT_PERMANENT
from slurm_ft.node.oom import OomWatch
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import read_rank_failure
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread
from slurm_ft.wire import rank_packets
from slurm_ft.wire.protocol import AgentMessage, Heartbeat, Packet, RankDone, RankFailed

URGENT_PACKETS = ("waits", "can_save", "paused")
"""Packets whose news travels in heartbeats, and must not wait for the next regular one."""

SIGKILL_CODES = (-signal.SIGKILL, 128 + signal.SIGKILL)
"""The exit codes of a killed rank, and of a shell that wraps one."""

MIN_LATE_CHECKS = 3
"""Time alone proves nothing: the agent may have been suspended along with the rank."""


class Attempt:
    """Turns the packets and exits of this node's ranks into reports.

    The agent replaces the object at each start, so nothing of a failed attempt leaks into the next one. Attempt 0 is
    the time before the first start. `ranks` returns the node's processes, which outlive the attempts.
    """

    def __init__(
        self,
        number: int,
        index: int,
        spec: RunSpec,
        link: ControllerLink,
        socket: RankSocket,
        ranks: Callable[[], Ranks],
        exits: ExitReports,
    ) -> None:
        self.number = number
        self.exits = exits
        self._index = index
        self._link = link
        self._socket = socket
        self._ranks = ranks
        self._local_ranks: list[int] = []  # shared with `checkpoints` and `pauses`, so it is changed in place
        self._wrapped = _WrappedTrainings()
        self._programs = _WrappedPrograms()
        self._trains_unattached = False
        self.aggregator = ReportAggregator(number, link.report, link.outbox.add_commits, link.heartbeat_interval)
        self.protection = ProtectionReports(index == 0, link.request_heartbeat)
        self.pauses = Pauses(self._local_ranks, socket.broadcast)
        self.checkpoints = NodeCheckpoints(
            attempt=number,
            index=index,
            ranks=self._local_ranks,
            save_signal=spec.replica.save_signal,
            send_to_rank=socket.send,
            signal_rank=lambda signum, rank: ranks().signal_if_handled(signum, rank),
            report=link.report,
        )
        self.jit = JitWrites(
            attempt=number,
            stall_timeout=spec.policy.jit_timeout,
            socket=socket,
            running=lambda: ranks().numbers,
            report=link.report,
            on_change=link.request_heartbeat,
        )
        self.positions = PositionReport(number, socket, spec.policy.agent_timeout)
        self.startup: StartupWatch | None = None
        self.unreported_exits = 0
        self._has_succeeded = False  # whether the last rank of this node has exited with code 0
        self._link_down_until = -math.inf
        self._serves_mesh = is_mesh_worker(spec.replica.command)  # until its client closes the mesh
        self._waiting_for_calls: set[int] = set()  # the workers of a mesh that are outside of `as_rank`
        self._worker_loop = WorkerLoopWatch(spec.policy)
        self.finishing = FinishWatch(socket, ranks, sends_heartbeats=self._serves_mesh)
        self.set_ranks_per_host(spec.replica.ranks_per_host)

    @property
    def first_rank(self) -> int:
        return self._local_ranks[0]

    @property
    def needs_snapshot(self) -> bool:
        """Whether a stop must request a snapshot. Ranks that write a just-in-time checkpoint need none."""
        return self.pauses.serves_stops and self.jit.state in ("", "listening")

    @property
    def is_between_trainings(self) -> bool:
        """Whether all ranks are workers of a mesh that are outside of `as_rank`, and could take a call."""
        if not self._have_all_left_training:
            return False
        for pid in self._ranks().pids.values():
            stat = procfs.live_stat(pid)
            if stat is not None and stat.is_stopped:
                return False
        return True

    @property
    def _have_all_left_training(self) -> bool:
        return len(self._waiting_for_calls) == len(self._local_ranks)

    def request_checkpoint(self, id: str) -> None:
        """Asks the running ranks to save. `id` identifies the controller's request."""
        self.checkpoints.request(id, self._ranks().numbers, self.needs_snapshot, is_armed=self.jit.state == "armed")

    async def store_before_stop(self, to_storage: bool, run_ends: bool) -> None:
        """Waits for the just-in-time checkpoint. If the run ends, a deferred save signal follows it, once."""
        signalled = self.checkpoints.deferred if run_ends else set()
        self.checkpoints.deferred = set()
        await self.jit.write(to_storage, signalled)

    def set_ranks_per_host(self, count: int) -> None:
        """Numbers this node's ranks. A launcher may do that again, with ranks that have not registered yet."""
        self._local_ranks[:] = range(self._index * count, (self._index + 1) * count)
        self.aggregator.first_rank = self.first_rank
        self.checkpoints.savers.clear()

    def take_link_down(self, seconds: float) -> None:
        """Injects the fault `link` into all ranks. Those that are still starting get it with their Manager."""
        self._link_down_until = time.monotonic() + seconds
        for rank in self._socket.ranks():
            self._socket.send(rank, {"type": "link", "seconds": seconds})

    def on_packet(self, rank: int, packet: Packet) -> None:
        """Routes a rank's packet (wire/rank_packets.py) to the part of the attempt that handles it."""
        self.pauses.observe(rank, packet)
        self._wrapped.observe(rank, packet)
        self._programs.observe(rank, packet)
        kind = packet.get("type")
        match kind:
            # Checkpoints
            case "checkpoint":
                self.checkpoints.on_checkpoint(rank, cast(rank_packets.Checkpoint, packet))
            case "storage":
                self.checkpoints.on_storage(rank, packet["busy"])
            case "can_save":
                self.checkpoints.on_can_save(rank, cast(rank_packets.CanSave, packet))
            case "defers_signal":
                self.checkpoints.may_defer.add(rank)
            case "jit":
                self.jit.handle_packet(rank, packet)
            case "protection":
                self.protection.handle_packet(rank, packet)
            case "paused":  # a move must not interrupt a checkpoint in the background
                self.checkpoints.announce(after=0.0)

            # Failures
            case "refused":
                self.aggregator.flush(last=True)
                self._link.report(self.exits.refusal(rank, self.first_rank, str(packet.get("what"))))
            case "rehearsal":
                self.aggregator.flush(last=True)
                self._link.report(self.exits.rehearsal(rank, self.first_rank, str(packet.get("why"))))
            case "resume_arguments":
                self.exits.resume_arguments[rank] = str(packet.get("text"))
            case "flight_records":
                self._on_flight_records(rank, cast(rank_packets.FlightRecords, packet))
            case "crashed":
                self._ranks().crashed(rank, packet["code"], packet["m"])

            # Meshes
            case "mesh_worker":
                self._on_mesh_worker(rank, cast(rank_packets.MeshWorker, packet))
            case "mesh_request":
                self._on_mesh_request(cast(rank_packets.MeshRequest, packet))
            case "worker_loop":
                self._worker_loop.on_packet(cast(rank_packets.WorkerLoop, packet), time.monotonic())

            # Training
            case "confirm" | "sync_failed" | "final_save":
                self._forward_question(packet)
            case "member":
                self._on_member(rank, packet)
            case _:
                self.aggregator.handle_packet(rank, packet)
        if kind in URGENT_PACKETS:
            self._link.request_heartbeat()

    def _forward_question(self, packet: Packet) -> None:
        """Sends a rank's question to the controller, once. The rank repeats it until it has a reply."""
        self._link.outbox.flush()  # the controller must know of the commits before it
        self._link.send(cast(AgentMessage, {**packet, "attempt": self.number}))

    def _on_member(self, rank: int, packet: Packet) -> None:
        """Handles the news that a rank has created its torchft Manager."""
        self.aggregator.handle_packet(rank, packet)
        self.finishing.sends_heartbeats = True
        link_down_for = self._link_down_until - time.monotonic()
        if link_down_for > 0:
            self._socket.send(rank, {"type": "link", "seconds": link_down_for})

    def _on_flight_records(self, rank: int, packet: rank_packets.FlightRecords) -> None:
        self.positions.on_records(rank, packet)
        if packet["timed_out"]:  # the controller will ask the other nodes for their records too
            self._link.report({"type": "collective_timeout", "attempt": self.number})

    def _on_mesh_worker(self, rank: int, packet: rank_packets.MeshWorker) -> None:
        """Records that a worker has entered or left `as_rank`. The end of its training is reported as `rank_done`."""
        if packet["state"] == "training":
            self._waiting_for_calls.discard(rank)
            return
        self._waiting_for_calls.add(rank)
        if packet["state"] == "finished":
            if self._have_all_left_training:
                self.checkpoints.close()
            self.aggregator.flush(last=True)
            self._link.report({"type": "rank_done", "attempt": self.number, "rank": rank, "serves": True})

    def _on_mesh_request(self, packet: rank_packets.MeshRequest) -> None:
        """Notes that the client closes its mesh, or reports a failure so that the controller restarts the replica."""
        if packet["attempt"] != self.number:
            return
        if packet["request"] == "close":
            self._serves_mesh = False
            return
        if error := packet["error"]:
            rank_exit = Exit(error["rank"], EXIT_FAILED, time.monotonic())
            report = self.exits.failure(rank_exit, self.first_rank, traceback=error["traceback"])
            report["what"] = error["what"]
        else:
            report = self.exits.rehearsal(self.first_rank, self.first_rank, "restarted on request")
            report["requested"] = True
        self._link.report(report)

    def on_exit(self, rank_exit: Exit) -> Exit:
        """Reports all that the rank has said, which must precede its exit in the event log.

        Returns the exit to pass to `report_exit`. That is a failure if a wrapper has hidden the death of its training.
        """
        self._socket.drain(rank_exit.rank)
        if rank_exit.code == 0 and self._has_died_behind_wrapper(rank_exit.rank):
            rank_exit = replace(rank_exit, code=EXIT_FAILED, hidden_by_wrapper=True)
        last_rank_succeeded = rank_exit.code == 0 and not self._ranks().numbers
        if last_rank_succeeded:
            self._has_succeeded = True
            self.checkpoints.close()
        self.aggregator.flush(last=True)
        return rank_exit

    def _has_died_behind_wrapper(self, rank: int) -> bool:
        """Beside a training, other programs are helpers. So are those that the rank's own Python starts."""
        if self._wrapped.has_begun(rank):
            return self._wrapped.has_died(rank)
        are_helpers = self._trains_unattached or rank in self._socket.unwrapped
        return not are_helpers and self._programs.has_died(rank)

    def on_unattached_training(self, reason: str) -> None:
        """Handles the news that rank 0 trains without slurm-ft's hooks."""
        self._trains_unattached = True
        self.protection.on_unattached(reason)

    def report_dying_ranks(self) -> None:
        """Reports the ranks that have crashed but not exited, before a failed attempt is ended.

        A rank that is slow to exit may be the cause of the failure.
        """
        ranks = self._ranks()
        for rank in ranks.numbers:
            self._socket.drain(rank)
            if crash := self._socket.crash_of(rank):
                ranks.crashed(rank, crash["code"], crash["m"])
            elif self._wrapped.has_died(rank) and not self._socket.has_training(rank):
                ranks.died_behind_wrapper(rank)

    async def report_exit(self, rank_exit: Exit) -> None:
        """Sends `rank_done` or `rank_failed` to the controller. Any exit from an open mesh is a failure."""
        if rank_exit.code == 0 and self._serves_mesh:
            self._link.report(self.exits.failure(rank_exit, self.first_rank, "its mesh is still open"))
            return
        self.unreported_exits += 1
        report = await self.exits.describe(rank_exit, self.first_rank, self._ranks().logs)
        self.unreported_exits -= 1
        if report["type"] == "rank_failed" and rank_exit.rank in self._waiting_for_calls:
            report["outside_training"] = True
        self._link.report(report)

    def _report_frozen_worker_loop(self) -> None:
        """Reports a hang if the rank runs a Monarch worker loop that has stopped responding."""
        now = time.monotonic()
        silence = self._worker_loop.check(now)
        if silence is None or not self._ranks().numbers:
            return
        report = self.exits.failure(Exit(self.first_rank, EXIT_FAILED, now - silence), self.first_rank)
        report["what"] = f"hang: its worker loop has been frozen for {silence:.0f} s"
        report["hung"] = True
        self._link.report(report)

    def add_status(self, heartbeat: Heartbeat) -> None:
        """Adds the attempt's fields to a heartbeat. First reports a frozen Monarch worker loop as a hang."""
        self._report_frozen_worker_loop()
        if savers := self.checkpoints.savers:
            heartbeat["saver"] = savers[min(savers)]
        storage_wait = self.checkpoints.storage_wait()
        if storage_wait is not None:
            heartbeat["storage_wait"] = storage_wait
        if jit := self.jit.state:
            heartbeat["jit"] = jit
        if self.protection.descriptions:
            heartbeat["protection"] = self.protection.descriptions
        if self.startup is not None and self.startup.status:
            heartbeat["startup"] = self.startup.status
        if self.finishing.works:
            heartbeat["works"] = True
        if self.is_between_trainings or self._has_succeeded:  # it is no hang to wait for the logs
            heartbeat["outside_training"] = True
        self.pauses.add_status(heartbeat)  # reads "jit"


# --- Describing an exit -----------------------------------------------------------------------------------------------


@dataclass
class ExitReports:
    """Builds the reports of one attempt. `gpus` are the bus IDs of the job step's GPUs, in the order of the ranks."""

    paths: RunPaths
    replica: int
    attempt: int
    host: str
    gpus: Sequence[str]
    oom: OomWatch
    files: IOThread
    injected: set[int] = field(default_factory=set)
    """The ranks that have received an injected fault."""
    resume_arguments: dict[int, str] = field(default_factory=dict)
    """What slurm-ft has added to the command of each rank that has yet to make a step."""

    async def describe(self, rank_exit: Exit, first_rank: int, logs: RankLogs) -> RankDone | RankFailed:
        """Returns the report of an exit, with the traceback if that can be read in time.

        `first_rank` is the lowest rank on this node.
        """
        if rank_exit.code == 0:
            await logs.flush()  # without a timeout: this report may end the job, and the output would be lost
            return {"type": "rank_done", "attempt": self.attempt, "rank": rank_exit.rank}
        message = ""
        traceback = ""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                message, traceback = await self._read_failure(rank_exit.rank, logs)
        return self.failure(rank_exit, first_rank, message, traceback)

    async def _read_failure(self, rank: int, logs: RankLogs) -> tuple[str, str]:
        await logs.flush()
        return await self.files.do(partial(read_rank_failure, self.paths, self.replica, self.attempt, rank))

    def refusal(self, rank: int, first_rank: int, what: str) -> RankFailed:
        """Describes a rank that refuses to continue the training, and has not exited yet."""
        report = self.failure(Exit(rank, EXIT_PERMANENT, time.monotonic()), first_rank)
        report["what"] = what
        report["refused"] = True
        return report

    def rehearsal(self, rank: int, first_rank: int, what: str) -> RankFailed:
        """Describes a rank that waits to be restarted, and marks its failure as injected.

        If the rank exited instead, its wrapper could run the next command.
        """
        self.injected.add(rank)
        report = self.failure(Exit(rank, -signal.SIGTERM, time.monotonic()), first_rank)
        report["what"] = what
        return report

    def failure(self, rank_exit: Exit, first_rank: int, message: str = "", traceback: str = "") -> RankFailed:
        """Describes a failed rank. `message` and `traceback` are those of its error, if it has left any."""
        rank = rank_exit.rank
        oom_kill = self._find_oom_kill(rank_exit, has_raised=bool(message))
        what = self._describe_cause(rank_exit, oom_kill)
        if message:
            what += f": {message}"
        report: RankFailed = {
            "type": "rank_failed",
            "attempt": self.attempt,
            "rank": rank,
            "host": self.host,
            "what": what,
            "code": rank_exit.code,
            "signal": rank_exit.signal_name,
            "age": time.monotonic() - rank_exit.at,
            "log": str(self.paths.rank_log(self.replica, self.attempt, rank)),
            "traceback": traceback,
        }
        if rank_exit.wrapper_runs:
            report["code"] = None
            report["behind_wrapper"] = True
        if self.gpus:
            report["gpu"] = self.gpus[(rank - first_rank) % len(self.gpus)]
        if oom_kill:
            report["oom"] = True
            if self.oom.has_hit_job():
                report["job_oom"] = True
        if rank in self.injected:
            report["injected"] = True
        return report

    def _find_oom_kill(self, rank_exit: Exit, has_raised: bool) -> str | None:
        """Returns a phrase such as "by the OOM killer" if that is what has ended the rank."""
        if rank_exit.rank in self.injected:
            return None
        # While its wrapper runs, the exit code of the training is unknown.
        vanished_behind_wrapper = rank_exit.wrapper_runs and not has_raised
        if rank_exit.code in SIGKILL_CODES or vanished_behind_wrapper:
            return self.oom.describe_kill() or None
        return None

    def _describe_cause(self, rank_exit: Exit, oom_kill: str | None) -> str:
        if oom_kill:
            return f"rank {rank_exit.rank} was killed {oom_kill}"
        added = self.resume_arguments.get(rank_exit.rank)
        if added and rank_exit.code > 0:  # the program may have rejected them
            return f"{rank_exit.description} {ADDED_ARGUMENTS} `{added}`"
        return rank_exit.description


# --- Failures that no exit shows --------------------------------------------------------------------------------------


class _WrappedTrainings:
    """Follows the packets of one attempt. A process behind a wrapper says when it starts to train and when it succeeds.

    Only a rank's latest training counts, so a wrapper may retry. It may also ignore a failure after the training loop.
    A forked child's success ends only its own training, and its parent's success ends all.
    """

    def __init__(self) -> None:
        self._running: dict[int, set[int]] = defaultdict(set)  # by rank, the `child` of each training
        self._begun: set[int] = set()
        self._after_loop: set[int] = set()

    def observe(self, rank: int, packet: Packet) -> None:
        kind = packet.get("type")
        if kind == "wrapped_training" and packet.get("running"):
            self._begun.add(rank)
            self._running[rank].add(packet.get("child", 0))
            self._after_loop.discard(rank)
        elif kind == "wrapped_training" and packet.get("child"):
            self._running[rank].discard(packet["child"])
        elif kind == "wrapped_training":
            self._running[rank].clear()
        elif kind == "progress" and packet.get("phase") == AFTER_TRAINING:
            self._after_loop.add(rank)
        elif kind == "progress" and packet.get("phase") == TRAIN:
            self._after_loop.discard(rank)

    def has_begun(self, rank: int) -> bool:
        return rank in self._begun

    def has_died(self, rank: int) -> bool:
        """Returns whether the training of a rank was cut short, given that its process has exited."""
        return bool(self._running[rank]) and rank not in self._after_loop


class _WrappedPrograms:
    """Follows the Python programs of a wrapper in which nothing was seen to train.

    The main program is the one that comes nearest to a training, and a wrapper may tolerate the failure of the others.
    Of several that come equally near, one success is enough: nothing tells which of them is only a helper.
    """

    def __init__(self) -> None:
        self._reached: dict[int, int] = {}  # by rank, the highest stage of any program
        self._succeeded: dict[int, int] = {}  # the same for those that have succeeded

    def observe(self, rank: int, packet: Packet) -> None:
        if packet.get("type") == "wrapped_program":
            stages = self._succeeded if packet["succeeded"] else self._reached
            stages[rank] = max(packet["stage"], stages.get(rank, 0))

    def has_died(self, rank: int) -> bool:
        """Returns whether the main program of a rank was cut short, given that its wrapper has exited."""
        return self._reached.get(rank, -1) > self._succeeded.get(rank, -1)


class WorkerLoopWatch:
    """Times the signs of life of a worker loop, once the rank has reported one. `now` is monotonic time."""

    def __init__(self, policy: Policy) -> None:
        self._policy = policy
        self._heard_at: float | None = None
        self._late_checks = 0

    def on_packet(self, packet: rank_packets.WorkerLoop, now: float) -> None:
        self._heard_at = now if packet["runs"] else None
        self._late_checks = 0

    def check(self, now: float) -> float | None:
        """Returns the seconds of silence once they prove a failure, and else None. Call it at each heartbeat."""
        if self._heard_at is None or self._policy.hang_after <= 0:
            return None
        silence = now - self._heard_at
        if silence > self._policy.agent_timeout:
            self._late_checks += 1
        return silence if self._late_checks == MIN_LATE_CHECKS else None

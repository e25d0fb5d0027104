"""The agent's event loop: executes the controller's commands and reports rank exits, progress and heartbeats.

Ranks keep running while the controller is unreachable, and the agents start a new head if needed (failover.py). After
`orphan_timeout` without a controller, the agent stops its ranks and exits. Messages from a controller whose epoch is
older than the newest known one are rejected and do not count as a heartbeat.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
import time
from collections.abc import Coroutine
from dataclasses import replace
from functools import partial
from typing import Any, cast

from slurm_ft import env
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.checkpoints import NodeCheckpoints
from slurm_ft.agent.failover import HeadFailover
from slurm_ft.agent.jit import JitWrites
from slurm_ft.agent.keeper_requests import KeeperRequests
from slurm_ft.agent.launched import LaunchedRanks
from slurm_ft.agent.layout_reports import LayoutReports
from slurm_ft.agent.leftovers import Cleaner
from slurm_ft.agent.lighthouse_proxy import LighthouseProxy
from slurm_ft.agent.network import free_port
from slurm_ft.agent.outbox import Outbox
from slurm_ft.agent.pauses import Pauses
from slurm_ft.agent.planner import Planner, RankPlan
from slurm_ft.agent.protection_reports import ProtectionReports
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Exit, Ranks, create_logs
from slurm_ft.agent.stacks import dump_stacks
from slurm_ft.agent.unattached import WARNING_KEY, AttachmentWatch
from slurm_ft.agent.wrapped_trainings import WrappedTrainings
from slurm_ft.core.move_state import Method
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.timeouts import until_heartbeat
from slurm_ft.errors import EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT
from slurm_ft.faults.inject import inject
from slurm_ft.launch.clusters import backend_of
from slurm_ft.launch.health_check import check_argv, check_environment, check_host
from slurm_ft.node.gpu_visibility import bus_ids
from slurm_ft.node.gpus import all_gpus
from slurm_ft.node.oom import OomWatch
from slurm_ft.node.rank_command import needs_launcher_hook
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import read_rank_failure
from slurm_ft.slurm import job_signals
from slurm_ft.train.runtime.progress import STACKS_SIGNAL
from slurm_ft.util.aio import wait_for
from slurm_ft.util.files import read_json
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry
from slurm_ft.wire import rank_packets
from slurm_ft.wire.channel import AgentClient
from slurm_ft.wire.peer_stream import address_towards
from slurm_ft.wire.protocol import (
    AgentIdentity,
    Cleared,
    Command,
    Confirm,
    Confirmed,
    Heartbeat,
    Inject,
    LauncherStarted,
    LaunchRequest,
    Packet,
    Progress,
    RankDone,
    RankFailed,
    Report,
    Start,
)
from slurm_ft.wire.state_network import select_network

PROGRESS_INTERVAL = 0.25
FORK_POLL_INTERVAL = 0.05
RECONNECT_AFTER = 3.0
FENCE_CHECK_INTERVAL = 0.25
FENCE_AFTER = 1.75
FENCE_PROBE_TIMEOUT = 0.8
"""Seconds of controller silence before the agent probes the Lighthouse, and the timeout of that probe. Together they
must be short enough to fence a partitioned node before the controller declares it lost."""
POSTMORTEM_TIMEOUT = 2.0
"""Seconds to wait for a failed rank's traceback and log. After that, its exit is reported without them."""
STACK_DUMP_WAIT = 0.5
"""Seconds that ranks get to dump their stacks. The signal handler runs immediately, even while the GIL is held."""
HEALTH_CHECK_FRACTION = 0.5
"""Fraction of `agent_timeout` that a health check may take, so that it ends before the controller times out."""
RESTORE_FRACTION = 0.25
"""Fraction of `launch_timeout` after which ranks start although the compile caches are still being restored."""
FIRST_HEALTH_CHECK_FRACTION = 0.25
"""Extra time for the first health check of a job step, as a fraction of `launch_timeout`. No ranks are waiting yet."""


class Agent:
    """Supervises the ranks of one replica on one node."""

    def __init__(
        self, run_dir: str, replica: int, step: int, hosts: list[str], host: str, ranks: Ranks | None = None
    ) -> None:
        """A standby agent passes `ranks` to hand over its running zygote."""
        self._standby_ranks = ranks
        self._paths = RunPaths(run_dir)
        self._spec = RunSpec.from_json(retry(read_json, self._paths.spec))
        self._replica = replica
        self._hosts = hosts
        self._host = host
        self._index = hosts.index(host)
        self._identity: AgentIdentity = {"replica": replica, "step": step, "index": self._index, "host": host}
        self._client = AgentClient(self._paths, f"{replica}.{self._index}.{step}.{os.getpid()}".encode())
        self._socket = RankSocket(self._on_packet, self._on_launch_request)
        self._launched: LaunchedRanks | None = None
        self._local_ranks: list[int] = []  # this node's ranks in this attempt
        # Whether a launcher may change the number of ranks per node, and so their numbers.
        self._resizable = self._spec.replica.ranks_per_host == 1 and needs_launcher_hook(self._spec.replica.command)
        self._proxy = LighthouseProxy(self._paths.lighthouse)
        self._lighthouse = ""
        self._gpus: list[str] = []  # bus IDs of the job step's GPUs; device indexes differ between nodes
        self._attempt = 0
        self._rendezvous: tuple[str, int] = "", 0  # MASTER_ADDR and MASTER_PORT of this attempt
        self._port_reservation = contextlib.ExitStack()
        self._cleared = self._to_clear = 0
        self._injected: set[int] = set()  # ranks of this attempt that received an injected fault
        self._outbox = Outbox(self._client.send)
        self._aggregator = ReportAggregator(0, self._report, self._outbox.add_commits)
        self._pauses = Pauses(self._local_ranks, self._socket.broadcast)
        self._checkpoints = self._new_checkpoints()
        self._files = IOThread("files")  # the run folder's file system may hang
        self._cleaner = Cleaner(
            self._paths.root, host, replica, lambda: list(self._ranks.pids.values()), lambda: bool(self._gpus)
        )
        self._oom = OomWatch()
        self._last_address = ""
        self._last_received = time.monotonic()
        self._heartbeat_interval = 1.0  # seconds
        self._orphaned = False
        self._time_limit_warned = False
        self._heartbeat_due = asyncio.Event()  # set to send the next heartbeat early
        self._jit = self._new_jit_writes()
        self._layout = LayoutReports(self._socket.broadcast, self._heartbeat_due.set)
        self._protection = ProtectionReports(self._index == 0, self._heartbeat_due.set)
        self._attachment: AttachmentWatch | None = None
        self._wrapped = WrappedTrainings()
        self._keeper = KeeperRequests(self._paths, self._spec, host, self._heartbeat_due.set)
        self._start_done = asyncio.Event()  # set once this attempt has been started or canceled
        self._start_done.set()
        self._epoch = 0  # epoch of the newest known head
        self._controller_epoch = 0  # epoch of the last accepted message
        self._global_index = replica * len(hosts) + self._index
        self._failover = HeadFailover(
            self._paths, self._spec, self._global_index, host, self._silence, self._address, self._update_epoch
        )
        self._exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self) -> int:
        """Serves the controller until shutdown. Returns the agent's exit code."""
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, partial(self._on_signal, number))
        warning = job_signals.step_warning_signal(os.environ)
        for signum in job_signals.nonfatal_signals(os.environ):
            # Without `B:`, sbatch's --signal goes to the job steps and not to the head, so agents relay it.
            loop.add_signal_handler(signum, self._on_warning if signum == warning else lambda: None)
        gpus = await asyncio.to_thread(all_gpus)
        platform = next((gpu.platform for gpu in gpus), "")
        self._gpus = bus_ids(os.environ, gpus, platform)
        self._lighthouse = await self._proxy.start()
        self._planner = Planner(
            paths=self._paths,
            spec=self._spec,
            replica=self._replica,
            hosts=self._hosts,
            index=self._index,
            socket=self._socket.name,
            lighthouse=self._lighthouse,
            platform=platform,
            gpus=len(gpus),
            bus_ids=self._gpus,
        )
        self._ranks = (
            self._standby_ranks
            if self._standby_ranks is not None
            else Ranks(self._on_rank_exit, self._planner.preload())
        )
        self._ranks.on_exit = self._on_rank_exit
        self._ranks.attached_pid = self._socket.attached_pid
        healthy, _ = await asyncio.gather(self._check_health(), self._prepare_node())
        if healthy:
            self._send_hello()
            self._spawn(self._receive_loop())
            self._spawn(self._heartbeat_loop())
            self._spawn(self._heartbeat_on_connect())
            self._spawn(self._progress_loop())
            self._spawn(self._cleaner.watch())
            self._spawn(self._failover.watch())
            self._spawn(self._failover.watch_slurmctld())
            if self._lighthouse:
                self._spawn(self._fencing_loop())
        code = await self._exit_code
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._ranks.close()
        await self._proxy.close()
        self._socket.close()
        self._aggregator.flush()
        self._outbox.flush()  # the commits since the last heartbeat
        self._port_reservation.close()
        self._client.send({"type": "leaving", "code": code})
        self._client.close()
        return code

    async def _prepare_node(self) -> None:
        """Selects the network for state and restores the compile caches, while the zygote imports the program."""
        spec = self._spec
        if spec.replicas > 1 and not backend_of(spec.cluster).is_one_machine:
            environ = {**os.environ, **spec.replica.environment}
            nodes = spec.hosts - spec.spares
            select = partial(select_network, self._paths, environ, self._host, "agent", self._address(), nodes)
            self._planner = replace(self._planner, network=await self._files.do(select))
        if cache := self._planner.compile_cache:
            await cache.restore(spec.policy.launch_timeout * RESTORE_FRACTION)
            self._spawn(cache.keep_published(self._replica, lambda: self._aggregator.trained))

    def _new_checkpoints(self) -> NodeCheckpoints:
        return NodeCheckpoints(
            attempt=self._attempt,
            index=self._index,
            ranks=self._local_ranks,
            save_signal=self._spec.replica.save_signal,
            send_to_rank=self._socket.send,
            signal_rank=self._signal_rank,
            report=self._report,
        )

    def _new_jit_writes(self) -> JitWrites:
        return JitWrites(
            self._attempt,
            self._spec.policy.jit_timeout,
            self._socket,
            lambda: self._ranks.numbers,
            self._report,
            self._heartbeat_due.set,
        )

    def _address(self) -> str:
        """Returns this node's address on the route to the controller, cached in case the run folder is unavailable."""
        try:
            self._last_address = address_towards(self._paths.endpoint.read_text())
        except OSError:
            if not self._last_address:
                self._last_address = address_towards(retry(self._paths.endpoint.read_text))
        return self._last_address

    def _offer_port(self) -> int:
        """Reserves the rendezvous port of the next attempt, and releases the previous one."""
        with self._port_reservation.pop_all():
            return free_port(self._port_reservation)

    def _silence(self) -> float:
        """Returns the seconds since the controller's last message, discounting any heartbeat interval beyond 1 s."""
        return max(0.0, time.monotonic() - self._last_received - (self._heartbeat_interval - 1.0))

    def _update_epoch(self, epoch: int) -> None:
        self._epoch = max(self._epoch, epoch)

    def _on_signal(self, number: int) -> None:
        self._spawn(self._shut_down(self._spec.policy.stop_grace, 128 + number))

    def _on_warning(self) -> None:
        self._time_limit_warned = True
        self._heartbeat_due.set()

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in the background. An exception in it terminates the agent."""
        task = asyncio.ensure_future(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and task.exception() is not None and not self._exit_code.done():
            self._exit_code.set_exception(task.exception() or RuntimeError())

    # Reports to the controller

    def _send_hello(self) -> None:
        self._client.send(
            {
                "type": "hello",
                **self._identity,
                "address": self._address(),
                "port": self._offer_port(),
                "step_id": os.environ.get("SLURM_STEP_ID", ""),
                "agent_pid": os.getpid(),
                "attempt": self._attempt,
                "meet": self._rendezvous,
                "gpus": self._gpus,
                "first": self._outbox.first,
                "lost": self._outbox.lost,
                "warning": self._planner.network.warning,
                "jit": self._jit.state,
            }
        )

    def _report(self, message: Report | Progress) -> None:
        """Sends a report through the outbox, which guarantees delivery.

        Progress bypasses the outbox, because the next sample replaces a lost one. Batched commits are flushed first to
        preserve the order.
        """
        if message["type"] == "progress":
            self._outbox.flush()
            self._client.send(message)
        elif self._resizable:  # the controller cannot tell the node from the rank's number
            self._outbox.send(cast(Report, {**message, "index": self._index}))
        else:
            self._outbox.send(message)

    def _on_launch_request(self, connection: socket.socket, request: LaunchRequest) -> None:
        if self._launched is None:
            connection.close()
        else:
            self._spawn(self._launched.serve(connection, request))

    def _on_launcher_started(self, report: LauncherStarted) -> None:
        if report["stage"] and self._resizable:
            self._checkpoints.savers.clear()
            self._set_rank_count(report["ranks_per_host"])
        self._report(report)

    def _set_rank_count(self, count: int) -> None:
        self._local_ranks[:] = range(self._index * count, (self._index + 1) * count)  # shared with self._checkpoints
        self._aggregator.first_rank = self._local_ranks[0]

    def _on_rank_exit(self, rank_exit: Exit) -> None:
        self._socket.drain(rank_exit.rank)
        if rank_exit.code == 0 and self._wrapped.has_died(rank_exit.rank):
            rank_exit = replace(rank_exit, code=EXIT_FAILED, hidden_by_wrapper=True)
        if self._attachment is not None:
            self._attachment.on_exit()
        if rank_exit.code == 0 and not self._ranks.numbers:
            self._checkpoints.close()
        self._aggregator.flush(last=True)
        self._spawn(self._report_exit(rank_exit, self._attempt))

    async def _report_exit(self, rank_exit: Exit, attempt: int) -> None:
        """Reports a rank's exit, with its traceback if that can be read in time."""
        details = "", ""
        if rank_exit.code:
            with contextlib.suppress(TimeoutError):
                read = self._files.do(partial(read_rank_failure, self._paths, self._replica, attempt, rank_exit.rank))
                details = await wait_for(read, POSTMORTEM_TIMEOUT)
        self._report(self._exit_message(rank_exit, attempt, *details))

    def _exit_message(self, rank_exit: Exit, attempt: int, message: str, traceback: str) -> RankDone | RankFailed:
        if rank_exit.code == 0:
            return {"type": "rank_done", "attempt": attempt, "rank": rank_exit.rank}
        log = self._paths.rank_log(self._replica, attempt, rank_exit.rank)
        local = rank_exit.rank - self._aggregator.first_rank
        killed = rank_exit.code in (-signal.SIGKILL, 128 + signal.SIGKILL) and rank_exit.rank not in self._injected
        oom_reason = self._oom.describe_kill() if killed else ""
        description = f"rank {rank_exit.rank} was killed {oom_reason}" if oom_reason else rank_exit.description
        report: RankFailed = {
            "type": "rank_failed",
            "attempt": attempt,
            "rank": rank_exit.rank,
            "host": self._host,
            "what": f"{description}: {message}" if message else description,
            "code": rank_exit.code,
            "signal": rank_exit.signal_name,
            "age": time.monotonic() - rank_exit.at,
            "log": str(log),
            "traceback": traceback,
        }
        if self._gpus:
            report["gpu"] = self._gpus[local % len(self._gpus)]
        if oom_reason:
            report["oom"] = True
        if rank_exit.rank in self._injected:
            report["injected"] = True
        return report

    def _report_refusal(self, rank: int, what: str) -> None:
        self._aggregator.flush(last=True)
        failure = self._exit_message(Exit(rank, EXIT_PERMANENT, time.monotonic()), self._attempt, "", "")
        self._report(cast(RankFailed, {**failure, "what": what, "refused": True}))

    def _on_packet(self, rank: int, packet: Packet) -> None:
        self._pauses.observe(rank, packet)
        self._wrapped.observe(rank, packet)
        if packet.get("type") == "checkpoint":
            self._checkpoints.on_checkpoint(rank, cast(rank_packets.Checkpoint, packet))
        elif packet.get("type") == "can_save":
            self._checkpoints.on_can_save(rank, cast(rank_packets.CanSave, packet))
        elif packet.get("type") == "jit":
            self._jit.handle_packet(rank, packet)
        elif packet.get("type") == "replica_use":
            self._layout.handle_packet(packet)
        elif packet.get("type") == "protection":
            self._protection.handle_packet(rank, packet)
        elif packet.get("type") == "keeper":
            self._spawn(self._provide_keeper(rank, self._attempt))
        elif packet.get("type") == "paused":  # a move must not interrupt a checkpoint in the background
            self._checkpoints.announce(after=0.0)
        elif packet.get("type") == "refused":
            self._report_refusal(rank, str(packet.get("what")))
        elif packet.get("type") == "crashed":
            self._ranks.crashed(rank, packet["code"], packet["m"])
        elif packet.get("type") == "confirm":
            fields = {name: packet[name] for name in ("id", "received", "step", "members")}
            self._client.send(cast(Confirm, {"type": "confirm", **fields}))
        else:
            self._aggregator.handle_packet(rank, packet)
        if packet.get("type") in ("waits", "can_save", "paused"):
            self._heartbeat_due.set()

    async def _provide_keeper(self, rank: int, attempt: int) -> None:
        path = await self._keeper.get()
        if attempt == self._attempt:
            self._socket.send(rank, {"type": "keeper", "path": path})

    def _signal_rank(self, number: int, rank: int) -> bool:
        return self._ranks.signal_if_handled(number, rank)

    def _watch_attachment(self, attempt: int) -> None:
        def warn(text: str) -> None:
            self._report({"type": "warning", "attempt": attempt, "rank": 0, "key": WARNING_KEY, "text": text})

        if self._attachment is not None:
            self._attachment.cancel()
        self._attachment = AttachmentWatch(
            task=lambda: self._ranks.command_pids.get(0),
            connected=self._socket.pids,
            connections=lambda: self._socket.hellos,
            trains=lambda: self._socket.ever_trained or self._aggregator.trained,
            warn=warn,
            on_training=self._protection.on_unattached,
        )
        self._spawn(self._attachment.run())

    async def _check_health(self) -> bool:
        """Returns whether the node passes the run's health check. If not, reports the node and shuts the agent down."""
        policy = self._spec.policy
        recovering = self._attempt > 0 or self._standby_ranks is not None  # a spare was checked in advance
        seconds = policy.agent_timeout * HEALTH_CHECK_FRACTION
        extra_timeout = 0.0 if recovering else policy.launch_timeout * FIRST_HEALTH_CHECK_FRACTION
        command = self._spec.host.health_check
        environ = {
            **check_environment(os.environ),
            env.HOST: self._host,
            env.KEEPER_MODE: self._spec.replica.keeper,
            **({env.HURRY: "1"} if recovering else {}),
        }
        problem = await check_host(check_argv(command), environ, seconds, True, extra_timeout) if command else ""
        if problem:
            print(f"slurm-ft agent: {self._host} failed its health check: {problem}", file=sys.stderr, flush=True)
            self._client.send({"type": "unfit", **self._identity, "what": problem})
            self._spawn(self._shut_down(self._spec.policy.kill_grace, EXIT_LAUNCH))
        return not problem

    async def _progress_loop(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL * self._heartbeat_interval)
            self._checkpoints.announce()
            if not self._aggregator.settled:
                self._aggregator.flush()

    async def _heartbeat_on_connect(self) -> None:
        """Sends a heartbeat on each new connection, so that a restarted controller finds this agent immediately."""
        while True:
            await self._client.wait_connected()
            self._heartbeat_due.set()

    async def _heartbeat_loop(self) -> None:
        while True:
            self._heartbeat_due.clear()
            self._aggregator.flush()
            self._outbox.flush()
            countable = self._start_done.is_set() and not (self._resizable and self._ranks)
            ranks = len(self._ranks.numbers) if countable else None
            heartbeat: Heartbeat = {
                "type": "alive",
                "attempt": self._attempt,
                "told": self._outbox.last,
                "epoch": self._epoch,
                "ranks": ranks,
                "warned": self._time_limit_warned,
                **self._aggregator.heartbeat_fields(),
            }
            if self._checkpoints.savers:
                heartbeat["saver"] = self._checkpoints.savers[min(self._checkpoints.savers)]
            if jit := self._jit.state:
                heartbeat["jit"] = jit
            if self._keeper.wanted:
                heartbeat["keeper"] = True
            if self._layout.use:
                heartbeat["replica_use"] = self._layout.use
            if self._protection.descriptions:
                heartbeat["protection"] = self._protection.descriptions
            self._pauses.add_status(heartbeat)
            self._client.send(heartbeat)
            silence = self._silence()
            if silence > RECONNECT_AFTER:
                with contextlib.suppress(OSError):  # the run folder may be unavailable too
                    self._client.dial()
            if self._failover.is_overdue and not self._orphaned:
                self._orphaned = True
                self._spawn(self._exit_if_orphaned(silence))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(until_heartbeat(time.time(), self._heartbeat_interval, self._global_index)):
                    await self._heartbeat_due.wait()

    async def _fencing_loop(self) -> None:
        """Fences the ranks when both the controller and the Lighthouse are unreachable.

        The controller will replace a partitioned node, so its ranks must not rejoin the quorum when the network
        recovers. If only the controller is down, they keep training.
        """
        while True:
            await asyncio.sleep(FENCE_CHECK_INTERVAL)
            cut_off = self._silence() > FENCE_AFTER and not await self._proxy.is_reachable(FENCE_PROBE_TIMEOUT)
            if cut_off and not self._proxy.fenced:
                print("slurm-ft agent: controller and Lighthouse are unreachable; fencing the ranks", file=sys.stderr)
                self._proxy.fence()

    # Commands from the controller

    async def _receive_loop(self) -> None:
        while True:
            message = await self._client.receive()
            if message is None:
                continue
            epoch = int(message.get("epoch", 0))
            if epoch < self._epoch:
                self._client.send({"type": "deposed", "epoch": self._epoch})
                continue
            self._update_epoch(epoch)
            # A new head starts its Lighthouse before its controller, so the new address is already published.
            if self._lighthouse and epoch > self._controller_epoch > 0:
                self._spawn(self._proxy.drop_stale_connections())
            self._controller_epoch = epoch
            self._last_received = time.monotonic()
            self._handle_command(message)

    def _handle_command(self, message: Command) -> None:
        if message["type"] == "alive":
            self._proxy.fenced = False  # the controller has not replaced this node
            self._outbox.acknowledge(int(message.get("got", 0)))
            if message.get("layout_settled"):
                self._layout.settle()
        elif message["type"] == "start":
            self._start_attempt(message)
        elif message["type"] == "clear":
            self._spawn(self._clear(message["attempt"], message["grace"], bool(message.get("stacks"))))
        elif message["type"] == "shutdown":
            if not message.get("jit", True) or not message["grace"]:
                self._jit.cancel()
            self._spawn(self._shut_down(message["grace"], 0))
        elif message["type"] == "jit":
            self._spawn(self._jit.write())
        elif message["type"] == "inject":
            self._spawn(self._inject_when_started(message))
        elif message["type"] == "abort":
            for rank in self._socket.ranks():  # a replica has failed: abort the collectives that wait for it
                self._socket.send(rank, {"type": "abort", "member": message["member"]})
        elif message["type"] == "save":
            if message["attempt"] == self._attempt:
                if message.get("pause"):
                    self._pauses.request(message["id"], Method.CHECKPOINT)
                self._checkpoints.request(message["id"], self._ranks.numbers)
        elif message["type"] == "pause":
            if message["attempt"] == self._attempt:
                self._pauses.request(message["id"], message["method"])
        elif message["type"] == "periodic_save":
            self._checkpoints.request_periodic(message["id"], self._ranks.numbers, message["signal"])
        elif message["type"] == "ping":
            self._client.send({"type": "pong", "round": message["round"]})
        elif message["type"] == "confirmed":
            self._spawn(self._confirm(message))
        elif message["type"] == "who":  # the controller has restarted or missed a message
            self._send_hello()
            self._outbox.resend()
            self._checkpoints.resend()

    async def _confirm(self, message: Confirmed) -> None:
        """Passes on the controller's reply, unless this node knows of a reason not to commit."""
        refusal = message.get("refusal", "")
        if not await self._proxy.is_current(message["received"]):
            refusal = "the quorum may have come from a replaced Lighthouse"
        elif self._to_clear >= self._attempt:  # a frozen rank wakes up for its stack dump
            refusal = "this attempt has failed"
        self._socket.broadcast({"type": "confirmed", "id": message["id"], "refusal": refusal})

    def _start_attempt(self, message: Start) -> None:
        attempt = message["attempt"]
        if attempt <= self._attempt:  # a duplicate from a restarted controller
            return
        self._attempt = attempt
        self._injected.clear()
        self._wrapped = WrappedTrainings()
        self._protection = ProtectionReports(self._index == 0, self._heartbeat_due.set)
        self._pauses = Pauses(self._local_ranks, self._socket.broadcast)
        self._heartbeat_interval = message["every"]
        self._aggregator = ReportAggregator(attempt, self._report, self._outbox.add_commits, self._heartbeat_interval)
        self._set_rank_count(self._spec.replica.ranks_per_host)
        self._checkpoints = self._new_checkpoints()
        self._jit = self._new_jit_writes()
        self._start_done.clear()
        self._rendezvous = message["first_host"], message["port"]
        use_keeper = message["kept"]
        self._keeper.allowed = use_keeper
        settings = attempt, *self._rendezvous, use_keeper
        plans = self._planner.plans(*settings)
        replan = partial(self._planner.launched_plans, *settings)
        self._launched = LaunchedRanks(
            attempt, self._index, self._ranks, plans, replan, self._files, self._on_launcher_started
        )
        if attempt == 1 and self._global_index == 0:
            self._spawn(self._launched.watch_for_unpatched())
        if self._global_index == 0:  # the other nodes run the same command
            self._watch_attachment(attempt)
        self._spawn(self._start_ranks(attempt, plans))

    async def _start_ranks(self, attempt: int, plans: list[RankPlan]) -> None:
        """Starts the ranks once their log files can be opened.

        The files are opened in a thread, so that a hung file system cannot block the event loop. On a full disk the
        ranks start without logs.
        """
        with contextlib.suppress(OSError):
            await self._files.do(partial(create_logs, plans))
        if self._ranks:  # left from an attempt that the previous controller did not record before it died
            await self._ranks.clear(self._spec.policy.kill_grace)
        summary = await self._cleaner.sweep(attempt) if self._cleared != attempt - 1 else ""
        if summary:
            print(f"slurm-ft agent: before attempt {attempt}: {summary}", file=sys.stderr)
        self._oom.reset()
        if attempt == self._attempt and self._to_clear < attempt:
            self._ranks.start(plans)
        self._start_done.set()

    async def _clear(self, attempt: int, grace: float, stacks: bool) -> None:
        """Stops an attempt's ranks, or cancels their start, and prepares the node for the next attempt.

        A restarted controller may repeat the command. Such a late duplicate must not stop the next attempt's ranks.
        """
        self._to_clear = max(self._to_clear, attempt)
        if stacks and attempt == self._attempt:
            await self._write_stacks()
        await self._cleaner.scan_shared_memory()
        if attempt < self._attempt:
            return
        await self._ranks.clear(grace, self._jit.write)
        summary = await self._cleaner.sweep(attempt + 1)
        if not await self._check_health():
            return
        self._cleared = attempt
        message: Cleared = {"type": "cleared", "attempt": attempt, "index": self._index, "port": self._offer_port()}
        if summary:
            message["leftovers"] = summary
        self._report(message)

    async def _write_stacks(self) -> None:
        """Dumps the stacks of all ranks into their logs. Only connected ranks get the signal, because it would kill
        a program that runs without the bootstrap."""
        logs = {pid: self._paths.rank_log(self._replica, self._attempt, n) for n, pid in self._ranks.pids.items()}
        await dump_stacks(logs)
        for rank in self._socket.ranks():
            self._ranks.interrupt(STACKS_SIGNAL, rank)
        await asyncio.sleep(STACK_DUMP_WAIT)

    async def _exit_if_orphaned(self, silence: float) -> None:
        # The whole job may just have resumed from `scontrol suspend`. Give the controller time to respond.
        await asyncio.sleep(RECONNECT_AFTER)
        self._orphaned = self._silence() > silence
        if not self._orphaned:
            return
        print(f"slurm-ft agent: no controller for {self._silence():.0f} s; exiting", file=sys.stderr)
        await self._ranks.clear(self._spec.policy.kill_grace, self._jit.write)
        await self._failover.give_up()
        await self._shut_down(self._spec.policy.kill_grace, 1)

    async def _shut_down(self, grace: float, code: int) -> None:
        await self._ranks.clear(grace, self._jit.write)
        if not self._exit_code.done():
            self._exit_code.set_result(code)

    async def _inject_when_started(self, message: Inject) -> None:
        await self._start_done.wait()
        rank = message["rank"]
        while error := inject(message["kind"], rank, message.get("seconds"), self._ranks.signal, self._socket.send):
            if rank not in self._ranks.numbers or rank in self._ranks.pids:
                break
            await asyncio.sleep(FORK_POLL_INTERVAL)  # the zygote is still importing
        if not error:
            self._injected.add(rank)
        self._report(
            {
                "type": "injected",
                "error": error,
                "id": message["id"],
                "rank": rank,
                "kind": message["kind"],
                "seconds": message.get("seconds"),
            }
        )

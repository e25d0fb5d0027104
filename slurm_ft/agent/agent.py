"""The agent's event loop: executes the controller's commands, and starts and stops the node's ranks.

Ranks keep running while the controller is unreachable, and the agents start a new head if needed (failover.py). After
`orphan_timeout` without a controller, the agent stops its ranks and exits.

The agent and its parts run in one thread, so they need no locks, but any `await` may let a later command overtake an
earlier one. Whatever may block on the run folder goes to an `IOThread`: a hung file system must not stop heartbeats.

Start reading at `run` and `_handle_command`. controller_link.py has the connection to the controller. attempt_start.py
starts the ranks, attempt.py handles what they report, and leftovers.py prepares the node for the next attempt.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import sys
from dataclasses import replace
from functools import partial
from typing import cast

from slurm_ft import env
from slurm_ft.agent import health_check
from slurm_ft.agent.attempt import Attempt, ExitReports
from slurm_ft.agent.attempt_start import AttemptSequence, AttemptStart, NodeParts, hang_timeout
from slurm_ft.agent.controller_link import ControllerLink
from slurm_ft.agent.description import describe_peer
from slurm_ft.agent.failover import HeadFailover
from slurm_ft.agent.gpu_memory import GpuMemory
from slurm_ft.agent.heartbeat_reports import LayoutReports
from slurm_ft.agent.injection import inject_fault
from slurm_ft.agent.keeper_requests import KeeperRequests
from slurm_ft.agent.leftovers import Cleaner, RestartCleanup
from slurm_ft.agent.lighthouse_proxy import LighthouseProxy, fence_when_cut_off
from slurm_ft.agent.mesh_relay import run_relay
from slurm_ft.agent.network import free_port
from slurm_ft.agent.planner import Planner
from slurm_ft.agent.rank_logs import POSTMORTEM_TIMEOUT
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.agent.ranks import Exit, Ranks
from slurm_ft.agent.sigterm import RankSigterms, SigtermHold
from slurm_ft.core.move_state import Method
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_LAUNCH
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.gpu_visibility import bus_ids, with_overrides
from slurm_ft.node.gpus import all_gpus
from slurm_ft.node.oom import OomWatch
from slurm_ft.node.rank_command import is_mesh_worker, needs_launcher_hook
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm import job_signals
from slurm_ft.util.aio import Tasks
from slurm_ft.util.files import read_json
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import retry
from slurm_ft.wire.job_messages import Peer
from slurm_ft.wire.protocol import (
    Ack,
    AgentIdentity,
    Cleared,
    Command,
    Confirmed,
    Heartbeat,
    Inject,
    LaunchRequest,
    Packet,
    RankDonor,
    Save,
    Shutdown,
    Start,
)
from slurm_ft.wire.rank_packets import MeshStop
from slurm_ft.wire.state_network import select_network

PROGRESS_INTERVAL = 0.25
"""The time between progress samples early in an attempt, as a fraction of the heartbeat interval."""
RECONNECT_AFTER = 3.0
"""Seconds of controller silence after which the agent connects again."""
RESTORE_FRACTION = 0.25
"""Fraction of `launch_timeout` after which ranks start although the compile caches are still being restored."""


class Agent:
    """Supervises the ranks of one replica on one node."""

    def __init__(
        self, run_dir: str, replica: int, step: int, hosts: list[str], host: str, ranks: Ranks | None = None
    ) -> None:
        """Creates the agent's parts. A standby agent passes `ranks` to hand over its running zygote."""
        self._standby_ranks = ranks
        self._paths = RunPaths(run_dir)
        self._spec = RunSpec.from_json(retry(read_json, self._paths.spec))
        self._replica = replica
        self._hosts = hosts
        self._host = host
        self._index = hosts.index(host)
        self._identity: AgentIdentity = {"replica": replica, "step": step, "index": self._index, "host": host}
        self._global_index = replica * len(hosts) + self._index  # the position among all agents of the run
        # Whether a launcher may change the number of ranks per node, and so their numbers.
        self._resizable = self._spec.replica.ranks_per_host == 1 and needs_launcher_hook(self._spec.replica.command)
        self._exit_code: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._tasks = Tasks(self._on_task_error)
        self._spawn = self._tasks.spawn
        self._files = IOThread("files")

        # The controller and the Lighthouse
        self._link = link = ControllerLink(self._paths, self._identity, label_reports=self._resizable)
        self._failover = HeadFailover(
            self._paths, self._spec, self._global_index, host, link.silence, link.address, link.observe_epoch
        )
        self._proxy = LighthouseProxy(self._paths.lighthouse)
        self._lighthouse: str | None = None  # the proxy's URL, if the run has a Lighthouse
        self._donor = RankDonor(type="donor", exists=False, replica_0=None)  # as of the controller's last reply
        self._has_left_quorum = False
        self._orphaned = False
        self._time_limit_warned = False
        self._mesh_stop: tuple[str, int] | None = None
        self._sigterm = SigtermHold(link.request_heartbeat, partial(self._shut_down_on_signal, signal.SIGTERM))
        self._rank_sigterms = RankSigterms(self._sigterm, self._spawn)

        # The node, across attempts
        self._socket = RankSocket(self._on_packet, self._on_launch_request)
        self._gpus: list[str] = []  # bus IDs of the job step's GPUs; device indexes differ between nodes
        self._oom = OomWatch()
        self._cleaner = Cleaner(self._paths.root, host, replica, lambda: list(self._ranks.pids.values()))
        self._layout = LayoutReports(self._socket.broadcast, link.request_heartbeat)
        self._keeper = KeeperRequests(self._paths, self._spec, host, link.request_heartbeat)
        self._port_reservation = contextlib.ExitStack()
        self._description: asyncio.Future[Peer] | None = None

        self._attempts = AttemptSequence(self._new_attempt)
        self._start: AttemptStart | None = None  # that of the current attempt

    @property
    def _attempt(self) -> Attempt:
        return self._attempts.current

    async def run(self) -> int:
        """Serves the controller until shutdown. Returns the agent's exit code."""
        self._handle_signals()
        await self._set_up_node()
        healthy, _ = await asyncio.gather(self._check_new_node(), self._prepare_node())
        if healthy:
            self._start_serving()
        code = await self._exit_code
        await self._close(code)
        return code

    async def _set_up_node(self) -> None:
        """Finds the GPUs, starts the Lighthouse's proxy, and creates the parts that depend on them."""
        gpus = await asyncio.to_thread(all_gpus)
        platform = gpus[0].platform if gpus else ""
        self._gpus = bus_ids(with_overrides(os.environ, self._spec.replica.environment, platform), gpus, platform)
        self._gpu_memory = GpuMemory(self._gpus, others_hold_some=self._others_hold_gpu_memory())
        self._cleanup = RestartCleanup(
            run_dir=self._paths.root,
            replica=self._replica,
            hosts=self._hosts,
            cleaner=self._cleaner,
            gpu_memory=self._gpu_memory,
            files=self._files,
            preserve_timeout=self._spec.policy.launch_timeout * RESTORE_FRACTION,
        )
        self._lighthouse = await self._proxy.start()
        self._planner = Planner(
            paths=self._paths,
            spec=self._spec,
            replica=self._replica,
            hosts=self._hosts,
            index=self._index,
            socket=self._socket.name,
            lighthouse=self._lighthouse or "",
            platform=platform,
            gpus=len(gpus),
            bus_ids=self._gpus,
        )
        self._ranks = self._set_up_ranks()
        self._node = NodeParts(
            spec=self._spec,
            index=self._index,
            is_first_of_run=self._global_index == 0,
            is_resizable=self._resizable,
            ranks=self._ranks,
            socket=self._socket,
            link=self._link,
            files=self._files,
            cleanup=self._cleanup,
            oom=self._oom,
            spawn=self._spawn,
        )

    def _others_hold_gpu_memory(self) -> bool:
        keeps_live_state = "live" in env.KEEPER_MODES.get(self._spec.replica.keeper, ())
        shares_gpus = self._spec.replicas > 1 and backend_of(self._spec.cluster).is_one_machine
        return keeps_live_state or shares_gpus

    def _set_up_ranks(self) -> Ranks:
        """Creates the supervisor of the node's processes, or takes over the standby's, and connects its callbacks."""
        if self._standby_ranks is None:
            ranks = Ranks(self._on_rank_exit, self._planner.preload(), self._planner.learning_environment())
        else:
            ranks = self._standby_ranks
        ranks.on_exit = self._on_rank_exit
        ranks.attached_pid = self._socket.attached_pid
        if os.environ.get(env.SIGNALS_ALL):
            ranks.defer_exit = self._rank_sigterms.unless_preempted
            ranks.has_own_sigterm = self._rank_sigterms.has_own_sigterm
        return ranks

    def _start_serving(self) -> None:
        """Introduces the agent to the controller, and starts the background tasks."""
        if is_mesh_worker(self._spec.replica.command):
            self._spawn(run_relay(self._paths, self._global_index, self._socket.name))
        self._send_hello()
        self._spawn(self._receive_loop())
        self._spawn(self._heartbeat_loop())
        self._spawn(self._link.request_heartbeats_on_connect())
        self._spawn(self._progress_loop())
        self._spawn(self._cleaner.watch())
        self._spawn(self._failover.watch())
        self._spawn(self._failover.watch_slurmctld())
        if self._lighthouse:
            self._spawn(fence_when_cut_off(self._link, self._proxy))

    async def _close(self, code: int) -> None:
        await self._tasks.cancel_all()
        self._ranks.close()
        await self._proxy.close()
        self._socket.close()
        self._attempt.aggregator.flush()
        self._port_reservation.close()
        self._link.close(code)

    def _handle_signals(self) -> None:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(number, partial(self._shut_down_on_signal, number))
        if backend_of(self._spec.cluster).uses_slurm:
            loop.add_signal_handler(signal.SIGTERM, self._sigterm.on_signal)
        warning = job_signals.step_warning_signal(os.environ)
        for signum in job_signals.nonfatal_signals(os.environ):
            if signum == warning:
                # Without `B:`, sbatch's --signal goes to the job steps and not to the head, so agents relay it.
                loop.add_signal_handler(signum, self._on_time_limit_warning)
            else:
                loop.add_signal_handler(signum, lambda: None)

    async def _prepare_node(self) -> None:
        """Selects the network for state and restores the compile caches, while the zygote imports the program."""
        spec = self._spec
        if spec.replicas > 1 and not backend_of(spec.cluster).is_one_machine:
            environ = {**os.environ, **spec.replica.environment}
            nodes = spec.hosts - spec.spares
            select = partial(select_network, self._paths, environ, self._host, "agent", self._link.address(), nodes)
            self._planner = replace(self._planner, network=await self._files.do(select))
        if cache := self._planner.compile_cache:
            await cache.restore(spec.policy.launch_timeout * RESTORE_FRACTION)
            self._spawn(cache.keep_published(self._replica, lambda: self._attempt.aggregator.trained))

    def _new_attempt(self, number: int) -> Attempt:
        exits = ExitReports(self._paths, self._replica, number, self._host, self._gpus, self._oom, self._files)
        return Attempt(number, self._index, self._spec, self._link, self._socket, lambda: self._ranks, exits)

    def _offer_port(self) -> int:
        """Reserves the rendezvous port of the next attempt, and releases the previous one."""
        with self._port_reservation.pop_all():
            return free_port(self._port_reservation)

    def _shut_down_on_signal(self, number: int, run_ends: bool = False) -> None:
        self._spawn(self._shut_down(self._spec.policy.stop_grace, 128 + number, run_ends))

    def _on_time_limit_warning(self) -> None:
        self._time_limit_warned = True
        self._link.request_heartbeat()

    def _on_task_error(self, error: BaseException) -> None:
        """Terminates the agent with the exception of a background task."""
        if not self._exit_code.done():
            self._exit_code.set_exception(error)

    # Reports to the controller

    def _send_hello(self) -> None:
        self._link.send(
            {
                "type": "hello",
                **self._identity,
                "address": self._link.address(),
                "port": self._offer_port(),
                "step_id": os.environ.get("SLURM_STEP_ID", ""),
                "agent_pid": os.getpid(),
                "attempt": self._attempt.number,
                "meet": self._start.rendezvous if self._start else ("", 0),
                "gpus": self._gpus,
                "health_check": bool(self._spec.host.health_check),
                "first": self._link.outbox.first,
                "lost": self._link.outbox.lost,
                "warning": self._planner.network.warning,
                "jit": self._attempt.jit.state,
            }
        )

    # The ranks

    def _on_launch_request(self, connection: socket.socket, request: LaunchRequest) -> None:
        if self._start is None:
            connection.close()
        else:
            self._spawn(self._start.launched.serve(connection, request))

    def _on_rank_exit(self, rank_exit: Exit) -> None:
        """Has the current attempt report a rank's exit. `Ranks` calls this as its `on_exit`."""
        rank_exit = self._attempt.on_exit(rank_exit)
        if self._start is not None:
            self._start.on_rank_exit()
        self._spawn(self._report_exit(self._attempt, rank_exit))

    async def _report_exit(self, attempt: Attempt, rank_exit: Exit) -> None:
        """Reports a rank's exit, unless a SIGTERM for the whole job step turns out to end the agent."""
        await self._sigterm.wait()  # if SIGTERM has ended the rank, it has neither failed nor finished its training
        if not self._sigterm.has_shut_down:
            await attempt.report_exit(rank_exit)

    def _on_packet(self, rank: int, packet: Packet) -> None:
        """Routes a rank's packet to the part that handles it.

        The layout, the keeper and a stop outlast an attempt. All other packets concern only the current one.
        """
        match packet.get("type"):
            case "replica_use":
                self._layout.handle_packet(packet)
            case "keeper" if packet.get("handed_over"):
                self._keeper.note_handover()
            case "keeper":
                self._spawn(self._provide_keeper(rank, self._attempt.number, bool(packet.get("lasting"))))
            case "donor":
                self._socket.send(rank, self._donor)
            case "sigterm":
                self._on_rank_sigterm(rank)
            case "final_save" if self._sigterm.is_waiting:
                pass  # the rank asks again, when the controller knows whether the signal has ended its loop
            case "mesh_stop":
                self._on_mesh_stop(cast(MeshStop, packet))
            case _:
                self._attempt.on_packet(rank, packet)

    def _on_mesh_stop(self, stop: MeshStop) -> None:
        self._mesh_stop = stop["why"], stop["code"]
        self._link.request_heartbeat()

    def _on_rank_sigterm(self, rank: int) -> None:
        let_die = partial(self._let_die, self._attempt, rank)
        self._rank_sigterms.on_question(rank, let_die, is_stopping=self._ranks.clearing)

    def _let_die(self, attempt: Attempt, rank: int) -> None:
        if attempt is self._attempt:
            self._socket.send(rank, {"type": "die"})

    async def _provide_keeper(self, rank: int, attempt: int, lasting: bool) -> None:
        """Answers a rank that asks for the socket of the node's keeper, which may have to start first."""
        path = await self._keeper.get(lasting)
        if attempt == self._attempt.number:
            self._socket.send(rank, {"type": "keeper", "path": path or "", "lasting": lasting})

    # The node's health

    async def _check_new_node(self) -> bool:
        """Waits for the GPUs' memory in a new job step, and returns whether the node passes its health check.

        The previous job step may have run on these GPUs a moment ago. A failed check shuts the agent down.
        """
        follows_ranks = self._identity["step"] > 1 and self._standby_ranks is None
        if warning := await self._gpu_memory.wait(follows_ranks):
            print(f"slurm-ft agent: {warning}", file=sys.stderr)
        return await self._pass_health_check_or_shut_down()

    async def _pass_health_check_or_shut_down(self) -> bool:
        """Returns whether the node passes the run's health check. If not, reports the node and shuts the agent down."""
        recovering = self._attempt.number > 0 or self._standby_ranks is not None  # a spare was checked in advance
        problem = await health_check.find_problem(self._spec, self._host, recovering)
        if problem is None:
            return True
        print(f"slurm-ft agent: {self._host} failed its health check: {problem}", file=sys.stderr, flush=True)
        self._link.send({"type": "unfit", **self._identity, "what": problem})
        self._spawn(self._shut_down(self._spec.policy.kill_grace, EXIT_LAUNCH))
        return False

    # Background tasks

    async def _progress_loop(self) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL * self._link.heartbeat_interval)
            self._attempt.checkpoints.announce()
            if not self._attempt.aggregator.settled:
                self._attempt.aggregator.flush()

    async def _heartbeat_loop(self) -> None:
        while True:
            self._send_heartbeat()
            silence = self._link.silence()
            if silence > RECONNECT_AFTER:
                self._link.redial()
            if self._failover.is_overdue and not self._orphaned:
                self._orphaned = True
                self._spawn(self._exit_if_orphaned(silence))
            await self._link.wait_for_heartbeat(self._global_index)

    def _send_heartbeat(self) -> None:
        # Reports go first, so that `told` covers them and the controller can notice their loss.
        self._attempt.aggregator.flush()
        self._link.outbox.flush()
        heartbeat: Heartbeat = {
            "type": "alive",
            "attempt": self._attempt.number,
            "told": self._link.outbox.last,
            "epoch": self._link.epoch,
            "ranks": self._count_running_ranks(),
            "warned": self._time_limit_warned,
            **self._attempt.aggregator.heartbeat_fields(),
        }
        self._attempt.add_status(heartbeat)
        if self._sigterm.is_waiting:
            heartbeat["sigterm"] = True
        if self._mesh_stop:
            heartbeat["mesh_stop"] = self._mesh_stop
        if self._keeper.wanted:
            heartbeat["keeper"] = True
        if self._keeper.take_handover():
            heartbeat["handed_over"] = True
        if self._layout.use:
            heartbeat["replica_use"] = self._layout.use
        self._link.send_heartbeat(heartbeat)

    def _count_running_ranks(self) -> int | None:
        """Returns how many ranks are running, or None while the controller must not rely on that number."""
        launcher_may_add_ranks = self._resizable and bool(self._ranks)
        if self._attempts.is_starting or launcher_may_add_ranks or self._attempt.unreported_exits:
            return None
        return len(self._ranks.numbers)

    # Commands from the controller

    async def _receive_loop(self) -> None:
        previous_epoch = 0
        while True:
            command = await self._link.receive()
            has_new_head = previous_epoch > 0 and self._link.epoch > previous_epoch
            previous_epoch = self._link.epoch
            # A new head starts its Lighthouse before its controller, so the new address is already published.
            if self._lighthouse and has_new_head:
                self._spawn(self._proxy.drop_stale_connections())
            self._handle_command(command)

    def _handle_command(self, message: Command) -> None:
        """Executes a command of the controller (wire/protocol.py). Whatever has to wait becomes a background task."""
        match message["type"]:
            case "alive":
                self._on_ack(message)
            case "who":
                self._resend_everything()
            case "describe":
                self._spawn(self._describe())
            case "hurry":
                self._link.request_heartbeat()
            case "ping":
                self._link.outbox.flush()
                self._link.send({"type": "pong", "round": message["round"], "told": self._link.outbox.last})

            # Starting and stopping
            case "start":
                self._start_attempt(message)
            case "clear":
                self._spawn(self._clear(message["attempt"], message["grace"], message["stacks"]))
            case "collect_records":
                if message["attempt"] == self._attempt.number:
                    self._attempt.positions.collect_after_timeout()
            case "shutdown":
                self._on_shutdown(message)
            case "sigterm":
                self._sigterm.on_answer(message["keep_ranks"], message.get("run_ends", False))

            # Checkpoints
            case "jit":
                self._spawn(self._attempt.jit.write())
            case "early_jit":
                self._attempt.jit.write_early()
            case "save":
                self._on_save(message)
            case "periodic_save":
                self._attempt.checkpoints.request_periodic(message["id"], self._ranks.numbers, message["signal"])
            case "pause":
                if message["attempt"] == self._attempt.number:
                    self._attempt.pauses.request(message["id"], message["method"])

            # Commands for the ranks
            case "abort":  # a replica has failed: abort the collectives that wait for it
                for rank in self._socket.ranks():
                    self._socket.send(rank, message)
            case "confirmed":
                self._spawn(self._confirm(message))
            case "sync_advice" | "final_turn" | "load_final_model" | "resync":
                self._socket.broadcast(message)

            # Injected faults
            case "inject":
                self._spawn(self._inject_when_started(message))
            case "stall_logs":
                self._ranks.logs.stall(message["seconds"])

    def _on_ack(self, ack: Ack) -> None:
        """Applies the controller's reply to a heartbeat."""
        self._proxy.fenced = False  # the controller has not replaced this node
        self._proxy.set_muted(self._has_left_quorum or ack.get("left_out", self._proxy.is_muted))
        self._link.outbox.acknowledge(int(ack.get("got", 0)))
        self._donor["exists"] = bool(ack.get("has_donor"))
        self._donor["replica_0"] = ack.get("replica_0", self._donor["replica_0"])
        if ack.get("layout_settled"):
            self._layout.settle()
        if ack.get("finishing") == self._attempt.number:
            self._watch_finishing(self._attempt)

    def _resend_everything(self) -> None:
        """Brings a controller up to date that has restarted or missed a message."""
        self._send_hello()
        self._attempt.aggregator.resend_progress()  # first, because a failure is dated by the last known step
        self._link.outbox.resend()
        self._attempt.checkpoints.resend()

    async def _describe(self) -> None:
        """Tells the controller what a joining job must know about this node. Only the first time opens listeners."""
        if self._description is None:
            arguments = (self._spec.replica, self._host, self._link.address(), self._planner.network)
            self._description = asyncio.ensure_future(asyncio.to_thread(describe_peer, *arguments))
        self._link.send({"type": "description", "peer": await self._description})

    def _on_shutdown(self, message: Shutdown) -> None:
        if self._attempt.pauses.holds_up_peers:  # their wait would otherwise include the exit of the ranks
            self._has_left_quorum = True
            self._proxy.set_muted(True)
        waits_for_jit = message.get("jit", True) and message["grace"] > 0
        if not waits_for_jit:
            self._attempt.jit.cancel()
        self._spawn(self._shut_down(message["grace"], 0, message.get("run_ends", False)))

    def _on_save(self, message: Save) -> None:
        if message["attempt"] != self._attempt.number:
            return
        if message.get("pause"):
            self._attempt.pauses.request(message["id"], Method.CHECKPOINT)
        self._attempt.request_checkpoint(message["id"])

    async def _inject_when_started(self, message: Inject) -> None:
        await self._attempts.wait_for_start()
        report = await inject_fault(message, self._ranks, self._socket, lambda: self._attempt)
        self._link.report(report)

    async def _confirm(self, message: Confirmed) -> None:
        """Passes on the controller's reply, unless this node knows of a reason not to commit."""
        refusal = message.get("refusal", "")
        if not await self._proxy.is_current(message["received"]):
            refusal = "the quorum may have come from a replaced Lighthouse"
        elif not self._attempts.is_wanted(self._attempt):  # a frozen rank wakes up for its stack dump
            refusal = "this attempt has failed"
        is_controllers_refusal = refusal == message.get("refusal")
        wait = message.get("wait", False) and is_controllers_refusal  # this node's own refusals are never lifted
        self._socket.broadcast({"type": "confirmed", "id": message["id"], "refusal": refusal, "wait": wait})

    # Starting an attempt

    def _start_attempt(self, message: Start) -> None:
        """Makes a new attempt the current one, and starts its ranks in the background."""
        if message["attempt"] <= self._attempt.number:  # a duplicate from a restarted controller
            return
        self._link.heartbeat_interval = message["every"]
        attempt = self._attempts.begin(message["attempt"])
        if seconds := message.get("links_down", {}).get(self._host):
            attempt.take_link_down(seconds)
        self._rank_sigterms.on_new_attempt()
        self._keeper.allowed = message["kept"]
        self._donor["replica_0"] = "awaited"  # until the next reply, because the last one may concern a lost training
        if self._start is not None:
            self._start.on_replaced()
        self._start = AttemptStart(self._node, self._attempts, self._planner, message)
        self._start.begin()

    def _watch_finishing(self, attempt: Attempt) -> None:
        if attempt.finishing.is_started:
            return
        attempt.finishing.is_started = True
        self._spawn(attempt.finishing.run(hang_timeout(self._spec), is_current=lambda: attempt is self._attempt))

    # Stopping the ranks

    async def _clear(self, attempt: int, grace: float, hangs: bool) -> None:
        """Stops an attempt's ranks, or cancels their start, and prepares the node for the next attempt.

        A restarted controller may repeat the command. Such a late duplicate must not stop the next attempt's ranks.
        """
        self._attempts.request_clear(attempt)
        if attempt == self._attempt.number:
            self._attempt.report_dying_ranks()
            if hangs or self._attempt.positions.follows_timeout:
                step_of = self._attempt.aggregator.step_of
                positions = await self._attempt.positions.gather(hangs, self._ranks, step_of, self._files)
                self._link.report(positions)
        await self._cleaner.scan_shared_memory()
        if attempt < self._attempt.number:
            return
        await self._ranks.clear(grace, self._attempt.jit.write)
        self._attempt.aggregator.flush(last=True)  # this node may be the only one that reports steps
        # This goes first, or the health check would take the GPUs for occupied.
        leftovers = await self._cleanup.remove_leftovers(attempt + 1)
        if not await self._pass_health_check_or_shut_down():
            return
        with contextlib.suppress(TimeoutError):  # the job log does not return to an earlier attempt
            async with asyncio.timeout(POSTMORTEM_TIMEOUT):
                await self._ranks.logs.flush()
        self._attempts.end_clear(attempt)
        self._report_cleared(attempt, leftovers)

    def _report_cleared(self, attempt: int, leftovers: list[str]) -> None:
        message: Cleared = {"type": "cleared", "attempt": attempt, "index": self._index, "port": self._offer_port()}
        if leftovers:
            message["leftovers"] = "; ".join(leftovers)
        if self._oom.has_hit_job():  # not only ranks are killed, but also data loader workers and keepers
            message["job_oom"] = True
        self._link.report(message)

    async def _exit_if_orphaned(self, silence: float) -> None:
        """Stops the ranks and exits, unless the controller ends its `silence` within a last short wait."""
        # The whole job may just have resumed from `scontrol suspend`. Give the controller time to respond.
        await asyncio.sleep(RECONNECT_AFTER)
        self._orphaned = self._link.silence() > silence
        if not self._orphaned:
            return
        print(f"slurm-ft agent: no controller for {self._link.silence():.0f} s; exiting", file=sys.stderr)
        await self._stop_ranks(self._spec.policy.kill_grace)
        await self._failover.give_up()
        await self._shut_down(self._spec.policy.kill_grace, 1)

    async def _stop_ranks(self, grace: float, run_ends: bool = False) -> None:
        # Without a controller, nobody may have the keepers write what they are given now.
        has_no_controller = self._sigterm.is_unanswered or self._orphaned
        await self._ranks.clear(grace, partial(self._attempt.store_before_stop, has_no_controller, run_ends))

    async def _shut_down(self, grace: float, code: int, run_ends: bool = False) -> None:
        if run_ends and self._spec.roles:
            self._socket.broadcast({"type": "stop_actors"})
        await self._stop_ranks(grace, run_ends)
        await self._cleaner.release(self._attempt.number + 1)
        await self._ranks.logs.flush()
        if not self._exit_code.done():
            self._exit_code.set_result(code)

"""`as_rank` in a mesh that has no agents and no controller.

The worker's event loop stands in for the agent: it receives the rank's reports, and passes them on to the client.

As under `slurm-ft run`, a replica's commits are refused while a peer has a newer state. Once that peer has left
`as_rank`, the replica's processes restart, and their call returns `TrainingFinished`.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import sys
import traceback
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

from slurm_ft import env
from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.agent.environ import RankContext, rank_environment
from slurm_ft.agent.network import free_port
from slurm_ft.agent.outbox import Outbox
from slurm_ft.agent.rank_socket import RankSocket
from slurm_ft.errors import EXIT_FAILED
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.worker_link import link
from slurm_ft.mesh.worker_context import context, meet
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train import hooks
from slurm_ft.train.runtime import automatic, progress
from slurm_ft.wire.channel import HEARTBEAT
from slurm_ft.wire.state_network import StateNetwork, select_network


@contextlib.contextmanager
def imitated_rank(members: range, lighthouse: str, timeout: float) -> Iterator[None]:
    """Implements `as_rank`: gives the block a rank's environment and hooks. An exception in it ends the process."""
    current = context()
    rank = current.rank.index - members.start
    reporter = _reporter()
    reporter.send({"type": "rank_started", "lighthouse": lighthouse, "call": current.call})
    offer = f"{current.address} {free_port()} {current.incarnation + 1}" if rank == 0 else None
    address, port, attempt = meet(members, offer, timeout).split()
    identity = _identify(rank, len(members), int(attempt), address, int(port), reporter.socket.name, lighthouse)
    with _environment(_variables(identity)):
        reporter.begin(identity.attempt, rank)
        _install_hooks()
        try:
            yield
        except SystemExit as error:
            if error.code not in (None, 0):
                _exit(error)
        except BaseException as error:
            _exit(error)
    reporter.finish(rank)


def _identify(
    rank: int, ranks: int, attempt: int, address: str, port: int, socket: str, lighthouse: str
) -> RankContext:
    """Describes this process as an agent would describe a rank. `address` and `port` are those of the rendezvous."""
    current = context()
    config = link().config
    return RankContext(
        run=config["folder"],
        replica=current.rank["replica"],
        replicas=config["sizes"][0],
        attempt=attempt,
        rank=rank,
        local_rank=link().device,
        ranks=ranks,
        ranks_per_host=config["per_host"],
        first_host=address,
        port=port,
        socket=socket,
        lighthouse=lighthouse,
        error_file=str(RunPaths(config["folder"]).error(current.rank["replica"], attempt, rank)),
        host=current.host,
        tracked_as=os.path.basename(config["folder"]),
        adapters=False,  # they need an agent and a keeper
        **config["rank_settings"],
    )


def _variables(identity: RankContext) -> dict[str, str]:
    variables = rank_environment(os.environ, identity, {}, [identity.first_host])
    variables |= _fast_network().variables(variables)
    # The client confirms each quorum that lacks a replica, which may have a newer state (train/replicas/fencing.py).
    return variables | {env.MAJORITY: str(identity.replicas), env.MESH_RANK: "1"}


@functools.cache
def _fast_network() -> StateNetwork:
    config = link().config
    nodes = config["sizes"][0] * config["sizes"][1]
    if nodes == 1:
        return StateNetwork()
    role = f"worker{config['local']}"
    network = select_network(RunPaths(config["folder"]), os.environ, config["host"], role, config["address"], nodes)
    if network.warning:
        print(f"slurm-ft: warning: {network.warning}", file=sys.stderr)
    return network


@contextlib.contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    """Sets environment variables for the duration of a block."""
    changed = {name: os.environ.get(name) for name, value in variables.items() if os.environ.get(name) != value}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name, value in changed.items():
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value


@functools.cache
def _install_hooks() -> None:
    channel = progress.channel()
    assert channel is not None
    automatic.note_replica_size()
    hooks.install(channel)


def _exit(error: BaseException) -> NoReturn:
    """Ends the process as `error` would, but skips Python's cleanup, in which a broken process group may hang."""
    code = error.code if isinstance(error, SystemExit) else None
    with contextlib.suppress(OSError):
        if not isinstance(code, int):
            traceback.print_exception(error)
        sys.stdout.flush()
    os._exit(code if isinstance(code, int) else EXIT_FAILED)


class _Reporter:
    """Passes the rank's packets on to the client, and the client's answers back to the rank.

    Create it in the worker's event loop. Any thread may call its public methods.
    """

    def __init__(self) -> None:
        self._link = link()
        self._link.on_loss.add(self._on_loss)
        self._link.on_confirmation.add(self._on_confirmation)
        self._outbox = Outbox(self._deliver)
        self._aggregator: ReportAggregator | None = None
        self.socket = RankSocket(self._on_packet)
        self._flush_regularly()

    def send(self, report: Any) -> None:
        self._link.send({"k": "report", "report": report})

    def _deliver(self, report: Any) -> None:
        self._outbox.acknowledge(report["n"])  # a worker does not outlive its connection, so nothing is sent again
        self.send(report)

    def begin(self, attempt: int, rank: int) -> None:
        def send(report: Any) -> None:
            if report["type"] == "progress":
                self.send(report)
            else:
                self._outbox.send(report)

        self._aggregator = ReportAggregator(attempt, send, self._outbox.add_commits, HEARTBEAT, rank)

    def _on_packet(self, _: int, packet: Any) -> None:
        if packet["type"] == "confirm":
            self.send(packet)
        elif aggregator := self._aggregator:
            aggregator.handle_packet(aggregator.first_rank, packet)

    def _flush(self, last: bool = False) -> None:
        if aggregator := self._aggregator:
            aggregator.flush(last)
        self._outbox.flush()

    def _flush_regularly(self) -> None:
        self._flush()
        self._link.loop.call_later(HEARTBEAT, self._flush_regularly)

    def finish(self, rank: int) -> None:
        async def finish() -> None:
            for connected in self.socket.ranks():
                self.socket.drain(connected)
            self._flush(last=True)
            self._aggregator = None
            self.send({"type": "rank_done", "rank": rank})

        asyncio.run_coroutine_threadsafe(finish(), self._link.loop).result()

    def _on_loss(self, message: Header) -> None:
        if member := message["member"]:  # a collective with that replica would otherwise wait for its timeout
            self.socket.broadcast({"type": "abort", "member": member})

    def _on_confirmation(self, message: Header) -> None:
        self.socket.broadcast({"type": "confirmed", "id": message["id"], "refusal": message["refusal"]})


@functools.cache
def _reporter() -> _Reporter:
    async def create() -> _Reporter:
        return _Reporter()

    return asyncio.run_coroutine_threadsafe(create(), link().loop).result()

"""Every place where slurm-ft touches the machine, and its virtual replacement. All other code runs unchanged.

state_edges.py adds those of real ranks and keepers.

A replacement applies only to calls from a virtual thread. If a new feature opens a socket, the story fails and names
this file.
"""

from __future__ import annotations

import asyncio
import contextlib
import faulthandler
import gc
import logging
import os
import queue
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from slurm_ft.agent import description, leftovers, network, positions, rank_logs, rank_socket, unattached, work_watch
from slurm_ft.controller import recorder
from slurm_ft.controller.lighthouse import server as lighthouse
from slurm_ft.health import software
from slurm_ft.health.isolation import Measurement, Pair
from slurm_ft.health.pairs import PairTester
from slurm_ft.join import fit, probe_task
from slurm_ft.keeper import client as keeper_client
from slurm_ft.keeper import held_copies, remote
from slurm_ft.keeper import network as keeper_network
from slurm_ft.keeper import server as keeper_server
from slurm_ft.launch import detached, process
from slurm_ft.launch.process import WatchedProcess
from slurm_ft.node import gpus, oom
from slurm_ft.run_folder import lease
from slurm_ft.slurm import client
from slurm_ft.slurm.reader import CommandReader
from slurm_ft.submit import placement
from slurm_ft.train.runtime import progress
from slurm_ft.util import processes, secrets, stdio, syscalls
from slurm_ft.util.files import write_atomic
from slurm_ft.wire import channel, peer_stream, state_network
from tests.simulations.virtual import stdlib
from tests.simulations.virtual.kernel import (
    UNIX_TIME,
    Kernel,
    Process,
    in_simulation,
    obey_signals,
    sleep,
    this_process,
)
from tests.simulations.virtual.loop import Loop
from tests.simulations.virtual.network import Client, Network, Server
from tests.simulations.virtual.slurm import Slurm
from tests.simulations.virtual.sockets import Sockets

SOCKET_USERS = (rank_socket, progress, keeper_client, keeper_server, keeper_network, held_copies, remote, socketserver)
"""The modules that run unchanged on virtual sockets."""

Attributes = list[tuple[object, str, Callable]]
Objects = list[tuple[object, Callable]]


def nothing(*arguments, **options) -> None:
    pass


def _real_socket(*arguments, **options) -> None:
    raise AssertionError(f"{this_process()} opens a real socket: add a replacement to {__file__}")


def _standard_library(net: Network, popen: Callable[..., Process]) -> Attributes:
    kernel = net.kernel

    def kill(pid: int, number: int) -> None:
        stdlib.find_process(pid).signal(number)
        obey_signals()

    def exit_at_once(code: int) -> None:
        if this_process().role in ("rank", "keeper"):
            this_process().exit(code)
            obey_signals()
        elif not kernel.halted:
            crash = AssertionError(f"{this_process()} has crashed with code {code}: {kernel.history[-1][-300:]}")
            kernel.fail(crash)

    async def create_subprocess_exec(*argv: str, **options) -> stdlib.AsyncPopen:
        return stdlib.AsyncPopen(popen(argv, **options))

    return [
        (time, "monotonic", lambda: kernel.now),
        (time, "clock_gettime", lambda clock: kernel.now),
        (time, "time", lambda: UNIX_TIME + kernel.now),
        (time, "sleep", sleep),
        (secrets, "token_hex", lambda size: kernel.rng.randbytes(size).hex()),
        (threading.Thread, "start", stdlib.start_thread),
        (threading.Thread, "join", stdlib.join_thread),
        (threading.Thread, "is_alive", stdlib.is_thread_alive),
        (threading, "Lock", stdlib.Lock),
        (threading, "_allocate_lock", stdlib.Lock),
        (threading, "active_count", lambda: len(this_process().threads)),
        (queue, "SimpleQueue", stdlib.SimpleQueue),
        (os, "getpid", lambda: this_process().pid),
        (os, "kill", kill),
        (os, "killpg", kill),
        (os, "_exit", exit_at_once),
        (os, "fsync", nothing),
        (faulthandler, "register", nothing),
        (gc, "set_threshold", nothing),
        (signal, "signal", stdlib.set_signal_handler),
        (signal, "getsignal", stdlib.get_signal_handler),
        (signal, "pthread_sigmask", stdlib.set_signal_mask),
        (subprocess, "Popen", lambda argv, **options: stdlib.Popen(popen(argv, **options))),
        (socket.socket, "__init__", _real_socket),
        (asyncio, "create_subprocess_exec", create_subprocess_exec),
        (asyncio, "open_connection", net.open_connection),
        (asyncio, "start_server", net.start_server),
        (asyncio.events, "new_event_loop", Loop),
        (asyncio.events, "set_event_loop", nothing),
    ]


class DirectLog:
    """A rank's log without the pipe and its threads. Virtual ranks append to the file themselves."""

    has_writers = False

    def __init__(self, path: Path) -> None:
        self.path = path
        self.closed = SimpleNamespace(done=lambda: True)

    def start(self) -> None:
        pass

    def fileno(self) -> Path:
        return self.path

    def add(self, line: str) -> None:
        with processes.open_log(self.path) as log:
            log.write(f"{line}\n".encode())

    async def flush(self) -> None:
        pass

    def release(self) -> None:
        pass

    def stall(self, seconds: float) -> None:
        pass


def _slurm_ft(net: Network, slurm: Slurm) -> Objects:
    """Returns the functions and classes that use ZeroMQ, sockets, /proc or devices, each with its replacement."""

    def detach_srun(pid: int) -> None:
        slurm.detached.add(pid)
        os.kill(pid, signal.SIGKILL)

    def watch_if_same(pid: int, argument: str) -> WatchedProcess:
        same = any(p.pid == pid and argument in p.argv for p in net.kernel.living(host=this_process().host))
        return WatchedProcess(pid if same else 0)

    def describe_peer(replica: object, host: str, *network: object) -> dict:
        traits = {"platform": "", "gpus": 0, "vni": "", "nccl_uses_tcp": True}
        return {"host": host, "traits": traits, "listeners": [], "addresses": [], "state_address": ""}

    def controller_error(endpoint: str) -> str:
        server = net.servers[endpoint]
        return "" if server.is_open and net.connects(this_process().host, server.process.host) else "timed out"

    return [
        (probe_task.controller_error, controller_error),
        (channel.AgentServer, partial(Server, net)),
        (channel.AgentClient, partial(Client, net)),
        (channel.make_keys, lambda paths: write_atomic(paths.transport_secret, bytes(32), 0o600)),
        (network.free_port, lambda *reservations: net.kernel.rng.choice(network.PORTS)),
        (placement.head_address, lambda host, *arguments: host),
        (fit.check_peers, lambda *arguments, **options: asyncio.sleep(1.0)),
        (peer_stream.address_towards, lambda endpoint: this_process().host),
        (state_network.select_network, lambda *arguments: state_network.StateNetwork()),
        (description.describe_peer, describe_peer),
        (software.rank_versions, lambda *arguments: {}),
        (syscalls.ProcessHandle, stdlib.ProcessHandle),
        (processes.die_with_parent, lambda parent, number=signal.SIGKILL, **options: number),
        (processes.signal_main_thread, lambda pid, number: True),
        (processes.avoid_blocking_vfork, nothing),
        (processes.raise_open_file_limit, nothing),
        (processes.redirect_output, nothing),
        (stdio.ignore_stdio_errors, nothing),
        (detached.detach_srun, detach_srun),
        (process.watch_if_same, watch_if_same),
        (lease.machine, lambda: f"{this_process().host}:{net.reboots[this_process().host]}"),
        (leftovers.sweep, lambda *arguments: SimpleNamespace(killed=[], summary="")),
        (leftovers.release, lambda *arguments: []),
        (leftovers.release_for_other_nodes, lambda *arguments: []),
        (work_watch.sample, lambda roots, answers: work_watch.ProcessSample(net.kernel.now, {}, {})),
        (leftovers.SharedMemory, lambda: SimpleNamespace(scan=nothing)),
        (oom.OomWatch, lambda: SimpleNamespace(reset=nothing, describe_kill=str, has_hit_job=bool)),
        (rank_logs.RankLog, DirectLog),
        (positions.can_answer, lambda pid: False),
        (positions.dump_stacks, lambda logs: asyncio.sleep(0)),
        (unattached.unattached_processes, lambda root, connected: []),
        (gpus.all_gpus, list),
        (lighthouse.extension_path, lambda: Path("torchft")),
        (client.choose, lambda commands: client.ReaderChoice(CommandReader(commands), "")),
    ]


def _pair_test(net: Network, slurm: Slurm) -> Attributes:
    async def measure(tester: PairTester, pair: Pair) -> Measurement:
        await asyncio.sleep(1.0)
        if not slurm.is_up or not all(map(net.is_up, [this_process().host, *pair])):
            return Measurement("srun: error: the job step cannot start", has_run=False)
        if net.carries_collectives(*pair):
            return Measurement(seconds=(0.01,))
        await asyncio.sleep(tester._timeout)
        return Measurement("the test did not end")

    return [(PairTester, "_measure", measure)]


def _either(real: Callable, virtual: Callable) -> Callable:
    def call(*arguments, **options):
        return (virtual if in_simulation() else real)(*arguments, **options)

    return call


def _rebind(replacements: dict[int, object]) -> None:
    """Replaces objects, given by their IDs, in every module of slurm-ft that has imported them by name."""
    for name, module in list(sys.modules.items()):
        if name.startswith("slurm_ft.") and not replacements.keys().isdisjoint(map(id, vars(module).values())):
            names = vars(module)
            names.update({key: replacements[id(value)] for key, value in names.items() if id(value) in replacements})


class _Trace:
    """A stream that adds the output of virtual processes to the history."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel

    def write(self, text: str) -> None:
        if text.strip() and in_simulation():
            self._kernel.trace(f"{this_process()}: {text.strip()}")

    def flush(self) -> None:
        pass


@contextlib.contextmanager
def replacing(attributes: Attributes, objects: Objects) -> Iterator[pytest.MonkeyPatch]:
    """Replaces attributes of their owners, and objects wherever slurm-ft has imported them."""
    with pytest.MonkeyPatch.context() as patch:
        for owner, name, virtual in attributes:
            patch.setattr(owner, name, _either(getattr(owner, name), virtual))
        pairs = [(real, _either(real, virtual)) for real, virtual in objects]
        _rebind({id(real): either for real, either in pairs})
        try:
            yield patch
        finally:
            _rebind({id(either): real for real, either in pairs})


@contextlib.contextmanager
def virtual_edges(sockets: Sockets, slurm: Slurm, popen: Callable[..., Process]) -> Iterator[None]:
    net = sockets.network
    with replacing(_standard_library(net, popen) + _pair_test(net, slurm), _slurm_ft(net, slurm)) as patch:
        for name, virtual in sockets.modules().items():
            for module in (each for each in SOCKET_USERS if name in vars(each)):
                patch.setattr(module, name, virtual)
        # Default arguments were bound to the real clock on import.
        patch.setattr(recorder.EventWriter.__init__, "__defaults__", (time.monotonic,))
        patch.setattr(sys, "stderr", _Trace(net.kernel))
        log = logging.getLogger("slurm_ft")
        patch.setattr(log, "handlers", [logging.StreamHandler(sys.stderr)])
        patch.setattr(log, "propagate", False)
        yield

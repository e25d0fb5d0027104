"""Starts a node's ranks from inside the user's launcher process, on behalf of the agent (agent/launched.py).

The ranks are children of the launcher, so they inherit whatever a wrapper script has set up: the Python environment,
the working directory, resource limits or a container. This module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import select
import signal
import socket
import subprocess
import sys
import time
from types import ModuleType
from typing import TYPE_CHECKING, Any

from slurm_ft import env
from slurm_ft.node.rank_command import (
    needs_launcher_hook,
    rank_argv,
    rank_identity,
    with_launcher_hook,
    without_launcher_hook,
)
from slurm_ft.train.patches.launchers.accelerate import patch_accelerate
from slurm_ft.train.patches.launchers.deepspeed import patch_deepspeed
from slurm_ft.train.patches.launchers.launch import Launch
from slurm_ft.train.patches.launchers.torchrun import patch_torchrun
from slurm_ft.train.runtime.attachment import PORT_OFFSET
from slurm_ft.util.processes import MAX_DESCRIPTORS, die_with_parent

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import LaunchedRank, LauncherPacket, LaunchReply

MAX_REPLY_BYTES = 1 << 20
POLL_INTERVAL = 0.02
FORWARDED_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)


def patch(module: ModuleType) -> None:
    """Patches a launcher's module that has just been imported."""
    if module.__name__ == "deepspeed.launcher":
        # `python -m deepspeed.launcher.runner` is about to run an unpatched copy of that module.
        sys.exit(importlib.import_module("deepspeed.launcher.runner").main())
    patches = {
        "torch": patch_torchrun,
        "accelerate": patch_accelerate,
        "deepspeed": patch_deepspeed,
    }
    patches[module.__name__.partition(".")[0]](module, run)


def run(launch: Launch) -> None:
    """Runs the ranks and returns once all have succeeded.

    After a failure it waits for the agent to stop the whole command, so that a wrapper script does not continue as if
    training had finished.
    """
    task, _, address = os.environ["SLURM_FT_TASK"].partition("@")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent:
        agent.connect("\0" + address)
        _announce(agent, launch, int(task))
        processes = _spawn_ranks(agent, launch)
        _wait(agent, processes)
        _receive(agent)


def _announce(agent: socket.socket, launch: Launch, task: int) -> None:
    """Tells the agent what the user's launcher was about to start."""
    packet: LauncherPacket = {
        "type": "launch",
        "task": task,
        "attempt": int(os.environ["SLURM_FT_ATTEMPT"]),
        "pid": os.getpid(),
        "name": launch.name,
        "processes": launch.processes,
        "nodes": launch.nodes,
        "ignored": list(launch.ignored),
    }
    _send(agent, packet)


def _spawn_ranks(agent: socket.socket, launch: Launch) -> dict[int, subprocess.Popen[bytes]]:
    """Starts the ranks that the agent's reply lists, and returns their processes by rank."""
    reply, (task_log, *logs) = _receive_reply(agent)
    cpus = {cpu for rank in reply["ranks"] for cpu in rank["cpus"]}
    if cpus:
        os.sched_setaffinity(0, cpus)  # the command was pinned as if it were the node's first rank
    # If the user has redirected the launcher's output, that of the ranks goes there too.
    is_redirected = not _is_stdout(task_log)
    os.close(task_log)
    processes = {}
    for rank, log in zip(reply["ranks"], logs, strict=True):
        process = _spawn(launch, rank, None if is_redirected else log)
        processes[rank["rank"]] = process
        os.close(log)
        _send(agent, {"type": "spawned", "rank": rank["rank"], "pid": process.pid})
    return processes


def _send(agent: socket.socket, packet: LauncherPacket) -> None:
    agent.send(json.dumps(packet).encode())


def _receive(agent: socket.socket) -> tuple[Any, list[int]]:
    packet, descriptors, _, _ = socket.recv_fds(agent, MAX_REPLY_BYTES, MAX_DESCRIPTORS)
    if not packet:
        sys.exit("slurm-ft: the agent has closed the launcher's connection")
    return json.loads(packet), descriptors


def _receive_reply(agent: socket.socket) -> tuple[LaunchReply, list[int]]:
    """Returns the agent's reply, and the descriptors of the logs, which may take several packets."""
    logs = []
    while True:
        reply, descriptors = _receive(agent)
        logs += descriptors
        if reply:
            return reply, logs


def _is_stdout(descriptor: int) -> bool:
    try:
        return os.path.sameopenfile(1, descriptor)
    except OSError:
        return False


def _spawn(launch: Launch, rank: LaunchedRank, log: int | None) -> subprocess.Popen[bytes]:
    environment = without_launcher_hook(os.environ)
    for name, (task_value, rank_value) in rank["defaults"].items():
        if environment.get(name) == task_value:  # so the user has not changed it
            environment[name] = rank_value
    environment.update(rank["identity"])
    if env.PORT_TAKEN in os.environ:  # the launchers have met there themselves
        environment["MASTER_PORT"] = str(int(environment["MASTER_PORT"]) + PORT_OFFSET)
    worker = launch.worker(environment)
    environment = dict(worker.environment)
    hooks = environment.get(env.HOOKS) != "0"
    if not hooks:  # in place of the bootstrap, the hook lets it import slurm_ft
        environment = with_launcher_hook(environment)
    elif needs_launcher_hook(worker.argv):  # a console script or a shell, with --no-python
        environment = {**with_launcher_hook(environment), env.ATTACH: rank_identity(environment)}
    prepare = die_with_parent(os.getpid(), cpus=() if worker.prefix else rank["cpus"])
    argv = [*worker.prefix, *rank_argv(worker.argv, sys.executable, hooks)]
    return subprocess.Popen(argv, env=environment, stdout=log, stderr=log, start_new_session=True, preexec_fn=prepare)


def _has_exited(process: subprocess.Popen[bytes]) -> bool:
    """Returns whether the process has exited. It is not reaped, so the ID of its process group stays valid."""
    return os.waitid(os.P_PID, process.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def _wait(agent: socket.socket, processes: dict[int, subprocess.Popen[bytes]]) -> None:
    """Reports each rank's exit, and forwards termination signals in the meantime."""

    def forward(signum: int, frame: object) -> None:
        if signum in FORWARDED_SIGNALS:
            for process in processes.values():
                os.kill(process.pid, signum)

    # Slurm sends SIGUSR1 and SIGUSR2 to the ranks directly. They must not kill the launcher.
    caught = (*FORWARDED_SIGNALS, signal.SIGUSR1, signal.SIGUSR2)
    previous_handlers = {signum: signal.signal(signum, forward) for signum in caught}
    while processes:
        readable, _, _ = select.select([agent], [], [], POLL_INTERVAL)
        if readable:
            _receive(agent)  # exits if the agent has died, which kills the ranks
        for number, process in list(processes.items()):
            if not _has_exited(process):
                continue
            del processes[number]
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # data loader workers
            if not processes:  # the agent may answer the last exit with SIGTERM
                for signum, handler in previous_handlers.items():
                    signal.signal(signum, handler)
            _send(agent, {"type": "exited", "rank": number, "code": process.wait(), "at": time.monotonic()})

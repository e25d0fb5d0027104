"""What the client of a Monarch job calls in the rank of each node.

The rank runs the worker loop as its child, and fails with it. `start` and `watch` occupy the main thread, so the other
functions are async. An `address` names the loop that a call is meant for, because it may reach a restarted rank.

It also passes the program's steps and checkpoints on to the controller.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import select
import signal
import subprocess
import sys
import threading
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from slurm_ft import env
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.mesh.worker_context import context
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.postmortem import ecc_error
from slurm_ft.train.recovery.pending_checkpoint import PendingCheckpoint
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.stopping import pause, sigterm
from slurm_ft.util import procfs
from slurm_ft.util.processes import die_with_parent

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import CallError


START_TIMEOUT = 600.0
STOP_GRACE = 20.0
"""Seconds to import Monarch and stop the actors. It must be less than the default of `Policy.stop_grace`."""
WATCH_INTERVAL = 0.5
COMMAND_DELAY = 1.0
"""Seconds by which the agent's signal may overtake its command."""
WARNING_DELAY = 2.0
"""Seconds in which the program may restart the slot after an actor's failure, which records it as an incident."""
LOG_READ_TIMEOUT = 2.0


class _Loop:
    """A worker loop. Create it in the main thread, whose end kills it."""

    def __init__(self, keys: str, variables: Mapping[str, str]) -> None:
        self._argv = [sys.executable, "-m", "slurm_ft.monarch.worker", keys, context().address]
        self._environ = _node_environment() | dict(variables)
        self._lock = threading.Lock()
        self.is_ending = False
        reader, writer = os.pipe()
        self.process = subprocess.Popen(
            [*self._argv, f"--serve={writer}"],
            env=self._environ,
            pass_fds=[writer],
            process_group=0,  # the agent's SIGTERM must not kill the actors
            # A rank is bound to the CPUs of one GPU, but the actors use the whole node.
            preexec_fn=die_with_parent(os.getpid(), cpus=os.sched_getaffinity(os.getppid())),
        )
        os.close(writer)
        with open(reader) as pipe:
            if not select.select([pipe], [], [], START_TIMEOUT)[0]:
                sys.exit(f"error: Monarch's worker loop did not start within {START_TIMEOUT:g} s")
            self.address = pipe.read()

    @property
    def is_running(self) -> bool:
        stat = procfs.live_stat(self.process.pid)
        return stat is not None and not stat.is_stopped

    def shut_down(self) -> bool:
        """Ends the loop. Returns False if it had to kill actors."""
        with self._lock:
            self.is_ending = True
            try:
                return not self.is_running or self._ask_to_stop()
            finally:
                self.process.kill()

    def _ask_to_stop(self) -> bool:
        with subprocess.Popen([*self._argv, f"--shut-down={self.address}"], env=self._environ) as request:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(STOP_GRACE)
            request.kill()
        return self.process.returncode is not None


_loop: _Loop | None = None
_job_ends = threading.Event()


def _node_environment() -> dict[str, str]:
    """Returns the variables of the job step, which the agent has. Actors are no ranks, and must not pass for one."""
    variables = {**env.PROGRAM_DEFAULTS, **procfs.environ(os.getppid())}
    del variables[env.MESH_ID]
    # By these, the agent finds the processes that an attempt has left behind.
    return variables | {name: os.environ[name] for name in (env.RUN, env.HOST, env.ATTEMPT)}


def _find(address: str) -> _Loop | None:
    return _loop if _loop is not None and _loop.address == address else None


def _exit_like(code: int) -> NoReturn:
    """Ends this rank as its worker loop has ended, so that the agent reports that cause."""
    if code < 0:
        with contextlib.suppress(OSError):  # SIGKILL has no handler
            signal.signal(-code, signal.SIG_DFL)
        signal.raise_signal(-code)
    os._exit(code)


def _on_sigterm() -> None:
    """Lets the actors stop only if the whole job ends. Otherwise they die with this rank.

    A loop that shuts down returns the messages of other nodes as expired, and Monarch then fails their senders.
    """
    if _loop is not None and _job_ends.wait(COMMAND_DELAY):
        _loop.shut_down()


def start(keys: str, variables: Mapping[str, str]) -> tuple[str, str, int]:
    """Starts a worker loop, and returns its node, address and process ID."""
    global _loop
    _loop = _Loop(keys, variables)
    if not _loop.address:
        _exit_like(_loop.process.wait())
    progress.COMMANDS["stop_actors"] = lambda _: _job_ends.set()
    sigterm.delay_for(_on_sigterm)
    sigterm.outlive_preemption()
    return context().host, _loop.address, _loop.process.pid


def watch(address: str) -> None:
    """Returns once the loop was shut down, by `shut_down` or by the program's `HostMesh.shutdown`."""
    if (loop := _find(address)) is None:
        return
    while (code := loop.process.poll()) is None:
        if loop.is_running:
            progress.send("worker_loop", runs=True)
        with contextlib.suppress(subprocess.TimeoutExpired):
            loop.process.wait(WATCH_INTERVAL)
    progress.send("worker_loop", runs=False)
    if code and not loop.is_ending:
        _exit_like(code)
    if sigterm.received and loop.is_ending:  # the controller names the cause, once this rank has died
        threading.Event().wait()


async def shut_down() -> bool:
    """Ends the loop. Returns False if it had to kill actors."""
    return _loop is None or await asyncio.to_thread(_loop.shut_down)


async def fail(address: str, what: str, traceback: str) -> None:
    """Reports a failure of this rank, on which the controller restarts it."""
    if loop := _find(address):
        loop.is_ending = True
        # Monarch says only that an actor has aborted. The cause is in the output, which it shares with this rank.
        log = RunPaths(os.environ[env.RUN]).rank_log(int(os.environ[env.REPLICA]), int(os.environ[env.ATTEMPT]), 0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOG_READ_TIMEOUT):
                ecc_line = await asyncio.to_thread(ecc_error, log)
            if ecc_line:
                traceback = ecc_line
        error: CallError = {"rank": 0, "what": what, "traceback": traceback}
        progress.send("mesh_request", request="restart", attempt=int(os.environ[env.ATTEMPT]), error=error)


async def note_actor_failure(address: str, text: str) -> bool:
    """Warns of a failed actor, unless its loop is to blame. Returns whether that is still running."""
    loop = _find(address)
    if loop is None or loop.is_ending or not loop.is_running:
        return False

    def warn() -> None:
        if not loop.is_ending:
            progress.send("warning", key=text, text=text)

    asyncio.get_running_loop().call_later(WARNING_DELAY, warn)
    return True


class ProgramCheckpoint(NamedTuple):
    """A checkpoint of the program. If it `is_requested`, it has the ID of the request."""

    id: str
    step: int
    is_requested: bool

    def pending(self) -> PendingCheckpoint:
        return PendingCheckpoint(self.id, self.step, own=not self.is_requested, final=False, removable=True)


class _SaveRequests:
    """Refuses save requests once the client is gone, so that the run does not wait for them.

    Until then it only notes them: the client reads the requests from the run's events.
    """

    def __init__(self, client: Client) -> None:
        self._latest = ""
        self._has_client = True
        threading.Thread(target=self._await_loss, args=(client,), name="slurm-ft-client", daemon=True).start()

    def receive(self, command: Mapping[str, Any]) -> None:
        if not command.get("periodic"):
            self._latest = command["id"]
            self._refuse_without_client()

    def _await_loss(self, client: Client) -> None:
        holder.hold(client, os.environ.get("SLURM_JOB_ID", ""))
        self.refuse()

    def refuse(self) -> None:
        self._has_client = False
        self._refuse_without_client()

    def _refuse_without_client(self) -> None:
        if self._latest and self._latest not in _answered and not self._has_client:
            checkpoint = ProgramCheckpoint(self._latest, progress.latest.get("step", 0), is_requested=True)
            checkpoint.pending().finish(wrote=False)


_requests_of = functools.cache(_SaveRequests)
_answered: set[str] = set()


async def accept_save_requests(client: Client, every: str, keep: int) -> None:
    """Tells the controller that the program can save."""
    progress.COMMANDS["save"] = _requests_of(client).receive
    pause.announce(pause.CHECKPOINT)
    progress.send("can_save", every=every, keep=keep)


async def refuse_save_requests(client: Client) -> None:
    """Makes this rank decline save requests, because the program is closing the job."""
    _requests_of(client).refuse()


async def report_step(step: int, loss: float | None, total_steps: int | None) -> None:
    progress.report(step, loss, total_steps=total_steps)


async def begin_checkpoint(checkpoint: ProgramCheckpoint) -> None:
    """Reports that the program is about to write a checkpoint."""
    checkpoint.pending().announce()


async def finish_checkpoint(checkpoint: ProgramCheckpoint, path: str, error: str) -> None:
    """Reports the result of a checkpoint, with this rank as its writer."""
    _answered.add(checkpoint.id)
    await asyncio.to_thread(checkpoint.pending().finish, path, wrote=not error, error=error)


async def leave_checkpoint_to_others(checkpoint: ProgramCheckpoint) -> None:
    """Answers a save request whose result another rank has reported."""
    _answered.add(checkpoint.id)
    checkpoint.pending().finish(wrote=False)

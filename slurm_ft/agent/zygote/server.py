"""The zygote: a fork server that imports the program's slow modules once and then forks a node's ranks.

    python FLAGS server.py SOCKET-FD BOOTSTRAP preload[,REJECTED-STEP...] PROGRAM ARGS
    python -I -S server.py SOCKET-FD BOOTSTRAP '' COMMAND ARGS       (in a container: forks and execs COMMAND)

Importing torch takes seconds, or tens of seconds on a busy node, which would delay every restart. A forked rank skips
the imports, but otherwise runs and exits like a fresh interpreter.

The zygote must never compute: a multithreaded operation, a backward pass or any GPU access before the fork makes ranks
hang or crash. If an import turns out to be unsafe (preloader.py), the zygote starts over without it.

It kills an exited rank's process group before reaping the rank, while the PID cannot be reused. It exits
with the agent, and its ranks die with it. This file is run by path and uses only the standard library.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib
import importlib.util
import json
import os
import select
import signal
import socket
import sys
import time
from types import ModuleType
from typing import Any

PACKET_BYTES = 150_000
_PR_SET_PDEATHSIG = 1
_IGNORED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def _load(name: str, path: str) -> ModuleType:
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    spec.loader.exec_module(module)
    return module


def _preload_or_reexec(agent: socket.socket, preloader: ModuleType, mode: str) -> None:
    """Runs the import steps in the agent's first packet. After an unsafe import, execs the zygote again without it.

    The steps may hold secrets, so they are not on the command line.
    """
    environment = dict(os.environ)
    packet = agent.recv(PACKET_BYTES, socket.MSG_PEEK)  # another try needs it again
    _, *rejected_steps = mode.split(",")
    try:
        preloader.preload(json.loads(packet or "[]"), [int(index) for index in rejected_steps])
    except preloader.UnsafeImport as error:
        print(f"slurm-ft zygote: {error}. Each rank will import it itself.", file=sys.stderr, flush=True)
        argv = [sys.executable, *sys.orig_argv[1:]]
        argv[argv.index(mode)] = f"{mode},{error.index}"
        for descriptor in map(int, os.listdir("/proc/self/fd")):
            with contextlib.suppress(OSError):
                os.set_inheritable(descriptor, descriptor in (0, 1, 2, agent.fileno()))
        os.execve(sys.executable, argv, environment)
    agent.recv(PACKET_BYTES)


class _Zygote:
    def __init__(self, agent: socket.socket) -> None:
        self._agent = agent
        self._ranks: dict[int, int] = {}
        # The agent starts the zygote with Slurm's time limit signal ignored. Ranks keep ignoring it until they install
        # a handler.
        self._keep_ignored = [n for n in (signal.SIGUSR1, signal.SIGUSR2) if signal.getsignal(n) is signal.SIG_IGN]
        for signum in _IGNORED:
            signal.signal(signum, signal.SIG_IGN)  # the agent signals ranks directly; the zygote exits with it
        self._wakeup_reader, self._wakeup_writer = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda signum, frame: None)

    def serve(self) -> dict[str, Any] | None:
        """Serves fork requests.

        Returns the request in each forked child, and None in the zygote when the agent exits.
        """
        poller = select.poll()  # select() fails on a descriptor above 1023
        poller.register(self._agent, select.POLLIN)
        poller.register(self._wakeup_reader, select.POLLIN)
        while True:
            ready = dict(poller.poll())
            if self._wakeup_reader.fileno() in ready:
                with contextlib.suppress(BlockingIOError):
                    self._wakeup_reader.recv(4096)
                self._kill_groups_and_reap()
            if self._agent.fileno() in ready:
                packet, descriptors, _, _ = socket.recv_fds(self._agent, PACKET_BYTES, 1)
                if not packet:
                    return None
                request: dict[str, Any] = json.loads(packet)
                if descriptors:
                    request["log"] = descriptors[0]
                if self._fork(request):
                    return request
                if descriptors:
                    os.close(descriptors[0])

    def _fork(self, request: dict[str, Any]) -> bool:
        """Forks a rank. Returns True in the child and False in the zygote."""
        zygote = os.getpid()
        # Block signals until the child has restored the default handlers, so that none is lost.
        old_mask = signal.pthread_sigmask(signal.SIG_BLOCK, _IGNORED)
        pid = os.fork()
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
            self._ranks[pid] = request["rank"]
            self._send({"rank": request["rank"], "pid": pid})
            return False
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != zygote:
            os._exit(128 + signal.SIGKILL)
        signal.set_wakeup_fd(-1)
        for signum in {*_IGNORED, signal.SIGCHLD}.difference(self._keep_ignored):
            signal.signal(signum, signal.default_int_handler if signum == signal.SIGINT else signal.SIG_DFL)
        for sock in (self._agent, self._wakeup_reader, self._wakeup_writer):
            sock.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, old_mask)
        return True

    def _kill_groups_and_reap(self) -> None:
        """Kills the process group of each rank that has exited, reaps the rank, and reports its exit to the agent."""
        for pid, rank in list(self._ranks.items()):
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                continue
            at = time.monotonic()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            _, status = os.waitpid(pid, 0)
            del self._ranks[pid]
            self._send({"rank": rank, "pid": pid, "code": os.waitstatus_to_exitcode(status), "at": at})
        if os.getpid() == 1:
            self._reap_orphans()

    def _reap_orphans(self) -> None:
        """Reaps orphaned processes, which the zygote inherits when it is PID 1 of a container."""
        with contextlib.suppress(ChildProcessError):
            while (child := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                if child.si_pid in self._ranks:  # a rank that has just exited: leave it to `_kill_groups_and_reap`
                    os.kill(1, signal.SIGCHLD)
                    return
                os.waitpid(child.si_pid, 0)

    def _send(self, message: dict[str, Any]) -> None:
        with contextlib.suppress(OSError):
            self._agent.send(json.dumps(message).encode())


def _open_log(path: str) -> int:
    """Opens a log for appending. Falls back to /dev/null, so that a full disk does not stop the rank."""
    try:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY)


def _set_up_rank(request: dict[str, Any]) -> None:
    """Sets the rank's process group, log, CPU affinity and environment."""
    os.setpgid(0, 0)
    log = request["log"] if isinstance(request["log"], int) else _open_log(request["log"])
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, request["cpus"])
    os.environ.update(request["environment"])
    # The globals of __main__ are frozen with the imports. If they stayed so, Python would not finalize them at exit,
    # and a file that the program has left open would lose its last lines.
    atexit.register(gc.unfreeze)


def _exec_program(command: list[str]) -> None:
    """Execs the rank's command. On failure, exits with code 127 or 126, like a shell."""
    for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and exec would preserve that
        signal.signal(signum, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, os.environ)
    except OSError as error:
        os.write(2, f"slurm-ft: cannot start `{command[0]}`: {error.strerror}\n".encode())
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def _serve_commands(agent: socket.socket, bootstrap_path: str, command: list[str]) -> None:
    """Runs the zygote of a container, which imports nothing. Each forked rank execs `command`."""
    request = _Zygote(agent).serve()
    if request is None:
        return
    _set_up_rank(request)
    needs_hook = "SLURM_FT_TASK" in os.environ or os.environ.get("SLURM_FT_HOOKS") == "0"
    if needs_hook:  # only here is the image's PYTHONPATH known
        package = os.path.dirname(os.path.dirname(bootstrap_path))
        rank_command = _load("_slurm_ft_rank_command", os.path.join(package, "node", "rank_command.py"))
        os.environ.update(rank_command.with_launcher_hook(os.environ))
    _exec_program(command)


def _serve_stand_ins(agent: socket.socket, bootstrap: ModuleType, preloader: ModuleType, mode: str) -> None:
    """Runs the zygote of a process behind a wrapper (behind_wrapper.py), and that process's program in each child."""
    environment = dict(os.environ)
    program_path = sys.path[0]
    _preload_or_reexec(agent, preloader, mode)
    zygote = importlib.import_module("slurm_ft.agent.zygote.behind_wrapper").WrappedZygote
    library_path = [entry for entry in sys.path if entry != program_path]
    request = zygote(agent, environment, preloader.variables_read).serve(environment["SLURM_FT_ZYGOTE"], library_path)
    if request is not None:
        preloader.reset_after_fork()
        bootstrap.continue_in_fork(request["entry"], request["arguments"], request["draws"])


def main() -> None:
    """Serves fork requests in the zygote, and runs the program in each forked rank."""
    descriptor, bootstrap_path, mode, *program = sys.argv[1:]
    agent = socket.socket(fileno=int(descriptor))
    agent.set_inheritable(False)
    if not mode:
        _serve_commands(agent, bootstrap_path, program)
        return
    bootstrap = _load("_slurm_ft_bootstrap", bootstrap_path)
    bootstrap.OWN_FILES.add(__file__)
    bootstrap.set_import_path(program)
    bootstrap.find_own_package()
    preloader = _load("_slurm_ft_preloader", os.path.join(os.path.dirname(__file__), "preloader.py"))
    if "SLURM_FT_ZYGOTE" in os.environ:
        _serve_stand_ins(agent, bootstrap, preloader, mode)
        return
    _preload_or_reexec(agent, preloader, mode)
    request = _Zygote(agent).serve()
    if request is not None:
        _set_up_rank(request)
        preloader.reset_after_fork()
        sys.argv = [bootstrap_path, *program]
        bootstrap.main()


if __name__ == "__main__":
    # The program replaces the contents of __main__, so this code must run under another module name.
    _load("_slurm_ft_zygote", os.path.abspath(__file__)).main()

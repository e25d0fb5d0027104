"""The zygote: a Python with the program's heavy imports done, from which a host's ranks are forked.

    python FLAGS zygote.py SOCKET-FD BOOTSTRAP MODULE,MODULE,... PROGRAM ARGS
    python -I -S zygote.py SOCKET-FD BOOTSTRAP '' COMMAND ARGS                    in a container: starts the command

Importing torch costs seconds, on a busy host tens of seconds, and a restarted rank's peers train on meanwhile. A forked
rank has it at once, runs the bootstrap on the program as one that was started afresh does, and ends as a Python ends.

The zygote imports and never computes: one multi-threaded operation, one backward pass or one touch of a GPU before the
fork, and a rank would hang or fail. It reaps: it kills the process group of a rank that has ended before its number can
be given away. It ends with the agent, and its ranks with it. Standard library alone: it is run by its path.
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
import random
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


def _preload(modules: list[str]) -> None:
    gc.disable()  # Collections find almost nothing here, and cost a tenth of the time that importing torch takes.
    for name in modules:
        try:
            importlib.import_module(name)
        except Exception as error:  # the program will meet it too, and say so in its own log
            print(f"slurm-ft zygote: {name} is not preloaded: {error}", file=sys.stderr)
    gc.collect()
    gc.freeze()  # the collector must not touch, and so copy, what all ranks share
    gc.enable()


class _Zygote:
    def __init__(self, agent: socket.socket) -> None:
        self._agent = agent
        self._ranks: dict[int, int] = {}
        # The agent has us ignore what warns the job's steps of the time limit; ranks do too, until they ask for it.
        self._unheard = [n for n in (signal.SIGUSR1, signal.SIGUSR2) if signal.getsignal(n) is signal.SIG_IGN]
        for number in _IGNORED:
            signal.signal(number, signal.SIG_IGN)  # the agent ends ranks one by one, and us by its own end
        self._woken, self._wake = socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)

    def serve(self) -> dict[str, Any] | None:
        """Fork as asked. Returns the request in a child that is to become a rank, None when the agent is gone."""
        while True:
            ready, _, _ = select.select([self._agent, self._woken], [], [])
            if self._woken in ready:
                with contextlib.suppress(BlockingIOError):
                    self._woken.recv(4096)
                self._reap()
            if self._agent in ready:
                packet = self._agent.recv(PACKET_BYTES)
                if not packet:
                    return None
                request = json.loads(packet)
                if self._fork(request):
                    return request  # type: ignore[no-any-return]

    def _fork(self, request: dict[str, Any]) -> bool:
        """True in the child."""
        zygote = os.getpid()
        # A signal that comes before the child has its default actions back waits until then.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _IGNORED)
        pid = os.fork()
        if pid:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
            self._ranks[pid] = request["rank"]
            self._tell({"rank": request["rank"], "pid": pid})
            return False
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != zygote:
            os._exit(128 + signal.SIGKILL)
        signal.set_wakeup_fd(-1)
        for number in {*_IGNORED, signal.SIGCHLD}.difference(self._unheard):
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        for end in (self._agent, self._woken, self._wake):
            end.close()
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
        return True

    def _reap(self) -> None:
        for pid, rank in list(self._ranks.items()):
            if os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is None:
                continue
            at = time.monotonic()
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pid, signal.SIGKILL)
            _, status = os.waitpid(pid, 0)
            del self._ranks[pid]
            self._tell({"rank": rank, "pid": pid, "code": os.waitstatus_to_exitcode(status), "at": at})
        if os.getpid() == 1:
            self._reap_orphans()

    def _reap_orphans(self) -> None:
        """The first process of a container is the parent of all that have lost theirs."""
        with contextlib.suppress(ChildProcessError):
            while (found := os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)) is not None:
                if found.si_pid in self._ranks:  # it has just ended, and is next
                    os.kill(1, signal.SIGCHLD)
                    return
                os.waitpid(found.si_pid, 0)

    def _tell(self, message: dict[str, Any]) -> None:
        with contextlib.suppress(OSError):
            self._agent.send(json.dumps(message).encode())


def _open_log(path: str) -> int:
    """The log, or /dev/null when it cannot be opened: on a full disk a rank runs without a log."""
    try:
        os.makedirs(os.path.dirname(path), exist_ok=True)
        return os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
    except OSError:
        return os.open(os.devnull, os.O_WRONLY)


def _become_rank(request: dict[str, Any]) -> None:
    """Take on what is this rank's own: group, log, CPUs, environment, seeds (torch's default seed is a constant)."""
    os.setpgid(0, 0)
    log = _open_log(request["log"])
    os.dup2(log, 1)
    os.dup2(log, 2)
    os.close(log)
    with contextlib.suppress(OSError):
        os.sched_setaffinity(0, request["cpus"])
    os.environ.update(request["environment"])
    atexit.register(gc.unfreeze)  # or extension modules complain at the end of leaks that are none

    random.seed()
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed()


def _become_program(command: list[str]) -> None:
    """Start a rank's program afresh. One that cannot be started ends with the code that a shell gives it."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python has them ignored
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, os.environ)
    except OSError as error:
        os.write(2, f"slurm-ft: cannot start `{command[0]}`: {error.strerror}\n".encode())
        os._exit(127 if isinstance(error, FileNotFoundError) else 126)


def main() -> None:
    """In the zygote: serve, and leave when the agent is gone. In a rank: run the program."""
    descriptor, bootstrap_path, modules, *program = sys.argv[1:]
    agent = socket.socket(fileno=int(descriptor))
    agent.set_inheritable(False)
    if not modules:
        request = _Zygote(agent).serve()
        if request is not None:
            _become_rank(request)
            _become_program(program)
        return
    bootstrap = _load("_slurm_ft_bootstrap", bootstrap_path)
    bootstrap.OWN_FILES.add(__file__)
    bootstrap.set_import_path(program)
    bootstrap.find_own_package()
    _preload(modules.split(","))
    request = _Zygote(agent).serve()
    if request is not None:
        _become_rank(request)
        sys.argv = [bootstrap_path, *program]
        bootstrap.main()


if __name__ == "__main__":
    # The program takes over this very namespace, so what outlives it must live in another.
    _load("_slurm_ft_zygote", os.path.abspath(__file__)).main()

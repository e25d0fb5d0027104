"""Runs health checks in parallel, each in a forked process, with a timeout.

A `stat` on a dead file server neither returns nor can be killed, so checks cannot run in the caller. A check that times
out counts as a fault. Its process group gets SIGKILL and is not waited for.
"""

from __future__ import annotations

import contextlib
import json
import os
import selectors
import signal
import time
from collections.abc import Callable, Mapping

Check = Callable[[], list[str]]
"""A health check. It returns one message per fault, or an empty list if the node passes."""


def run_checks(checks: Mapping[str, Check], timeout: float) -> list[str]:
    """Runs the checks and returns their faults in order, within `timeout` seconds."""
    deadline = time.monotonic() + timeout
    running = {name: _start(check) for name, check in checks.items()}
    results: dict[str, bytes] = dict.fromkeys(checks, b"")
    with selectors.DefaultSelector() as selector:
        for name, (_, pipe) in running.items():
            selector.register(pipe, selectors.EVENT_READ, name)
        while selector.get_map() and (remaining := deadline - time.monotonic()) > 0:
            for key, _ in selector.select(remaining):
                block = os.read(key.fd, 65536)
                results[key.data] += block
                if not block:
                    selector.unregister(key.fd)
        timed_out = {key.data for key in selector.get_map().values()}
    faults: list[str] = []
    for name, (pid, pipe) in running.items():
        os.close(pipe)
        _kill(pid)
        faults += (
            [f"the check of {name} timed out after {timeout:g} s"]
            if name in timed_out
            else _parse_result(name, results[name])
        )
    return faults


def _start(check: Check) -> tuple[int, int]:
    """Forks a process that runs the check. Returns its PID and the pipe that carries its result."""
    read, write = os.pipe()
    pid = os.fork()
    if pid:
        os.close(write)
        return pid, read
    code = 1
    try:
        os.setpgid(0, 0)
        os.close(read)
        os.dup2(os.open(os.devnull, os.O_RDWR), 1)  # keep library output out of the caller's report
        try:
            result: object = check()
        except Exception as error:
            result = [f"{type(error).__name__}: {error}"]
        with os.fdopen(write, "wb") as pipe:
            pipe.write(json.dumps(result).encode())
        code = 0
    finally:
        os._exit(code)


def _kill(pid: int) -> None:
    for kill in (os.killpg, os.kill):  # the child may not have created its process group yet
        with contextlib.suppress(ProcessLookupError, PermissionError):
            kill(pid, signal.SIGKILL)
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, os.WNOHANG)


def _parse_result(name: str, result: bytes) -> list[str]:
    try:
        return [str(fault) for fault in json.loads(result)]
    except ValueError:
        return [f"the check of {name} crashed"]

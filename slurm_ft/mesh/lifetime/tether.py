"""The client's end of the connections by which a job notices that the client is gone (holder.py)."""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import subprocess
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from slurm_ft.errors import LaunchError
from slurm_ft.launch.detached import start_detached
from slurm_ft.launch.slurm.srun_command import (
    INDEPENDENT_TASKS,
    NO_FABRIC,
    helper_argv,
    site_allocation,
    step_environment,
)
from slurm_ft.mesh.client_port import Client
from slurm_ft.mesh.lifetime import holder
from slurm_ft.util import secrets
from slurm_ft.util.files import write_atomic
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import open_log

PULSE_INTERVAL = 30.0
ACCEPT_PAUSE = 1.0
UNTIL_END_OF_INPUT = ("/bin/sh", "-c", '"$@" & read -r line; kill 0', "sh")
"""Runs a command until the input is closed. It needs a process group of its own."""

_open: weakref.WeakSet[Tether] = weakref.WeakSet()


class Tether:
    """Listens on `address`, and keeps a pulse file in the shared `folder`, if there is one.

    A thread calls `on_disconnect` when a holder has gone, as at the end of the job.
    """

    def __init__(self, address: str, folder: Path | None = None) -> None:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            self._listener = socket.create_server((address, 0), family=family, backlog=socket.SOMAXCONN)
        except OSError as error:
            raise LaunchError(f"cannot listen on {address}: {error.strerror}", "check SLURM_FT_ADDRESS") from None
        greeting = secrets.token_hex(8)
        port = self._listener.getsockname()[1]
        self.client = Client(address, port, greeting, str(folder / f"{greeting}.pulse") if folder else "")
        self._closed = threading.Event()
        self.was_contacted = False
        self.on_disconnect: Callable[[], None] = lambda: None
        self._sockets = {self._listener}
        _open.add(self)
        threading.Thread(target=self._serve, name="slurm-ft-tether", daemon=True).start()
        if folder:
            threading.Thread(target=self._beat, name="slurm-ft-pulse", daemon=True).start()

    def _serve(self) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(self._listener, selectors.EVENT_READ)
            while not self._closed.is_set():
                for key, _ in selector.select():
                    if key.fileobj is self._listener:
                        self._accept(selector)
                    else:  # holders send nothing
                        selector.unregister(key.fileobj)
                        self._sockets.remove(key.data)
                        key.data.close()
                        self.on_disconnect()
        self._close_sockets()

    def _accept(self, selector: selectors.BaseSelector) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError:  # such as too many open files, which must not end the job
            self._closed.wait(ACCEPT_PAUSE)
            return
        self._sockets.add(connection)
        selector.register(connection, selectors.EVENT_READ, connection)
        with contextlib.suppress(OSError):
            connection.sendall(self.client.greeting.encode())
        self.was_contacted = True

    def _beat(self) -> None:
        """Has its own thread, because the file system may stall."""
        pulse = Path(self.client.pulse)
        while not self._closed.wait(PULSE_INTERVAL):
            with contextlib.suppress(OSError):
                write_atomic(pulse, str(time.time()))
        with contextlib.suppress(OSError):
            pulse.unlink()

    def start_holder(self, host: str, environ: Mapping[str, str], log: Path) -> None:
        """Starts a holder in a job step of the job that `environ` describes."""
        srun = start_detached(self._holder_argv(host, environ), step_environment(environ, ""), log)
        threading.Thread(target=srun.wait, name="slurm-ft-holder", daemon=True).start()

    def guard_script(self, hosts: Sequence[str], environ: Mapping[str, str], folder: Path) -> None:
        """In the user's batch script, ends the job if the script's node is lost while this tether is open."""
        script_host = environ.get("SLURMD_NODENAME", "")
        is_batch_step = script_host in hosts and "SLURM_STEP_ID" not in environ
        others = [host for host in hosts if host != script_host]
        if not is_batch_step or not others:
            return
        # The holder must not outlast this process on a live node: the script's next step may survive that node's loss.
        argv = [*UNTIL_END_OF_INPUT, *self._holder_argv(others[-1], environ, script_host)]
        ours, theirs = socket.socketpair()
        self._sockets.add(ours)
        with theirs, open_log(folder / "holder.log") as log:
            variables = step_environment(environ, "")
            shell = subprocess.Popen(
                argv, env=variables, stdin=theirs.fileno(), stdout=log, stderr=log, start_new_session=True
            )
        threading.Thread(target=shell.wait, name="slurm-ft-holder", daemon=True).start()

    def _holder_argv(self, host: str, environ: Mapping[str, str], *arguments: str) -> list[str]:
        program = [*own_python(), "-m", holder.__name__, *map(str, self.client), *arguments]
        options = ("--gres=none", NO_FABRIC, "--exact", *INDEPENDENT_TASKS)
        return helper_argv(site_allocation(environ), "sft-holder", [host], program, *options)

    def close(self) -> None:
        self._closed.set()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the thread

    def _close_sockets(self) -> None:
        for each in list(self._sockets):
            each.close()


def _close_after_fork() -> None:
    """A forked child that outlives the client must not keep the job."""
    for tether in _open:
        tether._close_sockets()


os.register_at_fork(after_in_child=_close_after_fork)

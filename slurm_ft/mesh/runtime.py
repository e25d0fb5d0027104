"""A running mesh, and how calls are made on it.

All meshes of a process live in one thread with an asyncio loop, so that notebooks, scripts and asyncio programs can use
them alike. It is started with the first mesh; a forked child has none and is told so.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import shutil
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from slurm_ft.errors import UsageError
from slurm_ft.launch.base import Launcher
from slurm_ft.mesh.call import Call
from slurm_ft.mesh.extent import Region
from slurm_ft.mesh.framing import Header
from slurm_ft.mesh.router import Switchboard
from slurm_ft.mesh.state import Crew, Handler
from slurm_ft.mesh.supervisor import Repairs
from slurm_ft.mesh.values import log
from slurm_ft.mesh.wire import ClientEnd

R = TypeVar("R")


class Loop:
    """One event loop in a daemon thread."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, name="slurm-ft-mesh", daemon=True).start()

    def soon(self, function: Callable[..., object], *arguments: Any) -> None:
        """Have it run in the loop, from any thread."""
        self._loop.call_soon_threadsafe(function, *arguments)

    def run(self, coroutine: Coroutine[Any, Any, R]) -> R:
        """Run it in the loop and give its result, or raise what it raises."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


_the_loop: Loop | None = None
_lock = threading.Lock()


def _loop_of_this_process() -> Loop:
    global _the_loop
    with _lock:
        if _the_loop is None or _the_loop.pid != os.getpid():
            _the_loop = Loop()
        return _the_loop


STOP_GRACE = 2.0
"""Seconds that a busy process has to finish when its mesh is stopped."""
_open: set[Runtime] = set()
"""The meshes that are to be stopped at exit. Held here also when nobody else holds one: its processes live on."""


class Runtime:
    """What a mesh and all its slices have in common: its wire, its calls and its repairs.

    Other threads may read what is in `crew`. `temporary` says that the mesh's folder goes with it.
    """

    def __init__(
        self, crew: Crew, mesh_id: str, launcher: Launcher, owner: object, fault_hook: Handler, temporary: bool
    ) -> None:
        self.crew, self._temporary = crew, temporary
        self.switchboard = Switchboard(crew)
        self.repairs = Repairs(crew, self.switchboard, mesh_id, launcher, owner, fault_hook)
        self.loop = _loop_of_this_process()
        self._stopping = threading.Lock()
        self.stopped = False

    def start(self, address: str, started: Call) -> None:
        """Listen, and launch the hosts. Raises LaunchError when nobody can listen at `address`."""

        async def start() -> None:
            self.crew.end = ClientEnd(self.crew.paths, address, self._from_host)
            self.switchboard.wait_up(started)
            self.repairs.start()

        self.loop.run(start())
        _open.add(self)

    def check(self) -> None:
        """Raises UsageError in a forked child, and when the mesh was stopped."""
        self._check_process()
        if self.stopped:
            raise UsageError(f"the mesh {self.crew.name} was stopped", "make another with `processes`")

    def _check_process(self) -> None:
        if os.getpid() != self.loop.pid:
            raise UsageError(
                f"this mesh belongs to process {self.loop.pid}, and a forked child cannot use it",
                "use it in the parent, or start the child with the `spawn` method and a mesh of its own",
            )

    def stop(self, grace: float) -> None:
        """End all processes: idle ones at once, busy ones after `grace` seconds."""
        self._check_process()
        with self._stopping:
            if not self.stopped:
                self.stopped = True
                try:
                    self.loop.run(self._stop(grace))
                finally:
                    _open.discard(self)
                    paths = self.crew.paths
                    shutil.rmtree(paths.root if self._temporary else paths.secret, ignore_errors=True)

    async def _stop(self, grace: float) -> None:
        self.crew.stopping = True
        await self.repairs.stop(grace)
        self.switchboard.fail_all()
        self.crew.end.close()

    def restart(self, region: Region, call: Call) -> None:
        """End these processes and start them again; answer the call when they are up. In the loop."""
        if not self.crew.stopping:
            self.repairs.restart(region)
        self.switchboard.wait_up(call)

    def _from_host(self, peer: bytes, header: Header, parts: list[bytes]) -> None:
        kind = header["k"]
        if kind == "hello":
            self.repairs.hello(peer, header)
            return
        slot = self.crew.slots[int(peer.partition(b".")[0])]
        if slot.peer != peer:  # another host has taken its place meanwhile
            return
        slot.seen = time.monotonic()
        if kind == "rs":
            for result, payload in zip(header["rs"], parts, strict=True):
                self.switchboard.result(slot, result, payload)
        elif kind == "up":
            self.repairs.up(slot, header)
        elif kind == "died":
            self.repairs.died(slot, header)


def _stop_all() -> None:
    for runtime in list(_open):
        try:
            runtime.stop(STOP_GRACE)
        except UsageError:
            pass
        except Exception:  # at exit threads may be gone already; the other meshes are stopped all the same
            log.exception("a mesh was not stopped in order")


atexit.register(_stop_all)

"""Waits until the driver has released the GPU memory of ranks that have exited.

Drivers free it some time after the exit, and a large model that starts meanwhile runs out of memory. The list of a
GPU's processes does not show that: AMD's driver removes a process from it first. So this watches the *unowned* memory,
which is in use but belongs to no running process. Other jobs and standby processes therefore delay nothing.

With `--keeper live`, the wait is an estimate. The first one ends once that memory has not shrunk for SETTLE_SECONDS,
and later waits end at that level.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import time
from collections.abc import Collection
from pathlib import Path

from slurm_ft.core.timeouts import GPU_RELEASE_TIMEOUT
from slurm_ft.node import gpus
from slurm_ft.util import procfs
from slurm_ft.util.io_thread import IOThread

POLL_INTERVAL = 0.1
SETTLE_SECONDS = 2.0
"""Memory that may be there to stay counts as such once it has not shrunk for this long."""
MAX_RESERVE = 4 << 30
"""Up to this many bytes that outlast a whole wait count as the driver's own. A mistake that small does little harm."""


class GpuMemory:
    """The memory of the job step's GPUs, which `bus_ids` names. `root` holds /sys and /proc.

    `others_hold_some` says that some memory outlasts the ranks, and may seem unowned: a keeper's live state belongs to
    no process, and the PIDs of another replica mean nothing inside a container.
    """

    def __init__(self, bus_ids: Collection[str], others_hold_some: bool, root: Path = Path("/")) -> None:
        self._bus_ids = bus_ids
        self._others_hold_some = others_hold_some
        self._root = root
        self._staying: dict[str, int] = {}  # the unowned bytes of each GPU that no wait will release
        self._excess: dict[str, int] = {}  # those beyond that, in the latest sample

    @functools.cached_property
    def _driver(self) -> IOThread:
        """A broken driver blocks its readers."""
        return IOThread("gpus")

    async def wait(self, follows_ranks: bool = True) -> str | None:
        """Waits for the release. Returns a warning if the memory is still in use at the timeout.

        Without `follows_ranks`, the run has not used the GPUs yet, so what remains in use is somebody else's.
        """
        if not self._bus_ids:
            return None
        self._excess = {}
        may_stay = self._others_hold_some or not follows_ranks
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(GPU_RELEASE_TIMEOUT):
                await self._poll(may_stay)
            return None
        self._expect_to_stay({bus_id: size for bus_id, size in self._excess.items() if size <= MAX_RESERVE})
        held = ", ".join(f"{size / (1 << 30):.1f} GiB of GPU {bus_id}" for bus_id, size in self._excess.items())
        return f"after {GPU_RELEASE_TIMEOUT:g} s, the driver has not released {held or 'the memory of the GPUs'}"

    async def _poll(self, may_stay: bool) -> None:
        shrank_at = time.monotonic()
        while excess := await self._driver.do(self._sample):
            if not self._excess or sum(excess.values()) < sum(self._excess.values()):
                shrank_at = time.monotonic()
            self._excess = excess
            if may_stay and time.monotonic() - shrank_at > SETTLE_SECONDS:
                self._expect_to_stay(excess)
                return
            await asyncio.sleep(POLL_INTERVAL)

    def _expect_to_stay(self, excess: dict[str, int]) -> None:
        for bus_id, size in excess.items():
            self._staying[bus_id] = self._staying.get(bus_id, 0) + size

    def _sample(self) -> dict[str, int]:
        """Returns the unowned bytes of each GPU on which they exceed what stays."""
        own = [gpu for gpu in gpus.all_gpus(self._root) if gpu.bus_id in self._bus_ids]
        unowned = {gpu.bus_id: gpu.used - self._staying.get(gpu.bus_id, 0) for gpu in own}
        if max(unowned.values(), default=0) > gpus.IDLE_BYTES:  # spares the usual restart a run of nvidia-smi
            for holder in gpus.holders(self._root):
                if holder.bus_id in unowned and procfs.is_running(holder.pid, self._root / "proc"):
                    unowned[holder.bus_id] -= holder.bytes + gpus.IDLE_BYTES  # its share omits the driver's tables
        return {bus_id: size for bus_id, size in unowned.items() if size > gpus.IDLE_BYTES}

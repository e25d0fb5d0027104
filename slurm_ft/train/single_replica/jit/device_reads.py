"""Reads a survivor's tensors from a GPU on which a collective may never end.

A stream of its own is not enough. HIP maps all streams onto a few in-order hardware queues, and newer releases ignore
priorities. The collective blocks its own queue, and those of the streams that wait for it. So each read looks for a
stream whose queue still moves. If there is none, only an abort of the collective helps.

Copies of up to 16 KiB are kernels in these queues, and the end of a larger copy may be signaled there. This follows
from HIP's source, and is tested only on a model of its queues. The same code runs on CUDA.

With nccl2, torch's default backend from 2.15 on, a rank can crash if it launches a collective at the moment of the
abort. The restart then falls back to an older state.

An abort is not safe while a node is only unreachable, because training continues if the node returns. Nor is it safe
for a model with over 1 GiB of buffers, because it could corrupt them.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import torch

from slurm_ft.train.runtime.stopping import nccl_errors
from slurm_ft.train.state.errors import InvalidState

STREAMS = 8
"""Twice HIP's default number of queues, because a stream cannot choose its queue."""
GIVE_UP_AFTER = 45.0
PROBE_INTERVAL = 0.0005
WATCH_INTERVAL = 0.05


class DeviceReads:
    """The reads of one store's writers, who take turns. On the CPU it does nothing."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._streams: list[Any] = []
        self._probes: dict[int, Any] = {}  # the last event in each of the streams
        self._reading_since: float | None = None

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Runs a short read in a stream that is not blocked. Raises InvalidState if all stay blocked."""
        if self._device.type != "cuda":
            yield
            return
        self._reading_since = time.monotonic()
        try:
            stream = self._wait_for_free_stream()
            with torch.cuda.stream(stream):
                yield
            stream.synchronize()  # the next read may get another stream
        finally:
            self._reading_since = None

    def _wait_for_free_stream(self) -> Any:
        if not self._streams:  # where priorities count, these have queues of their own
            self._streams = [torch.cuda.Stream(self._device, priority=-1) for _ in range(STREAMS)]
        for index, stream in enumerate(self._streams):
            is_still_blocked = index in self._probes and not self._probes[index].query()
            if not is_still_blocked:  # more events would fill a blocked queue, and then block the host
                self._probes[index] = stream.record_event()
        deadline = time.monotonic() + GIVE_UP_AFTER
        while True:
            for index, probe in self._probes.items():
                if probe.query():
                    return self._streams[index]
            if time.monotonic() > deadline:
                raise InvalidState("a collective blocks all queues of the GPU; on ROCm, raise GPU_MAX_HW_QUEUES")
            time.sleep(PROBE_INTERVAL)

    @contextlib.contextmanager
    def aborting_if_blocked(self, patience: Callable[[], float], tick: Callable[[], None]) -> Iterator[None]:
        """Aborts the rank's collectives once a read has lasted `patience()` seconds.

        Until then it calls `tick`, so that the agent does not give the write up before the abort can free it.
        """
        ended = threading.Event()

        def watch() -> None:
            while not ended.wait(WATCH_INTERVAL):
                since = self._reading_since
                if since is None:
                    continue
                tick()
                if time.monotonic() - since > patience():
                    nccl_errors.abort_all(self._device)
                    return

        watcher = threading.Thread(target=watch, name="slurm-ft blocked reads", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            ended.set()
            watcher.join()  # a tick after the result would start another write in the agent

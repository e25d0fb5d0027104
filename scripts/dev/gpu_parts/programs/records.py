"""How a training program reports to its part, takes orders from it, and times its own steps."""

from __future__ import annotations

import itertools
import json
import os
import signal
import time
from pathlib import Path
from typing import Any

import torch

FOLDER = Path(os.environ["GPU_CHECK_FOLDER"])
REPLICA = int(os.environ.get("REPLICA_GROUP_ID", 0))
RANK = int(os.environ.get("RANK", 0))
DEVICE = torch.device(os.environ["GPU_CHECK_DEVICE"], 0)
"""All ranks share the first GPU."""
IS_GPU = DEVICE.type == "cuda"


def record(kind: str, **fields: Any) -> None:
    restarts = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", 0))
    attempt = int(os.environ.get("SLURM_FT_ATTEMPT", restarts + 1))
    entry = {"kind": kind, "time": time.time(), "attempt": attempt, "replica": REPLICA, "rank": RANK} | fields
    with open(FOLDER / "records.jsonl", "a") as file:
        file.write(json.dumps(entry) + "\n")


def wait_for_gpu() -> None:
    if IS_GPU:
        torch.cuda.synchronize()


def wait_for_turn() -> None:
    """Programs that are compared import at the same time, and then take turns on the GPU."""
    record("waiting")
    while (FOLDER / "hold").exists():
        time.sleep(0.02)


def make_ordered_mistake() -> None:
    """Makes the mistake that the part has ordered from this replica's rank 0, if any."""
    if RANK:
        return
    for order in FOLDER.glob(f"order.{REPLICA}.*"):
        order.unlink()
        record("mistake")
        if order.suffix == ".bad-index":  # a device-side assert on a GPU
            torch.zeros(4, device=DEVICE)[torch.full((1,), 4, device=DEVICE)]
        elif order.suffix == ".out-of-memory":
            torch.empty(2**44, device=DEVICE)
        else:
            signal.raise_signal(signal.SIGKILL)


class Stopwatch:
    """Times `steps` steps after a warm-up, and then profiles some more. It adds no wait for the GPU between them.

    A rehearsal takes no profile, because the CUDA rig has no CUPTI.
    """

    WARM_UP = 4
    PROFILED = 2

    def __init__(self, steps: int, is_rehearsal: bool) -> None:
        self._last_timed = self.WARM_UP + steps
        self._starts: list[float] = []
        self._profiler = None if is_rehearsal else torch.profiler.profile()

    def begin_step(self) -> None:
        completed = len(self._starts)
        last_profiled = self._last_timed + self.PROFILED
        if completed in (self.WARM_UP, self._last_timed, last_profiled):
            wait_for_gpu()
        self._starts.append(time.perf_counter())
        if completed == self._last_timed:
            self._record_times()
        if self._profiler is None:
            return
        if completed == self._last_timed:
            self._profiler.start()
        if completed == last_profiled:
            self._profiler.stop()
            self._profiler.export_chrome_trace(str(FOLDER / "profile.json.gz"))
            record("profiled", steps=self.PROFILED)

    def _record_times(self) -> None:
        seconds = [end - start for start, end in itertools.pairwise(self._starts[self.WARM_UP :])]
        allocated = torch.cuda.max_memory_allocated() if IS_GPU else 0
        reserved = torch.cuda.max_memory_reserved() if IS_GPU else 0
        record("timed", seconds=seconds, allocated=allocated, reserved=reserved)

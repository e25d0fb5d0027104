"""Gives a small training the step time of a large one, and records its commits."""

from __future__ import annotations

import json
import os
import random
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import xxhash

SPREAD = 0.02
LAST_ALL_REDUCE_SECONDS = 0.011
"""For a rank's shard of the embedding, whose gradient comes last."""


class Clock:
    """Counts a rank's work: the time that its GPU spends in passes.

    Creating it sleeps for the start-up, less the seconds that have `elapsed`. The first pass waits for the compilation.
    """

    def __init__(self, elapsed: float = 0.0) -> None:
        self.settings = json.loads(os.environ["REHEARSAL"])
        self._folder = Path(self.settings["folder"])
        self._identity = {"replica": int(os.environ["REPLICA_GROUP_ID"]), "pid": os.getpid()}
        self._random = random.Random(f"{self._identity['replica']}.{os.environ['SLURM_FT_ATTEMPT']}")
        self._work = 0.0
        self._steps = 0
        self._pass_ends_at = 0.0
        self._idle_at = 0.0
        self.trace("start", node=os.environ["SLURM_FT_HOST"])
        time.sleep(max(self.settings["startup"] - elapsed, 0.0))
        self._compiled_at = time.monotonic() + self.settings["compilation"]

    def start_pass(self) -> None:
        """Keeps the GPU busy for a step. The host goes on, as it would on a real one, until `wait_for_gpu`."""
        self.wait_for_gpu()
        time.sleep(max(self._compiled_at - time.monotonic(), 0.0))
        while (self._folder / f"hang.{os.getpid()}").exists():
            time.sleep(1)
        seconds = self.settings["step"] * self._random.uniform(1 - SPREAD, 1 + SPREAD)
        self._pass_ends_at = time.monotonic() + seconds
        self._idle_at = self._pass_ends_at
        self._work += seconds
        self._steps += 1

    def on_all_reduce_in_pass(self) -> None:
        """Such an all-reduce runs beside the pass, except for the last one."""
        self._idle_at = self._pass_ends_at + LAST_ALL_REDUCE_SECONDS

    def wait_for_gpu(self) -> None:
        time.sleep(max(self._idle_at - time.monotonic(), 0.0))

    def committed(self, sync_step: int, healed: bool, weights: Iterable[Any], **more: Any) -> None:
        from emulated_gpu.collectives import host_view

        digest = xxhash.xxh3_64()
        for tensor in weights:
            digest.update(host_view(tensor).numpy().tobytes())
        own = {"work": self._work, "steps": self._steps, "digest": digest.hexdigest()}
        self.trace("commit", sync_step=sync_step, healed=healed, **own, **more)
        self._work = 0.0
        self._steps = 0

    def trace(self, kind: str, **fields: Any) -> None:
        with open(self._folder / "trace.jsonl", "a") as file:
            file.write(json.dumps({"t": time.time(), "kind": kind, **self._identity, **fields}) + "\n")

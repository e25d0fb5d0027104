"""Gives a small training the timing of a large one, and traces its sync steps."""

from __future__ import annotations

import contextlib
import json
import os
import random
import time
from collections.abc import Iterable, Iterator
from typing import Any

import xxhash

SPREAD = 0.1


class Clock:
    """Stretches each pass to the step time, and the first one by the compilation time less `startup` seconds."""

    def __init__(self, startup: float = 0.0) -> None:
        self.settings = json.loads(os.environ["REHEARSAL"])
        self._identity = {"replica": int(os.environ["REPLICA_GROUP_ID"]), "pid": os.getpid()}
        self._random = random.Random(f"{self._identity['replica']}.{os.environ['SLURM_FT_ATTEMPT']}")
        self._compilation = max(self.settings["compilation"] - startup, 0.0)
        self._work = 0.0
        self._steps = 0
        self.trace("start", node=os.environ["SLURM_FT_HOST"])

    @contextlib.contextmanager
    def training_step(self) -> Iterator[None]:
        began = time.monotonic()
        seconds = self.settings["step"] * self._random.uniform(1 - SPREAD, 1 + SPREAD) + self._compilation
        yield
        time.sleep(max(began + seconds - time.monotonic(), 0.0))
        self._work = self._work + time.monotonic() - began
        self._steps = self._steps + 1
        self._compilation = 0.0

    def committed(self, sync_step: int, healed: bool, weights: Iterable[Any], **more: Any) -> None:
        digest = xxhash.xxh3_64()
        for tensor in weights:
            digest.update(tensor.detach().numpy().tobytes())
        own = {"work": self._work, "steps": self._steps, "digest": digest.hexdigest()}
        self.trace("commit", sync_step=sync_step, healed=healed, **own, **more)
        self._work = 0.0
        self._steps = 0

    def trace(self, kind: str, **fields: Any) -> None:
        with open(self.settings["trace"], "a") as file:
            file.write(json.dumps({"t": time.time(), "kind": kind, **self._identity, **fields}) + "\n")

"""Reads what a rank has asked of its GPU in each step, and counts it. Nothing here depends on a model."""

from __future__ import annotations

import itertools
import json
import statistics  # noqa: TID251
from collections import Counter
from pathlib import Path
from typing import NamedTuple

LAYERS = 32
RANKS = 2
"""The ranks on each of the two nodes of a recorded run."""
WARM_UP = 10
"""slurm-ft compares the replicas' batches in its first steps."""
STEPS = WARM_UP + 6
"""The recording covers the steps after the warm-up, and ends when the last one begins."""
SMALL_BYTES = 64
FLOAT_TYPES = (" type 7", " type 9")
"""NCCL's float32 and bfloat16."""


class Call(NamedTuple):
    """A line of the timeline. scripts/dev/cuda_rig/runtime/timeline.cpp writes them.

    Attributes:
        kind: Such as `kernel`, `wait` or `sync stream`. `across` and `within` are collectives between nodes or not.
        stream: `default`, or its priority and its number among the streams of that priority.
        value: The bytes of a kernel, a transfer or a collective, or the identity of an event.
        host: The CPU seconds that the host has worked since its previous call.
    """

    kind: str
    stream: str
    value: int
    host: float
    text: str

    @property
    def carries_the_model(self) -> bool:
        """Whether a collective moves weights or gradients, which grow with the model."""
        return self.text.endswith(FLOAT_TYPES) and self.value > SMALL_BYTES


class Counts(NamedTuple):
    """What a step does. `in_pass` and `after_pass` are the gradient's bytes that leave the node, in whole gradients."""

    host_waits: float
    rpcs: float
    small_all_reduces: float
    in_pass: float
    after_pass: float


class Timeline:
    def __init__(self, file: Path) -> None:
        header, *lines = file.read_text().splitlines()
        self.part_bytes: int = json.loads(header)["model_bytes"] // RANKS
        self.calls = [_parse(line) for line in lines]
        self.streams = sorted({call.stream for call in self.calls})

    def steps(self) -> list[list[Call]]:
        starts = [index for index, call in enumerate(self.calls) if call.kind == "step"]
        return [self.calls[start:end] for start, end in itertools.pairwise(starts)]

    def counts(self) -> Counts:
        """Returns the median of each count."""
        return Counts(*map(statistics.median, zip(*map(self._count, self.steps()), strict=True)))

    def _count(self, step: list[Call]) -> Counts:
        kinds = Counter(call.kind for call in step)
        sent = {True: 0, False: 0}
        small = 0
        is_in_pass = False
        for call in step:
            if call.kind in ("pass", "pass end"):
                is_in_pass = call.kind == "pass"
            elif call.kind == "across" and call.carries_the_model:
                sent[is_in_pass] += call.value
            elif call.kind == "across":
                small += 1
        return Counts(
            host_waits=kinds["sync stream"] + kinds["sync event"] + kinds["sync device"],
            rpcs=kinds["store"] + kinds["vote"] + kinds["quorum request"],
            small_all_reduces=small,
            in_pass=sent[True] / self.part_bytes,
            after_pass=sent[False] / self.part_bytes,
        )


def _parse(line: str) -> Call:
    kind, stream, value, nanoseconds, text = line.split("\t")
    return Call(kind, stream, int(value), int(nanoseconds) / 1e9, text)

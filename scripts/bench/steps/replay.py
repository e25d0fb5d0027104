"""Plays a timeline on a model of a GPU, with the assumed times of Llama 3 8B on 16 nodes of eight GPUs.

The order of the calls and the host's CPU times are recorded. The rest is assumed:

- A stream runs its work in order, and so does a hardware queue with the work of all its streams.
- The streams get their queues as in HIP: see queues.py.
- A layer takes 1/32 of a pass. Any other kernel takes as long as its memory traffic.
- Kernels in different queues do not slow each other, and all ranks are equally fast.
"""

from __future__ import annotations

import itertools
import statistics  # noqa: TID251
from collections import defaultdict, deque
from dataclasses import dataclass

from steps.queues import Assignment
from steps.timeline import LAYERS, RANKS, Call, Timeline

GPUS = 8


@dataclass(frozen=True)
class Machine:
    """Times are in seconds, and rates in bytes per second."""

    host: float = 1.0
    """Multiplies the recorded CPU times."""
    forward: float = 0.39
    backward: float = 0.79
    gradient_bytes: float = 4e9
    """What a GPU holds: a shard of 8 B parameters, or with DDP, a whole model of 1 B."""
    memory: float = 3e12
    across: float = 24e9
    within: float = 300e9
    launch: float = 5e-6
    collective: float = 100e-6
    store: float = 0.5e-3
    vote: float = 1e-3
    quorum: float = 4e-3
    load: float = 10e-3
    """Reading and tokenizing one batch."""
    depth: float = 1024
    """The launches by which the host can be ahead of the GPU."""


class Replay:
    """Attributes:
    starts: When the GPU begins the first layer of each step.
    """

    def __init__(self, timeline: Timeline, machine: Machine, assignment: Assignment, is_sharded: bool) -> None:
        self._machine = machine
        self._queues = assignment.queues(timeline.streams)
        held_bytes = timeline.part_bytes * (1 if is_sharded else RANKS)
        self._memory_scale = machine.gradient_bytes / held_bytes
        self._wire_scale = machine.gradient_bytes / (1 if is_sharded else GPUS) / timeline.part_bytes
        self._now = 0.0  # the host's clock
        self._events: dict[int, float] = defaultdict(float)
        self._pending: deque[float] = deque(maxlen=int(machine.depth))
        self._quorum_at = 0.0
        self._is_in_pass = False
        self._has_begun = True
        self.starts: list[float] = []
        for call in timeline.calls:
            self._now += call.host * machine.host
            self._play(call)

    @property
    def step_seconds(self) -> float:
        return statistics.median(later - start for start, later in itertools.pairwise(self.starts))

    def _play(self, call: Call) -> None:
        machine = self._machine
        match call.kind:
            case "step":
                self._has_begun = False
            case "pass" | "pass end":
                self._is_in_pass = call.kind == "pass"
            case "forward" | "backward":
                self._run_layer(call)
            case "kernel":
                belongs_to_a_layer = self._is_in_pass and call.stream == "default"
                self._launch(call, 0.0 if belongs_to_a_layer else call.value * self._memory_scale / machine.memory)
            case "transfer":
                self._launch(call, 0.0)
            case "across" | "within":
                self._launch(call, machine.collective + self._wire_seconds(call))
            case "record":
                self._events[call.value] = self._launch(call, 0.0)
            case "wait":
                self._launch(call, 0.0, after=self._events[call.value])
            case "sync stream":
                self._wait_until(self._queues.stream_ends[call.stream])
                self._queues.on_synchronize(self._now)
            case "sync event":
                self._wait_until(self._events[call.value])
            case "sync device":
                self._wait_until(max(self._queues.stream_ends.values(), default=0.0))
                self._queues.on_synchronize(self._now)
            case "store" | "vote" | "load":
                self._now += getattr(machine, call.kind)
            case "quorum request":
                self._quorum_at = self._now + machine.quorum
            case "quorum wait":
                self._now = max(self._now, self._quorum_at)
            case _:
                raise ValueError(f"the timeline has an unknown call: {call}")

    def _run_layer(self, call: Call) -> None:
        seconds = getattr(self._machine, call.kind) / LAYERS
        end = self._launch(call, seconds)
        if not self._has_begun:
            self._has_begun = True
            self.starts.append(end - seconds)

    def _wire_seconds(self, call: Call) -> float:
        if not call.carries_the_model:
            return 0.0
        size = call.value * self._wire_scale
        if call.kind == "across":
            return size / self._machine.across
        rounds = 2 if call.text.startswith("all-reduce") else 1
        return rounds * size * (GPUS - 1) / self._machine.within

    def _launch(self, call: Call, seconds: float, after: float = 0.0) -> float:
        """Returns when the work ends."""
        self._now += self._machine.launch
        if len(self._pending) == self._pending.maxlen:
            self._now = max(self._now, self._pending[0])
        end = self._queues.add(call.stream, self._now, after, seconds)
        self._pending.append(end)
        return end

    def _wait_until(self, end: float) -> None:
        self._now = max(self._now, end) + 2 * self._machine.launch

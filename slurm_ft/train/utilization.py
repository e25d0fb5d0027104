"""Tells the agent in which share of the time this rank works, and does not wait for others (see core/slow.py).

    work    until it first reduces something with other replicas, without its waits for a quorum (ft.py)
    runs    of the thread that trains: it runs, or waits for a processor. One that waits for its siblings sleeps
    links   for each connection to another host: data was on its way, as the kernel knows

Like bootstrap.py this uses the standard library alone.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import time
from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

EVERY = 1.0
"""Seconds between two words at least."""
STEPS_INTERVAL = 0.1
"""Seconds between two counts of optimizer steps, at least."""
SHARE = 0.001
"""Of the time may be spent on looking."""
SMALL = 0.1
"""A link with less than this share of the bytes of the busiest one says nothing of the network."""
ACKED, BUSY, LIMITED = 120, 168, 176
"""Where the kernel's `tcp_info` has the bytes that have arrived, and the microseconds in which some were on their way,
and in which the receiver had no room for more."""

M = TypeVar("M")


class WorkTimer(Generic[M]):
    """Measures what a rank works itself between two votes. `moment()` gives a mark, and `between(a, b)` the seconds
    from one to another."""

    def __init__(self, moment: Callable[[], M], between: Callable[[M, M], float]) -> None:
        self._moment, self._between = moment, between
        self._begun: M | None = None
        self._spans: list[tuple[M, M]] = []

    def pause(self) -> bool:
        """It works no more; says whether it did."""
        if self._begun is None:
            return False
        self._spans.append((self._begun, self._moment()))
        self._begun = None
        return True

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Within, it waits for others."""
        worked = self.pause()
        try:
            yield
        finally:
            if worked:
                self._begun = self._moment()

    def next(self) -> float:
        """The seconds of this lap, which is over."""
        self.pause()
        spans, self._spans = self._spans, []
        self._begun = self._moment()
        return sum(self._between(*span) for span in spans)


class Meter:
    """What a rank tells of its pace. `report(kind, **fields)` sends."""

    def __init__(self, report: Callable[..., None]) -> None:
        self._report = report
        self._votes = False
        self._work = 0.0
        self._every = EVERY
        self._begun: tuple[float, float, dict[str, Link]] | None = None

    def on_optimizer_step(self) -> None:
        """An optimizer steps: the end of a period in a program without votes."""
        if not self._votes:
            self._tell({})

    def on_vote(self, work: float | None) -> None:
        """A vote of torchft's is over, before which it worked for so many seconds. None: this time was no usual one."""
        self._votes = True
        if work is None:
            self._begin()
        else:
            self._work += work
            self._tell({"work": self._work})

    def _begin(self) -> None:
        spent = time.thread_time()  # not what others on a busy host have taken meanwhile
        self._begun, self._work = (time.monotonic(), runnable_seconds(), links()), 0.0
        self._every = max(EVERY, (time.thread_time() - spent) / SHARE)

    def _tell(self, seconds: dict[str, float]) -> None:
        if self._begun is None:
            self._begin()
            return
        (since, ran, before), now = self._begun, time.monotonic()
        if now - since < self._every:
            return
        self._begin()
        seconds["runs"] = self._begun[1] - ran
        shares = {name: round(min(1.0, value / (now - since)), 4) for name, value in seconds.items()}
        self._report("pace", **shares, links=link_utilization(before, self._begun[2], now - since))


meter: Meter | None = None
"""This rank's; None outside a run."""


def runnable_seconds() -> float:
    """The seconds in which this thread has run, or was ready to: also when its quota was used up."""
    try:
        with open("/proc/thread-self/schedstat", encoding="ascii") as file:
            ran, waited, _ = map(int, file.read().split())
    except (OSError, ValueError):
        return time.thread_time()
    return (ran + waited) / 1e9


Link = tuple[str, float, int]
"""A connection's ends, the seconds in which data was on its way, and the bytes that have arrived."""


def links() -> dict[str, Link]:
    """The connections of this process to other hosts."""
    found = {}
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError, struct.error):
            if (target := os.readlink(f"/proc/self/fd/{name}")).startswith("socket:"):
                with socket.socket(fileno=os.dup(int(name))) as connection:
                    if link := _link(connection):
                        found[target] = link
    return found


def _link(connection: socket.socket) -> Link | None:
    if connection.family not in (socket.AF_INET, socket.AF_INET6) or connection.type != socket.SOCK_STREAM:
        return None
    here, there = connection.getsockname()[0], connection.getpeername()[0]
    if here == there:
        return None
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LIMITED + 8)
    (acked,), (busy, limited) = struct.unpack_from("Q", info, ACKED), struct.unpack_from("2Q", info, BUSY)
    return f"{here}>{there}", max(0, busy - limited) / 1e6, acked


def link_utilization(before: dict[str, Link], after: dict[str, Link], seconds: float) -> dict[str, float]:
    """The share of these seconds in which each link was in use, of those that carry the most."""
    shares: dict[str, float] = {}
    sizes: dict[str, int] = {}
    for connection, (ends, busy, acked) in after.items():
        _, earlier, known = before.get(connection, (ends, 0.0, 0))
        shares[ends] = max(shares.get(ends, 0.0), round(min(1.0, (busy - earlier) / seconds), 4))
        sizes[ends] = sizes.get(ends, 0) + acked - known
    least = SMALL * max(sizes.values(), default=0)
    return {ends: share for ends, share in shares.items() if sizes[ends] > least}


def watch(report: Callable[..., None], module: Any) -> None:
    """Have this rank tell its pace, by the steps of its optimizers. `module` is torch.optim.optimizer."""
    global meter
    meter = here = Meter(report)
    count, sent = 0, float("-inf")

    def step(*_: Any) -> None:
        nonlocal count, sent
        if not module.torch.compiler.is_compiling():  # a compiled step is none of ours to trace
            here.on_optimizer_step()
            count += 1
            if time.monotonic() - sent >= STEPS_INTERVAL:
                report("optimizer_steps", count=count)
                count, sent = 0, time.monotonic()

    module.register_optimizer_step_pre_hook(step)

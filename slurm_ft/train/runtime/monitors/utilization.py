"""Measures the fraction of time in which this rank is busy, for straggler detection.

The `pace` message has three such fractions:

    work    computing before the first all-reduce across replicas, without the waits for a quorum (ft.py)
    runs    the training thread is running or runnable; it sleeps while it waits for other ranks
    links   per TCP connection to another node: the kernel has data in flight

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.connections import map_tcp

if TYPE_CHECKING:
    from slurm_ft.wire.rank_packets import Send

REPORT_INTERVAL = 1.0
"""Minimum seconds between two utilization reports."""
STEPS_INTERVAL = 0.1
"""Minimum seconds between two reports of the optimizer step count."""
MAX_OVERHEAD = 0.001
"""The fraction of time that measuring may take."""
MIN_TRAFFIC = 0.1
"""Links with less than this fraction of the busiest link's bytes are ignored."""
ACKED = 120
BUSY = 168
LIMITED = 176
"""Offsets of tcpi_bytes_acked, tcpi_busy_time and tcpi_rwnd_limited in `struct tcp_info`. The times are in
microseconds."""

M = TypeVar("M")


class WorkTimer(Generic[M]):
    """Measures a rank's compute time between two commit votes.

    `timestamp()` returns a timestamp, and `elapsed(a, b)` the seconds between two of them.
    """

    def __init__(self, timestamp: Callable[[], M], elapsed: Callable[[M, M], float]) -> None:
        self._timestamp = timestamp
        self._elapsed = elapsed
        self._start: M | None = None
        self._spans: list[tuple[M, M]] = []

    def pause(self) -> bool:
        """Stops the timer. Returns whether it was running."""
        if self._start is None:
            return False
        self._spans.append((self._start, self._timestamp()))
        self._start = None
        return True

    @contextlib.contextmanager
    def waiting(self) -> Iterator[None]:
        """Excludes the time in this context from the measurement."""
        was_running = self.pause()
        try:
            yield
        finally:
            if was_running:
                self._start = self._timestamp()

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Includes the time in this context, and then pauses."""
        self.pause()
        self._start = self._timestamp()
        try:
            yield
        finally:
            self.pause()

    def next(self) -> float:
        """Returns the measured seconds and starts the next measurement."""
        self.pause()
        spans = self._spans
        self._spans = []
        self._start = self._timestamp()
        return sum(self._elapsed(*span) for span in spans)


class _Sample(NamedTuple):
    """The counters at the start of a period."""

    time: float
    runnable_seconds: float
    links: dict[str, Link]
    pauses: int


class Meter:
    """Samples this rank's utilization and sends it with `report(kind, **fields)`."""

    def __init__(self, report: Send) -> None:
        self._report = report
        self._has_voted = False
        self._work = 0.0
        self._interval = REPORT_INTERVAL
        self._start: _Sample | None = None

    def on_optimizer_step(self) -> None:
        """Sends a report if one is due. A program that uses torchft reports at its votes instead."""
        if not self._has_voted:
            self._report_if_due({})

    def on_vote(self, work: float | None) -> None:
        """Adds `work` seconds of compute time at a commit vote. None discards the period, after a heal or a failure."""
        self._has_voted = True
        if work is None:
            self._start_period()
        else:
            self._work += work
            self._report_if_due({"work": self._work})

    def _start_period(self) -> None:
        cpu_start = time.thread_time()  # CPU time, so that other load on the node does not count
        self._start = _Sample(time.monotonic(), runnable_seconds(), links(), progress.announced_pauses)
        self._work = 0.0
        self._interval = max(REPORT_INTERVAL, (time.thread_time() - cpu_start) / MAX_OVERHEAD)

    def _report_if_due(self, seconds: dict[str, float]) -> None:
        # An evaluation or a checkpoint in some ranks says nothing about the speed of their nodes. A rank with one
        # in every period reports nothing, and so is never taken for a straggler.
        if self._start is None or self._start.pauses != progress.announced_pauses:
            self._start_period()
            return
        before = self._start
        period = time.monotonic() - before.time
        if period < self._interval:
            return
        self._start_period()
        after = self._start
        seconds["runs"] = after.runnable_seconds - before.runnable_seconds
        shares = {name: _share(value, period) for name, value in seconds.items()}
        self._report("pace", **shares, links=link_utilization(before.links, after.links, period))


def _share(seconds: float, period: float) -> float:
    return round(min(1.0, seconds / period), 4)


meter: Meter | None = None
"""This rank's meter, or None outside a run."""


def runnable_seconds() -> float:
    """Returns how long this thread has been running or waiting for a CPU, including time throttled by a quota."""
    try:
        with open("/proc/thread-self/schedstat", encoding="ascii") as file:
            ran, waited, _ = map(int, file.read().split())
    except (OSError, ValueError):
        return time.thread_time()
    return (ran + waited) / 1e9


Link = tuple[str, float, int]
"""A TCP connection: "source>destination", seconds with data in flight, and acknowledged bytes."""


def links() -> dict[str, Link]:
    """Returns this process's TCP connections to other nodes, by socket inode."""
    return {inode: link for inode, link in map_tcp(_link).items() if link}


def _link(connection: socket.socket) -> Link | None:
    source = connection.getsockname()[0]
    destination = connection.getpeername()[0]
    if source == destination:
        return None
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, LIMITED + 8)
    if len(info) < LIMITED + 8:  # this kernel lacks the counters
        return None
    (acked,) = struct.unpack_from("Q", info, ACKED)
    (busy, limited) = struct.unpack_from("2Q", info, BUSY)
    return f"{source}>{destination}", max(0, busy - limited) / 1e6, acked


def link_utilization(before: dict[str, Link], after: dict[str, Link], seconds: float) -> dict[str, float]:
    """Returns the fraction of `seconds` in which each link had data in flight. Omits links with little traffic."""
    shares: dict[str, float] = {}
    sizes: dict[str, int] = {}
    for connection, (endpoints, busy, acked) in after.items():
        _, busy_before, acked_before = before.get(connection, (endpoints, 0.0, 0))
        shares[endpoints] = max(shares.get(endpoints, 0.0), _share(busy - busy_before, seconds))
        sizes[endpoints] = sizes.get(endpoints, 0) + acked - acked_before
    threshold = MIN_TRAFFIC * max(sizes.values(), default=0)
    return {endpoints: share for endpoints, share in shares.items() if sizes[endpoints] > threshold}


def watch(report: Send) -> None:
    """Starts to report the utilization and the number of optimizer steps."""
    global meter
    rank_meter = Meter(report)
    meter = rank_meter
    count = 0
    sent = float("-inf")

    def before_update(optimizer: Any, step: int) -> None:
        nonlocal count, sent
        rank_meter.on_optimizer_step()
        count += 1
        if time.monotonic() - sent >= STEPS_INTERVAL:
            report("optimizer_steps", count=count)
            count = 0
            sent = time.monotonic()

    observer.before_update.subscribe(before_update)

"""torchft's Lighthouse as a process of its own: `python -m slurm_ft.controller.lighthouse --host HOST ...`.

torchft's extension module is loaded by its path, without the package around it: importing `torchft` imports torch,
which costs seconds and hundreds of megabytes that a quorum server does not need.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib.util
import os
import re
import signal
import threading
import uuid
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from pathlib import Path
from statistics import median
from types import ModuleType
from typing import Any

from slurm_ft import env
from slurm_ft.core.commits import from_record
from slurm_ft.core.events import Event, Kind, occurred_at
from slurm_ft.event_log import Follower, log_size
from slurm_ft.files import write_atomic
from slurm_ft.processes import raise_open_file_limit
from slurm_ft.rank_command import expand_titan, is_python
from slurm_ft.stdio import ignore_stdio_errors

EXTENSION = "_torchft"
LOOK_INTERVAL = 0.5
"""Seconds between two looks at the run's pace."""
RECENT = 8 << 20
"""Bytes of the log that tell a new Lighthouse of the pace."""


def extension_path() -> Path | None:
    """torchft's extension module, or None where torchft is not installed. Imports nothing."""
    spec = importlib.util.find_spec("torchft")
    for folder in (spec.submodule_search_locations or []) if spec else []:
        for path in sorted(Path(folder).glob(f"{EXTENSION}.*.so")):
            return path
    return None


def lack(command: Sequence[str], replicas: int, surroundings: Mapping[str, str]) -> str:
    """What to say when a run of Python programs that may want to meet has no Lighthouse, nor one of the user's own;
    '' when there is nothing."""
    if replicas < 2 or not is_python(command[0]) or env.LIGHTHOUSE in surroundings or extension_path() is not None:
        return ""
    return (
        "there is no Lighthouse, because torchft is not installed beside slurm-ft: each replica trains for itself "
        "(pip install --no-deps torchft==0.2.0 there; the Lighthouse needs no torch)"
    )


def _load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location(EXTENSION, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _leave_when_too_short(log: Follower, arrivals: Arrivals, join_timeout: float, address_file: Path) -> None:
    """End this process when its time-out has become too short for the run's pace: the server cannot be told another.
    The same holds when the quorum is lowered. By then who asks for a Lighthouse waits for the next one."""
    too_short, lowered = False, arrivals.lowered
    while not too_short:
        threading.Event().wait(LOOK_INTERVAL)
        with contextlib.suppress(OSError):  # the run folder is away
            arrivals.read(log)
            too_short = arrivals.is_too_short(join_timeout) or arrivals.lowered != lowered
            if too_short:
                write_atomic(address_file, "", 0o600)
    if arrivals.lowered == lowered:
        print(f"slurm-ft: quorums wait {join_timeout:.0f} s for who is late: too short for this run's pace", flush=True)
    os.kill(os.getpid(), signal.SIGTERM)


def _serve(torchft: ModuleType, options: argparse.Namespace, port: int, join_timeout: float) -> Any:
    return torchft.LighthouseServer(
        bind=f"{options.host}:{port}",
        min_replicas=options.min_replicas,
        join_timeout_ms=round(1000 * join_timeout),
        quorum_tick_ms=options.quorum_tick_ms,
        heartbeat_timeout_ms=options.heartbeat_timeout_ms,
    )


def main() -> None:
    ignore_stdio_errors()
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--host", required=True, help="the address to listen on, which agents connect to")
    parser.add_argument("--port", type=int, default=0, help="the port to listen on, if it can be had")
    parser.add_argument("--address-file", type=Path, required=True)
    parser.add_argument("--events", type=Path, required=True, help="the run's log, which holds the ids that were seen")
    for name in ("min-replicas", "join-timeout-ms", "quorum-tick-ms", "heartbeat-timeout-ms"):
        parser.add_argument(f"--{name}", type=int, required=True)
    parser.add_argument("--most-join-timeout-ms", type=int, default=0, help="what the join time-out may grow to")
    parser.add_argument("--between", action="store_true", help="the run trains on between two synchronisations")
    options = parser.parse_args()
    path = extension_path()
    if path is None:
        parser.error("torchft is not installed; install slurm-ft[train]")
    # Blocked before the server starts its threads, so that the signal waits for sigwait and ends no thread.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGINT})
    raise_open_file_limit(MOST_REPLICAS)
    torchft = _load(path)
    least, most = options.join_timeout_ms / 1000, options.most_join_timeout_ms / 1000
    arrivals = Arrivals(least, max(least, most), options.between)
    log = Follower(options.events, max(0, log_size(options.events) - RECENT))
    arrivals.read(log)
    join_timeout = arrivals.patience
    if arrivals.lowered:
        options.min_replicas = 1
    try:
        server = _serve(torchft, options, options.port, join_timeout)
    except RuntimeError:
        if not options.port:
            raise
        server = _serve(torchft, options, 0, join_timeout)  # somebody else has the port now
    address = f"http://{options.host}:{server.address().rpartition(':')[2]}"
    seen = highest_seen(options.events)
    if seen:
        reached = push(torchft, address, seen + MARGIN, options.min_replicas)
        print(f"slurm-ft: the Lighthouse counts its quorums on from {reached}; {seen} had been seen", flush=True)
    elif options.port:  # it is not the first one, and those who had asked that one ask again: all are to be heard of
        push(torchft, address, 1, options.min_replicas)
    write_atomic(options.address_file, f"{address}\n", 0o600)
    watched = log, arrivals, join_timeout, options.address_file
    threading.Thread(target=_leave_when_too_short, args=watched, daemon=True).start()
    signal.sigwait({signal.SIGTERM, signal.SIGINT})
    server.shutdown()


FACTOR = 3.0
"""How many of its own intervals a run waits: a replica that was started again may have asked one interval before."""
SUDDEN = 10.0
"""How many times as long an interval may take when others begin to use the machine."""
BETWEEN = 60.0
"""Seconds; torchft's own default."""
REMEMBERED, ENOUGH = 64, 8
"""Intervals of all replicas that are remembered, and those that it takes to judge by: the first may hold a start-up."""
GROWN = 1.5
"""By how much a time-out must be too short before another one is worth a new Lighthouse."""


def trains_between(command: Sequence[str]) -> bool:
    """Is this our titan, which trains on between two synchronisations unless it is told not to?"""
    command = expand_titan(command, "python")
    return "slurm_ft.train.titan" in command and not any("per-step" in word for word in command)


@dataclass
class Arrivals:
    """How long a quorum waits for a replica that lives and has not asked for it yet, by the run's pace.

    Whoever is left out loses what it has trained since the last synchronisation, so this must be longer than replicas
    differ. One that hangs costs its peers this time once. A run that asks at every step has the time-out that is set,
    or FACTOR times its steps. Where a run trains on `between` two synchronisations (LocalSGD, DiLoCo) a whole interval
    is at stake, and load may come in the middle of it: there it is SUDDEN times the interval, up to BETWEEN, and
    BETWEEN as long as the interval is not known. `least` and `most` are in seconds.
    """

    least: float
    most: float
    between: bool = False
    lowered: bool = False
    """The run is stopping below `min_replicas`, and the survivors need a quorum to reach their save."""
    _asked: dict[int, float] = field(default_factory=dict)
    """When each replica has synchronised last, or made its first progress."""
    _intervals: deque[float] = field(default_factory=lambda: deque(maxlen=REMEMBERED))
    _longest: float = 0.0
    """For how long a replica has trained on since then."""

    def read(self, log: Follower) -> None:
        for event in log.stream():
            self.take(event)

    def take(self, event: Event) -> None:
        if event.kind in (Kind.QUORUM_LOWERED, Kind.RUN_STARTED, Kind.RUN_ENDED):
            self.lowered = event.kind is Kind.QUORUM_LOWERED
        if event.kind is Kind.RUN_STARTED:
            self._asked.clear()
        if event.kind is Kind.COMMITS:
            for replicas, told in from_record(event):
                self._asked.update(dict.fromkeys(replicas, told.ended))
                self._intervals.extend([told.step_seconds] * min(len(told) - 1, ENOUGH))
                self.between = self.between or told.lost > 1
            self._longest = 0.0
        if event.replica is None:
            return
        if event.kind is Kind.RANKS_STARTED:
            self._asked.pop(event.replica, None)
        elif event.kind is Kind.COMMIT:
            if event.replica in self._asked:
                self._intervals.append(event.t - self._asked[event.replica])
            self._asked[event.replica] = event.t
            self._longest = 0.0
            known = len(self._intervals) >= ENOUGH
            self.between = self.between or (known and int(event.data.get("lost") or 0) > 1)
        elif event.kind is Kind.PROGRESS and event.data.get("step"):
            t = occurred_at(event)
            self._longest = max(self._longest, t - self._asked.setdefault(event.replica, t))

    @property
    def patience(self) -> float:
        """Seconds for which a quorum should wait now."""
        usual = median(self._intervals) if len(self._intervals) >= ENOUGH else 0.0
        pace = max(usual, self._longest) if self.between else usual
        sudden = min(BETWEEN, SUDDEN * usual if usual else BETWEEN) if self.between else 0.0
        return min(self.most, max(self.least, FACTOR * pace, sudden))

    def is_too_short(self, seconds: float) -> bool:
        """Is this time-out so much too short that another one is worth a new Lighthouse?"""
        return self.patience > GROWN * seconds


MARGIN = 100
"""Ids above the highest recorded one: for quorums that came last and are not in the events yet."""
ANSWER_WITHIN = timedelta(seconds=30)
BLOCK = 1 << 20
MOST_REPLICAS = 8192
"""That may be connected at once."""
SESSION = b'"event":"run_started"'
FOUND = re.compile(rb'"quorum_id":(\d+)')


def highest_seen(events: Path) -> int:
    """The highest quorum id in the events of the present job; 0 when there is none.

    Ranks of an earlier job of the run are gone, and their ids with them.
    """
    highest = 0
    with contextlib.suppress(FileNotFoundError), open(events, "rb", buffering=BLOCK) as file:
        for line in file:
            if SESSION in line:
                highest = 0
            highest = max(highest, *(int(number) for number in FOUND.findall(line)), 0)
    return highest


def push(torchft: ModuleType, address: str, above: int, members: int) -> int:
    """Bring the Lighthouse at `address`, which nobody knows yet, to an id of at least `above`; gives the id.

    torchft's Manager makes a new process group only when the id of its quorum differs from the last one. So after a
    restart of the Lighthouse, which counts from 1, a replica whose last id happens to come again would keep its old
    group while the others wait for it in a new one. It takes the next id whenever a member reports a failed commit:
    so members of our own do, about 2,000 times a second. They count as alive for another heartbeat time-out, for which
    the first quorum of the ranks waits, so nobody is left behind.

    `torchft` is its extension module, `members` how many a quorum needs at least. Raises RuntimeError or
    TimeoutError, as torchft does, when the Lighthouse does not answer.
    """
    name = f"slurm-ft-{uuid.uuid4()}"
    others = [
        threading.Thread(target=_ask, args=(torchft, address, f"{name}-{number}", above), daemon=True)
        for number in range(1, members)
    ]
    for other in others:
        other.start()
    server = torchft.ManagerServer(
        replica_id=f"{name}-0",
        lighthouse_addr=address,
        hostname="127.0.0.1",
        bind="127.0.0.1:0",
        store_addr="",
        world_size=1,
        heartbeat_interval=timedelta(milliseconds=100),
        connect_timeout=ANSWER_WITHIN,
        quorum_retries=0,
    )
    try:
        client = torchft.ManagerClient(server.address(), connect_timeout=ANSWER_WITHIN)
        reached = 0
        while reached < above:
            quorum = client._quorum(
                group_rank=0,
                step=0,
                checkpoint_metadata="",
                shrink_only=False,
                timeout=ANSWER_WITHIN,
                commit_failures=1,
                init_sync=False,
            )
            reached = int(quorum.quorum_id)
    finally:
        server.shutdown()
    for other in others:
        other.join()
    return reached


def _ask(torchft: ModuleType, address: str, name: str, above: int) -> None:
    """One more member, where a quorum needs several."""
    client = torchft.LighthouseClient(address, connect_timeout=ANSWER_WITHIN)
    while int(client.quorum(name, ANSWER_WITHIN).quorum_id) < above:
        pass


if __name__ == "__main__":
    main()

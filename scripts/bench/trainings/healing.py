"""Kills one of two replicas (healing_rank.py) on a devcluster, and measures its heal."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import signal
import statistics  # noqa: TID251
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import read_expanded
from slurm_ft.testing.devcluster import DevCluster
from trainings import figure
from trainings.measure import DidNotWork

SLURM_FT = Path(sys.executable).with_name("slurm-ft")
PROGRAM = Path(__file__).resolve().with_name("healing_rank.py")
TRANSPORTS = {"peer": "slurm-ft", "http": "torchft HTTPTransport", "pg": "torchft PGTransport"}
SLOW_LINK = "eth0"
FAST_LINKS = ("hsn0", "hsn1", "hsn2", "hsn3")
DONOR = 0
RECEIVER = 1
STEPS_BEFORE_KILL = 4
POLL_SECONDS = 0.05
PATIENCE = 180.0
HEADERS = (
    "State (MB)", "Transport", "Restart to commit (s)", "Survivor's delay (s)", "In steps", "Transfer (s)",
    "Of the fast links", "MB on eth0", "MB on hsn0-3", "Peak MB, donor", "Peak MB, receiver",
)  # fmt: skip

Record = dict[str, Any]


@dataclass(frozen=True)
class Case:
    """`megabytes` is the state of a node. The rates are those of one link, in Mbit/s."""

    transport: str
    megabytes: int
    ranks: int
    pace: float
    slow_rate: int
    fast_rate: int


@dataclass(frozen=True)
class Result:
    """Times are in seconds.

    Attributes:
        restart_to_commit: From the start of the new ranks to their first commit.
        step: The survivor's median step time before the kill.
        kill_delay: What the survivor loses in the step that the kill interrupts. No transport is involved.
        delay: What it loses from then until one step after the heal.
        transfer: From the first request for the state that has healed, until all ranks have it.
        received: The receiver's bytes on each interface since the kill, with headers and outdated prefetches.
        timeline: The ranks' records since the kill, with times relative to the restart.
    """

    case: Case
    restart_to_commit: float
    step: float
    kill_delay: float
    delay: float
    transfer: float
    received: dict[str, int]
    donor_peak_bytes: int
    receiver_peak_bytes: int
    timeline: list[Record]


class Run:
    def __init__(self, cluster: DevCluster, case: Case, folder: Path) -> None:
        self._cluster = cluster
        self._case = case
        self._run = folder / "run"
        self._log = folder / "log"
        self._output = folder / "output"
        self._log.touch()
        for host in cluster.hosts:
            cluster.slow(host, rate=f"{case.fast_rate}mbit")
            cluster.slow(host, rate=f"{case.slow_rate}mbit", interface=SLOW_LINK)
        with self._output.open("wb") as output:
            self._submit = subprocess.Popen(self._command(), env=cluster.environ, stdout=output, stderr=output)

    def _command(self) -> list[str]:
        case = self._case
        submit = [SLURM_FT, "submit", "--local-run-dir", f"--run-dir={self._run}", "--keeper=off"]
        layout = ["--replicas=2", "--min-replicas=1", f"--ranks-per-node={case.ranks}"]
        variables = [f"--env=NCCL_SOCKET_IFNAME={SLOW_LINK}", "--env=OMP_NUM_THREADS=1"]
        arguments = [case.transport, case.megabytes * 10**6, case.pace, ",".join(FAST_LINKS), self._log]
        return list(map(str, [*submit, *layout, *variables, "--", sys.executable, PROGRAM, *arguments]))

    def measure(self, phase: float) -> Result:
        """Kills the receiver after the fraction `phase` of a step. Raises DidNotWork."""
        self._await(STEPS_BEFORE_KILL, PATIENCE, replica=RECEIVER, rank=0, committed=True)
        time.sleep(phase * self._case.pace)
        before = self._received_bytes()
        killed = time.time()
        for rank in _select(self._records(), what="ready", replica=RECEIVER):
            with contextlib.suppress(ProcessLookupError):  # the agent stops the others after the first
                os.kill(rank["pid"], signal.SIGKILL)
        slowest_transfer = 8 * self._case.megabytes / min(self._case.slow_rate, self._case.fast_rate)
        self._await(2 * self._case.ranks, PATIENCE + 2 * slowest_transfer, what="end")
        _, *restarts = self._events(Kind.RANKS_STARTED)
        if len(restarts) != 1:
            raise self._failure(f"the replica has restarted {len(restarts)} times")
        received = {name: count - before[name] for name, count in self._received_bytes().items()}
        return evaluate(self._case, self._records(), killed, restarts[0].t, received)

    def close(self) -> None:
        if self._submit.poll() is None:
            subprocess.run([SLURM_FT, "cancel", self._run], env=self._cluster.environ, capture_output=True, check=False)
            self._submit.kill()
            self._submit.wait()

    def _await(self, count: int, seconds: float, **fields: Any) -> None:
        """Waits for `count` records with these fields, for `seconds` and ten steps."""
        deadline = time.monotonic() + seconds + 10 * self._case.pace
        while len(_select(self._records(), **fields)) < count:
            if self._submit.poll() is not None or time.monotonic() > deadline:
                raise self._failure(f"the ranks have not logged {fields} {count} times")
            time.sleep(POLL_SECONDS)

    def _records(self) -> list[Record]:
        *complete, _ = self._log.read_text().split("\n")
        return list(map(json.loads, complete))

    def _events(self, kind: Kind) -> list[Event]:
        events = read_expanded(self._run / "events.jsonl")
        return [event for event in events if event.kind is kind and event.replica == RECEIVER]

    def _received_bytes(self) -> dict[str, int]:
        """Reads the queueing disciplines, because a device counts the headers of merged packets only once."""
        host = str(self._events(Kind.AGENT_JOINED)[0].data["host"])
        network = self._cluster.network
        shown = json.loads(subprocess.check_output(["tc", "-json", "-statistics", "qdisc"]))
        counts = {entry["dev"]: entry["bytes"] for entry in shown}
        return {name: counts[network.link(host, name)] for name in network.interfaces}

    def _failure(self, text: str) -> DidNotWork:
        tail = self._output.read_text(errors="replace").splitlines()[-30:]
        return DidNotWork("\n".join([f"{text}; the last output:", *tail]))


def _select(records: Sequence[Record], **fields: Any) -> list[Record]:
    return [record for record in records if fields.items() <= record.items()]


def _verify(case: Case, records: Sequence[Record], received: dict[str, int]) -> None:
    for rank in range(case.ranks):
        ends = [(end["step"], end["checksum"]) for end in _select(records, what="end", rank=rank)]
        if len(ends) != 2 or ends[0] != ends[1]:
            raise DidNotWork(f"rank {rank} has not ended with the same state in both replicas: {ends}")
        if not _select(records, method="recv_checkpoint", rank=rank, restarted=True):
            raise DidNotWork(f"rank {rank} has not healed through {TRANSPORTS[case.transport]}")
    if _select(records, what="receive", replica=DONOR):
        raise DidNotWork("the donor has healed too, which distorts its peak memory")
    if sum(received.values()) < case.megabytes * 10**6:
        raise DidNotWork(f"less than the whole state has crossed the links: {received}")


def evaluate(case: Case, records: list[Record], killed: float, restarted: float, received: dict[str, int]) -> Result:
    """Raises DidNotWork unless the case's transport has delivered the whole state correctly."""
    _verify(case, records, received)
    votes = _select(records, what="vote", replica=DONOR, rank=0)
    healthy = [vote for vote in votes if vote["t"] < killed]
    interrupted = votes[len(healthy)]
    step = statistics.median(later["t"] - earlier["t"] for earlier, later in itertools.pairwise(healthy))
    commit = _select(records, restarted=True, committed=True)[0]
    transfers = _select(records, what="receive", restarted=True)
    healed_step = max(transfer["step"] for transfer in transfers)
    transfers = _select(transfers, step=healed_step)

    def lost(first: Record, last: Record) -> float:
        return last["t"] - first["t"] - (last["step"] - first["step"]) * step

    def peak(replica: int) -> int:
        return sum(end["peak_bytes"] for end in _select(records, what="end", replica=replica))

    def relative(record: Record) -> Record:
        return record | {key: round(record[key] - restarted, 3) for key in ("t", "began") if key in record}

    return Result(
        case,
        restart_to_commit=commit["t"] - restarted,
        step=step,
        kill_delay=lost(healthy[-1], interrupted),
        delay=lost(interrupted, votes[-1]),
        transfer=max(each["t"] for each in transfers) - min(each["began"] for each in transfers),
        received=received,
        donor_peak_bytes=peak(DONOR),
        receiver_peak_bytes=peak(RECEIVER),
        timeline=[relative(record) for record in records if record["t"] > killed],
    )


def table(results: Sequence[Result]) -> str:
    """Returns a row of medians for each case."""
    cases = dict.fromkeys(result.case for result in results)
    return figure.table(HEADERS, [_row(case, [each for each in results if each.case == case]) for case in cases])


def _row(case: Case, results: Sequence[Result]) -> list[str]:
    def median(field: str) -> float:
        return statistics.median(getattr(result, field) for result in results)

    def megabytes_on(link: str) -> str:
        return f"{statistics.median(result.received[link] for result in results) / 1e6:.0f}"

    delay = max(median("delay"), 0.0)  # noise in the step time can make it negative
    rate = 8 * case.megabytes / median("transfer")
    return [
        str(case.megabytes),
        TRANSPORTS[case.transport],
        f"{median('restart_to_commit'):.1f}",
        f"{delay:.1f}",
        f"{delay / median('step'):.1f}",
        f"{median('transfer'):.2f}",
        f"{rate / (len(FAST_LINKS) * case.fast_rate):.0%}",
        megabytes_on(SLOW_LINK),
        ", ".join(map(megabytes_on, FAST_LINKS)),
        f"{median('donor_peak_bytes') / 1e6:.0f}",
        f"{median('receiver_peak_bytes') / 1e6:.0f}",
    ]

"""Do the GPUs of this host compute together, rightly and equally fast? By an all-reduce over them, through RCCL or NCCL
where the ranks would use it.

Each GPU has a process of its own. First all add up numbers whose sum is known, then each with one neighbour and with
the other. A wrong sum reaches all who took part, and all wait for the slowest; so a GPU is at fault when it is so with
each of its neighbours. Of two GPUs nobody can tell which one it is.
"""

from __future__ import annotations

import array
import itertools
import multiprocessing
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from statistics import median
from typing import Any

from slurm_ft import native
from slurm_ft.native import Communicator, Feature, Library, Memory, NativeError
from slurm_ft.native.report import device_info

SIZE = 16 << 20
"""Bytes that each GPU adds to the sum."""
REPEATS = 5
"""The fastest of so many counts: others may be busy for a moment."""
SLOW_FACTOR = 3.0
"""Times what the others take."""
SLOW_MESSAGE = "is slow: an all-reduce with it takes more than three times as long as without it"
"""Without figures: a spare's fault that reads otherwise at each look would be news each time."""
MIN_DIFFERENCE = 0.0005
"""Seconds; a smaller difference is none."""
TIMEOUT = 60.0
"""Seconds for one operation: who asks for the check ends it sooner."""
PERIOD = 1 << 16
"""Elements after which the numbers begin again."""


@dataclass(frozen=True)
class AllReduceResult:
    """One all-reduce of these GPUs, as each of them saw it: was it right, and how many seconds did it take?"""

    gpus: frozenset[int]
    right: bool
    seconds: float


def neighbor_rounds(count: int) -> Iterator[list[tuple[int, int]]]:
    """Pairs of neighbours in a ring of so many, at one time each in one pair at most."""
    pairs = [(i, (i + 1) % count) for i in range(count)] if count > 2 else []
    for start in (0, 1):
        yield pairs[start : count - count % 2 : 2]
    yield pairs[-1:] if count % 2 else []


def find_faulty_gpus(sums: Sequence[AllReduceResult], names: Sequence[str]) -> list[str]:
    """One sentence for each GPU at fault. `sums` hold one of all GPUs, and one of each pair of neighbours."""
    pairs = [found for found in sums if len(found.gpus) <= 2]
    of = {gpu: [pair for pair in pairs if gpu in pair.gpus] for gpu in range(len(names))}
    wrong = [gpu for gpu, own in of.items() if own and not any(pair.right for pair in own)]
    suspects = [" or GPU ".join(names)] if wrong and len(names) == 2 else [names[gpu] for gpu in wrong]
    faults = [f"GPU {name} computes wrongly: sums over it are not right" for name in suspects]
    if not wrong and not all(found.right for found in sums):
        faults.append(f"the {len(names)} GPUs compute wrong sums together")
    best = {gpu: min(pair.seconds for pair in own) for gpu, own in of.items() if own}
    for gpu, seconds in best.items() if len(names) > 2 else ():
        others = median(other for place, other in best.items() if place != gpu)
        if seconds > SLOW_FACTOR * others and seconds - others > MIN_DIFFERENCE:
            faults.append(f"GPU {names[gpu]} {SLOW_MESSAGE}")
    return faults


def collective_faults(expected: int | None = None) -> list[str]:
    """What is wrong with the GPUs of this host together. Takes 32 MiB of each. Call it in a process that has touched no
    GPU. `expected`: as many should be there. One that is slow is tried twice: the host may have been busy."""
    faults = _run_once(expected)
    slow = {fault for fault in faults if fault.endswith(SLOW_MESSAGE)}
    gone = slow.difference(_run_once(expected)) if slow else slow
    return [fault for fault in faults if fault not in gone]


def _run_once(expected: int | None) -> list[str]:
    context = multiprocessing.get_context("fork")
    ranks: list[tuple[Any, Connection]] = []

    def start(*arguments: Any) -> Connection:
        ours, theirs = context.Pipe()
        process = context.Process(target=_run_rank, args=(theirs, *arguments), daemon=True)
        process.start()
        theirs.close()
        ranks.append((process, ours))
        return ours

    try:
        found = _receive(start(0))
        if isinstance(found, str):
            return [f"the GPUs cannot be tried: {found}"] if expected else []
        names, group = found
        for rank in range(1, len(names)):
            start(rank, len(names), group)
        answers = [_receive(pipe) for _, pipe in ranks]
    finally:
        for process, _ in ranks:
            process.kill()
            process.join()
    if words := [answer for answer in answers if isinstance(answer, str)]:
        return [f"the {len(names)} GPUs do not work together: {words[0]}"]
    return find_faulty_gpus(list(itertools.chain(*answers)), names)


def _receive(pipe: Connection) -> Any:
    try:
        return pipe.recv()
    except EOFError:
        return "a process of the check has crashed"


def _run_rank(pipe: Connection, rank: int, count: int = 0, group: bytes = b"") -> None:
    """One GPU's process. The first one says which GPUs there are and makes the group, for which it must live on."""
    try:
        library = native.load()
        if rank == 0:
            if library.platform == "host":
                pipe.send("there is none that the native library can use")
                return
            if Feature.COLLECTIVES not in library.features:
                pipe.send("; ".join(library.describe()))
                return
            count = library.device_count()
            names = [device_info(library, number).bus_id or str(number) for number in range(count)]
            group = native.unique_id(library)
            pipe.send((names, group))
        pipe.send(run_all_reduces(library, group, rank, count))
        pipe.poll(None)  # a peer may still need us: who asked ends us all
    except NativeError as error:
        pipe.send(error.message)


def run_all_reduces(library: Library, group: bytes, rank: int, count: int, size: int = SIZE) -> list[AllReduceResult]:
    """This GPU's part: with all, then with each neighbour where the library can part a group."""
    with Communicator.create(library, group, rank, count, device=rank) as comm:
        comm.wait(TIMEOUT)
        with Memory.create(library, 2 * size, device=rank) as memory:
            found = [_measure(comm, memory, rank, range(count))]
            for pairs in neighbor_rounds(count) if Feature.SPLIT in library.features else ():
                colours = {gpu: number for number, pair in enumerate(pairs) for gpu in pair}
                if pairs and (part := comm.split(colours.get(rank, -1), key=rank)):
                    with part:
                        part.wait(TIMEOUT)
                        found.append(_measure(part, memory, rank, pairs[colours[rank]]))
            return found


def _measure(comm: Communicator, memory: Memory, rank: int, gpus: Iterable[int]) -> AllReduceResult:
    gpus, half = frozenset(gpus), memory.bytes // 2
    memory.write(_test_pattern(rank + 1, half))
    source, target = memory.region("int32", 0, half // 4), memory.region("int32", half, half // 4)
    fastest = float("inf")
    for _ in range(REPEATS):
        begun = time.perf_counter()
        comm.all_reduce(source, target)
        comm.wait(TIMEOUT)
        fastest = min(fastest, time.perf_counter() - begun)
    right = memory.read(half, half) == _test_pattern(sum(gpu + 1 for gpu in gpus), half)
    return AllReduceResult(gpus, right, fastest)


def _test_pattern(factor: int, size: int) -> bytes:
    """0, 1, 2 ... times the factor, again and again: so many bytes."""
    once = array.array("i", range(0, PERIOD * factor, factor)).tobytes()
    return (once * (size // len(once) + 1))[:size]

"""Checks that a node's GPUs compute all-reduces correctly and at similar speed, through RCCL or NCCL.

One process per GPU runs an all-reduce with a known result, first across all GPUs and then with each of its two ring
neighbors. A wrong or slow GPU affects every group that it is in, so a GPU is blamed only if both of its pairs fail.
With just two GPUs, the faulty one cannot be identified.
"""

from __future__ import annotations

import array
import itertools
import multiprocessing
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from multiprocessing.connection import Connection
from typing import Any

from slurm_ft import native
from slurm_ft.native import Communicator, Feature, Library, Memory, NativeError
from slurm_ft.native.report import device_info
from slurm_ft.node.gpu_visibility import unset_duplicate_masks
from slurm_ft.util.statistics import median

SIZE = 16 << 20
"""Bytes that each GPU contributes to an all-reduce."""
REPEATS = 5
"""Repetitions of each all-reduce. The fastest counts, which filters out noise."""
SLOW_FACTOR = 3.0
"""A GPU is slow if it takes this many times as long as the median of the others."""
SLOW_MESSAGE = "is slow: an all-reduce with it takes more than three times as long as without it"
"""Contains no measurements, because a spare node's fault is reported again whenever its message changes."""
MIN_DIFFERENCE = 0.0005
"""Timing differences below this many seconds are ignored."""
TIMEOUT = 60.0
"""Seconds for one collective. The caller's timeout for the whole check usually expires first."""
PERIOD = 1 << 16
"""Number of elements after which the test pattern repeats."""


@dataclass(frozen=True)
class AllReduceResult:
    """The correctness and duration of an all-reduce across `gpus`, as measured by one of them."""

    gpus: frozenset[int]
    correct: bool
    seconds: float


def neighbor_rounds(count: int) -> Iterator[list[tuple[int, int]]]:
    """Yields all pairs of neighbors in a ring of `count` GPUs, in rounds of disjoint pairs."""
    pairs = [(i, (i + 1) % count) for i in range(count)] if count > 2 else []
    for start in (0, 1):
        yield pairs[start : count - count % 2 : 2]
    yield pairs[-1:] if count % 2 else []


def find_faulty_gpus(results: Sequence[AllReduceResult], names: Sequence[str]) -> list[str]:
    """Returns a message for each faulty GPU. `results` covers the full group and every pair of neighbors."""
    pairs_by_gpu: dict[int, list[AllReduceResult]] = {}
    for gpu in range(len(names)):
        pairs = [result for result in results if len(result.gpus) <= 2 and gpu in result.gpus]
        if pairs:
            pairs_by_gpu[gpu] = pairs

    wrong = [names[gpu] for gpu, pairs in pairs_by_gpu.items() if not any(pair.correct for pair in pairs)]
    if wrong and len(names) == 2:
        wrong = [" or GPU ".join(names)]
    faults = [f"GPU {name} produces wrong all-reduce results" for name in wrong]
    if not wrong and not all(result.correct for result in results):
        faults.append(f"the all-reduce across all {len(names)} GPUs produces wrong results")
    if len(names) > 2:
        faults += [f"GPU {names[gpu]} {SLOW_MESSAGE}" for gpu in _slow_gpus(pairs_by_gpu)]
    return faults


def _slow_gpus(pairs_by_gpu: Mapping[int, Sequence[AllReduceResult]]) -> Iterator[int]:
    """Yields the GPUs whose faster pair is much slower than those of the other GPUs."""
    best = {gpu: min(pair.seconds for pair in pairs) for gpu, pairs in pairs_by_gpu.items()}
    for gpu, seconds in best.items():
        others = median(other for index, other in best.items() if index != gpu)
        if seconds > SLOW_FACTOR * others and seconds - others > MIN_DIFFERENCE:
            yield gpu


def collective_faults(expected: int | None = None) -> list[str]:
    """Runs the all-reduce check, which uses 32 MiB on each GPU, and returns its faults.

    The calling process must not have initialized a GPU. Having no usable GPU is a fault only if `expected` is nonzero.
    A slow GPU is reported only if a second run confirms it, since the node may have been busy.
    """
    faults = _run_once(expected)
    slow = {fault for fault in faults if fault.endswith(SLOW_MESSAGE)}
    if not slow:
        return faults
    unconfirmed = slow.difference(_run_once(expected))
    return [fault for fault in faults if fault not in unconfirmed]


def _run_once(expected: int | None) -> list[str]:
    context = multiprocessing.get_context("fork")
    ranks: list[tuple[Any, Connection]] = []

    def start(*arguments: Any) -> Connection:
        parent_end, child_end = context.Pipe()
        process = context.Process(target=_run_rank, args=(child_end, *arguments), daemon=True)
        process.start()
        child_end.close()
        ranks.append((process, parent_end))
        return parent_end

    try:
        setup = _receive(start(0))
        if isinstance(setup, str):
            return [f"cannot test the GPUs: {setup}"] if expected else []
        names, group = setup
        for rank in range(1, len(names)):
            start(rank, len(names), group)
        responses = [_receive(pipe) for _, pipe in ranks]
    finally:
        for process, _ in ranks:
            process.kill()
            process.join()
    if errors := [response for response in responses if isinstance(response, str)]:
        return [f"the all-reduce across {len(names)} GPUs failed: {errors[0]}"]
    return find_faulty_gpus(list(itertools.chain(*responses)), names)


def _receive(pipe: Connection) -> Any:
    try:
        return pipe.recv()
    except EOFError:
        return "a test process crashed"


def _run_rank(pipe: Connection, rank: int, count: int = 0, group: bytes = b"") -> None:
    """Runs the check on one GPU. Rank 0 also lists the GPUs and creates the group ID, so it must stay alive."""
    unset_duplicate_masks()
    try:
        library = native.load()
        if rank == 0:
            if library.platform == "host":
                pipe.send("the native library found no usable GPU")
                return
            if Feature.COLLECTIVES not in library.features:
                pipe.send("; ".join(library.describe()))
                return
            count = library.device_count()
            names = [device_info(library, number).bus_id or str(number) for number in range(count)]
            group = native.unique_id(library)
            pipe.send((names, group))
        pipe.send(run_all_reduces(library, group, rank, count))
        pipe.poll(None)  # peers may still need this process; the parent kills it
    except NativeError as error:
        pipe.send(error.message)


def run_all_reduces(library: Library, group: bytes, rank: int, count: int, size: int = SIZE) -> list[AllReduceResult]:
    """Runs this rank's all-reduces: with all GPUs, then with each neighbor if the library can split communicators."""
    # Freeing memory waits for the GPU, so the communicator closes first: that aborts a stuck all-reduce.
    with (
        Memory.create(library, 2 * size, device=rank) as memory,
        Communicator.create(library, group, rank, count, device=rank) as comm,
    ):
        comm.wait(TIMEOUT)
        results = [measure_all_reduce(comm, memory, rank, range(count))]
        if Feature.SPLIT not in library.features:
            return results
        for pairs in neighbor_rounds(count):
            colors = {gpu: number for number, pair in enumerate(pairs) for gpu in pair}
            if pairs and (pair_comm := comm.split(colors.get(rank, -1), key=rank)):
                with pair_comm:
                    pair_comm.wait(TIMEOUT)
                    results.append(measure_all_reduce(pair_comm, memory, rank, pairs[colors[rank]]))
            comm.wait(TIMEOUT)  # a GPU without a pair takes part in the split, too
        return results


def measure_all_reduce(comm: Communicator, memory: Memory, rank: int, gpus: Iterable[int]) -> AllReduceResult:
    """Times and verifies an all-reduce. `gpus` are the ranks that take part, which determine the expected sum."""
    gpus = frozenset(gpus)
    half = memory.bytes // 2
    memory.write(_test_pattern(rank + 1, half))
    source = memory.region("int32", 0, half // 4)
    target = memory.region("int32", half, half // 4)
    fastest = float("inf")
    for _ in range(REPEATS):
        started = time.perf_counter()
        comm.all_reduce(source, target)
        comm.wait(TIMEOUT)
        fastest = min(fastest, time.perf_counter() - started)
    correct = memory.read(half, half) == _test_pattern(sum(gpu + 1 for gpu in gpus), half)
    return AllReduceResult(gpus, correct, fastest)


def _test_pattern(factor: int, size: int) -> bytes:
    """Returns `size` bytes of the repeating int32 sequence 0, factor, 2 * factor, ..."""
    pattern = array.array("i", range(0, PERIOD * factor, factor)).tobytes()
    return (pattern * (size // len(pattern) + 1))[:size]

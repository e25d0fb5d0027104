"""Measures the time and the GPU memory of a step without failures, beside the same program without slurm-ft.

Each training has one rank, because ranks that share a GPU would measure its time slices. So the price is what slurm-ft
adds on the host and on the GPU, without any network. The first training of a part is the baseline, and the last one
repeats it, which shows the noise.
"""

from __future__ import annotations

import gzip
import json
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from pathlib import Path

from gpu_parts.common import PARTS, Part, Row, Setup, require
from gpu_parts.runs import Run, in_turns, loop

from slurm_ft.util.statistics import mean

TIMED_STEPS = {"small": 3, "124m": 60, "1b": 10}
GPU_WORK = ("kernel", "gpu_memcpy", "gpu_memset")
"""Categories of events in a profile."""
CONFIGS = "gpu_parts.programs.titan_configs"


def busy_seconds(profile: Path) -> float:
    """Returns for how long any stream of the GPU had work, in a trace of torch's profiler."""
    with gzip.open(profile) as file:
        events = json.load(file)["traceEvents"]
    intervals = sorted((event["ts"], event["ts"] + event["dur"]) for event in events if event.get("cat") in GPU_WORK)
    busy = 0.0
    covered_until = 0.0
    for start, end in intervals:
        busy += max(0.0, end - max(start, covered_until))
        covered_until = max(covered_until, end)
    return busy / 1e6


def compare(setup: Setup, size: str, starts: Mapping[str, Callable[[Run], None]], **variables: str) -> Iterator[Row]:
    means: list[float] = []

    def measure(run: Run) -> str:
        [timed] = run.until(partial(run.records, "timed"), "the end of its steps")
        seconds = mean(timed["seconds"])
        details = f"{1e3 * seconds:.1f} ms"
        if means:
            details += f", {1e3 * (seconds - means[0]):+.1f} ms or {seconds / means[0] - 1:+.1%}"
        means.append(seconds)
        if size == "small":
            return details
        [profiled] = run.until(partial(run.records, "profiled"), "its profile")
        busy = busy_seconds(run.folder / "profile.json.gz") / profiled["steps"]
        memory = f"{timed['allocated'] / 1e9:.2f} GB allocated, {timed['reserved'] / 1e9:.2f} GB reserved"
        return f"{details}; the GPU works for {1e3 * busy:.1f} ms; {memory}"

    baseline, start = next(iter(starts.items()))
    return in_turns(setup, {**starts, f"{baseline}, again": start}, measure, **variables)


def loop_price(parallelism: str, size: str, setup: Setup) -> Iterator[Row]:
    require("torch", "torchft")
    size = setup.model(size)

    def program(way: str) -> str:
        return loop(f"{way} {parallelism} {size} --timed {TIMED_STEPS[size]}")

    starts = {
        "plain PyTorch": lambda run: run.with_torchrun(1, program("plain")),
        "ReplicatedOptimizer": lambda run: run.with_slurm_ft("--replicas 1", program("replicated")),
        "keep": lambda run: run.with_slurm_ft("--replicas 1", program("keep")),
    }
    if parallelism == "ddp":  # plain torchft supports FSDP only through torchtitan
        starts["plain torchft"] = lambda run: run.with_torchft(1, program("torchft-http"))
    return compare(setup, size, starts)


def titan_price(size: str, setup: Setup) -> Iterator[Row]:
    """`titan` turns CUDA graphs off. Stock torchtitan uses them by default, so it runs both ways."""
    require("torch", "torchft", "torchtitan")
    size = setup.model(size)
    stock = f"-m gpu_parts.programs.stock_titan --module {CONFIGS} --config timed"
    starts = {
        "torchtitan without CUDA graphs": lambda run: run.with_torchrun(1, stock),
        "titan": lambda run: run.with_slurm_ft("--replicas 1", f"titan --config {CONFIGS}:timed --mode per-step"),
    }
    if size != "small":
        starts["torchtitan with CUDA graphs"] = lambda run: run.with_torchrun(1, stock, GPU_CHECK_GRAPHS="1")
    caches = {"TORCHINDUCTOR_CACHE_DIR": str(setup.scratch), "TRITON_CACHE_DIR": str(setup.scratch)}
    return compare(setup, size, starts, GPU_CHECK_SIZE=size, GPU_CHECK_STEPS=str(TIMED_STEPS[size]), **caches)


PARTS["price: titan 1b"] = Part(partial(titan_price, "1b"))
PARTS["price: fsdp 1b"] = Part(partial(loop_price, "fsdp", "1b"))
PARTS["price: titan 124m"] = Part(partial(titan_price, "124m"))
PARTS["price: ddp 124m"] = Part(partial(loop_price, "ddp", "124m"))

"""Times the recovery of a model with 12 GB of state, and the transfer of that state, beside torchrun and torchft.

Both copies of the model share the GPU, and their collectives and transfers go through loopback.
"""

from __future__ import annotations

import itertools
import shlex
from collections.abc import Iterator
from functools import partial

from gpu_parts.common import PARTS, Part, Row, Setup, ensure, passed, rate, require
from gpu_parts.runs import PROGRAMS, Run, in_turns, loop

from slurm_ft.core.events import Kind
from slurm_ft.util.statistics import median

STEPS_BEFORE = 3
STEPS_AFTER = 2
TRANSPORTS = ("slurm-ft", "torchft-pg", "torchft-http")


def transfer(setup: Setup) -> Iterator[Row]:
    require("torch", "torchft")
    with Run(setup.folder) as run:
        run.with_torchrun(2, shlex.join([str(PROGRAMS / "transfer.py"), setup.model("1b"), *TRANSPORTS]))
        for name in TRANSPORTS:
            [result] = run.until(partial(run.records, "transfer", name=name, rank=1), name)
            ensure(result["is_equal"], f"{name} has delivered another state")
            seconds = median(result["seconds"])
            each = ", ".join(f"{value:.2f}" for value in result["seconds"])
            details = f"{result['bytes'] / 1e9:.1f} GB in {seconds:.2f} s ({each}), {rate(result['bytes'], seconds)}"
            yield passed(details, name)


def kill_and_time(run: Run, victim: int) -> str:
    """Kills rank 0 of the replica `victim`, and says how long it takes to complete a step again."""
    steps = partial(run.records, "step", replica=victim, rank=0)
    run.until(lambda: len(steps()) >= STEPS_BEFORE, "its first steps")
    killed_at = run.order_mistake(victim, "kill")
    before = steps(attempt=1)
    run.until(lambda: len(steps(attempt=2)) >= STEPS_AFTER, "its steps after the kill")
    first = steps(attempt=2)[0]
    [built] = run.records("built", replica=victim, rank=0, attempt=2)
    details = [
        f"a step takes {before[-1]['time'] - before[-2]['time']:.1f} s",
        f"the model is built {built['time'] - killed_at:.1f} s after the kill",
        f"a step is done after {first['time'] - killed_at:.1f} s",
        f"{max(before[-1]['step'] + 1 - first['step'], 0)} steps are repeated",
    ]
    if victim:
        times = [record["time"] for record in run.records("step", replica=0)]
        gaps = [end - start for start, end in itertools.pairwise(times) if end > killed_at and start < first["time"]]
        details.append(f"the survivor's longest steps take {', '.join(f'{gap:.1f}' for gap in sorted(gaps)[:-3:-1])} s")
    for event in run.events(Kind.TRANSFER):
        details.append(f"the heal moves {event.data['bytes'] / 1e9:.1f} GB in {event.data['seconds']:.1f} s")
    return "; ".join(details)


def program(setup: Setup, way: str, options: str = "") -> str:
    return loop(f"{way} ddp {setup.model('1b')} --batch 1 {options}")


def recovery_of_a_replica(setup: Setup) -> Iterator[Row]:
    require("torch", "torchft")
    starts = {
        "slurm-ft": lambda run: run.with_slurm_ft("--replicas 2", program(setup, "replicated")),
        "torchft-pg": lambda run: run.with_torchft(2, program(setup, "torchft-pg")),
        "torchft-http": lambda run: run.with_torchft(2, program(setup, "torchft-http")),
    }
    return in_turns(setup, starts, partial(kill_and_time, victim=1))


def recovery_of_all_ranks(setup: Setup) -> Iterator[Row]:
    """torchrun's program resumes from a checkpoint that is still in the page cache."""
    require("torch")
    starts = {
        "keep": lambda run: run.with_slurm_ft("--nodes-per-replica 2", program(setup, "keep")),
        "torchrun": lambda run: run.with_torchrun(2, program(setup, "plain", "--save-at 1"), restarts=1),
    }
    return in_turns(setup, starts, partial(kill_and_time, victim=0))


PARTS["transfer"] = Part(transfer)
PARTS["recovery: a replica"] = Part(recovery_of_a_replica)
PARTS["recovery: all ranks"] = Part(recovery_of_all_ranks)

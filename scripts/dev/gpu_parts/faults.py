"""Trains a tiny model through faults, with default timeouts, and compares its weights with those of plain PyTorch."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from gpu_parts.common import PARTS, Part, Row, Setup, ensure, passed, require
from gpu_parts.runs import Record, Run, loop
from gpu_parts.sizes import SIZES

from slurm_ft.core.events import Kind

TOLERANCE = 1e-7
"""Of a fingerprint. A missing update changes it by about 0.01."""
STEPS_BETWEEN_FAULTS = 6
MISTAKES = ("bad-index", "out-of-memory")
"""The program makes these itself. `slurm-ft inject` causes the other faults."""
STOPPED = 143


class Trial(NamedTuple):
    """The arguments of programs/loop.py, the nodes that it runs on, and its faults in order."""

    way: str
    parallelism: str
    replicas: int
    nodes: int
    faults: tuple[str, ...]

    @property
    def global_batch(self) -> int:
        return self.replicas * self.nodes * SIZES["tiny"].batch


TRIALS = {
    "kills of ddp": Trial("loader", "ddp", replicas=3, nodes=1, faults=("kill",) * 4),
    "kills of fsdp": Trial("loader", "fsdp", replicas=2, nodes=2, faults=("kill",) * 3),
    "aborts": Trial("loader", "ddp", replicas=2, nodes=2, faults=("comm-abort", "replica-abort", "comm-abort")),
    "frozen rank": Trial("loader", "ddp", replicas=3, nodes=1, faults=("stop",)),
    "gpu errors": Trial("loader", "fsdp", replicas=2, nodes=1, faults=MISTAKES),
    "keep with ddp": Trial("keep", "ddp", replicas=1, nodes=2, faults=("kill", "kill", "bad-index")),
    "keep with fsdp": Trial("keep", "fsdp", replicas=1, nodes=2, faults=("kill", "kill")),
}


def train_through_faults(trial: Trial, setup: Setup) -> Iterator[Row]:
    require("torch", *(["torchft"] if trial.replicas > 1 else []))
    with Run(setup.folder) as run:
        program = loop(f"{trial.way} {trial.parallelism} tiny --global-batch {trial.global_batch}")
        run.with_slurm_ft(f"--replicas {trial.replicas} --nodes-per-replica {trial.nodes}", program)
        judge = Judge(trial.global_batch)
        wait_until_all_train(run, trial, "the start")
        for number, kind in enumerate(trial.faults, 1):
            details = recover(run, trial, kind, replica=number % trial.replicas, rank=number % trial.nodes)
            yield passed(f"{details}; {judge.verdict(run.records('step'))}", f"{number}, {kind}")
        run.call("slurm-ft", "stop", "run")
        code = run.exit_code()
        ensure(code == STOPPED, f"a stop ended the run with {code}")
        starts = len(run.events(Kind.RANKS_STARTED))
        expected = trial.replicas + sum(kind != "comm-abort" for kind in trial.faults)
        ensure(starts == expected, f"ranks were started {starts} times instead of {expected}")


def wait_until_all_train(run: Run, trial: Trial, after: str) -> None:
    began = time.time()

    def all_train() -> bool:
        recent = [record["replica"] for record in run.records("step", rank=0) if record["time"] > began]
        return all(recent.count(replica) >= STEPS_BETWEEN_FAULTS for replica in range(trial.replicas))

    run.until(all_train, f"steps of all replicas after {after}")


def recover(run: Run, trial: Trial, kind: str, replica: int, rank: int) -> str:
    """Causes a fault, waits until all replicas train again, and says how long that took."""
    attempt = run.records("step", replica=replica)[-1]["attempt"]
    if kind in MISTAKES:
        failed_at = run.order_mistake(replica, kind)
    else:
        known = len(run.events(Kind.INJECTED))
        run.call("slurm-ft", "inject", "run", f"--replica={replica}", f"--rank={rank}", f"--kind={kind}")
        failed_at = run.until(lambda: run.events(Kind.INJECTED)[known:], kind)[0].t
    details = []
    if kind != "comm-abort":
        restarted = partial(run.records, "step", replica=replica, attempt=attempt + 1)
        first = run.until(restarted, f"a restart after {kind}")[0]
        details.append(f"trains again after {first['time'] - failed_at:.1f} s")
    wait_until_all_train(run, trial, kind)
    if trial.replicas > 1:
        times = [record["time"] for record in run.records("step", replica=(replica + 1) % trial.replicas, rank=0)]
        longest = max(end - start for start, end in itertools.pairwise(times) if end > failed_at)
        details.append(f"a peer's longest step took {longest:.1f} s")
    return ", ".join(details)


class Judge:
    """Compares the weights that any rank has recorded with those of one process on a CPU."""

    def __init__(self, global_batch: int) -> None:
        from gpu_parts.programs import llama

        self._training = llama.plain_fingerprints(SIZES["tiny"], global_batch)
        self._expected: list[float] = []

    def verdict(self, steps: list[Record]) -> str:
        judged = [record for record in steps if record["fingerprint"] is not None]
        last = max(record["step"] for record in judged)
        self._expected += itertools.islice(self._training, last - len(self._expected))
        errors = [abs(record["fingerprint"] - self._expected[record["step"] - 1]) for record in judged]
        for record, error in zip(judged, errors, strict=True):
            who = f"replica {record['replica']}, attempt {record['attempt']}"
            ensure(error <= TOLERANCE, f"the weights of {who} are off by {error:.1e} after step {record['step']}")
        return f"{last} steps are within {max(errors):.0e} of plain PyTorch"


PARTS.update(
    {f"faults: {name}": Part(partial(train_through_faults, each), shares_gpu=True) for name, each in TRIALS.items()}
)

"""Checks the state of a live keeper on a GPU, and the node's health check.

If torch has no usable GPU, each part runs on the CPU and reports that, which still tests the part itself.
"""

from __future__ import annotations

import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from gpu_parts.common import Needs, ensure, environment, part, torch_device
from gpu_parts.runs import PROGRAMS

STEPS = 40
KILLED_AT = 20


@contextmanager
def started(*argv: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Runs a Python program and kills it when the block exits."""
    environ = environment(**variables)
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, *argv], env=environ, stdout=pipe, stderr=pipe, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def lines(process: subprocess.Popen[str]) -> Iterator[list[str]]:
    """Yields the fields of each output line. Raises AssertionError if the process fails."""
    assert process.stdout is not None and process.stderr is not None
    for line in process.stdout:
        yield line.split()
    if process.wait() > 0:
        raise AssertionError(process.stderr.read().strip().rpartition("\n")[2])


@part
def state_of_a_killed_rank(name: str, size: int) -> str:
    """A killed rank resumes at the same step from live GPU memory, and ends with the same weights as an undisturbed
    rank."""
    from slurm_ft.keeper.address import socket_path

    device = torch_device()
    rank = partial(started, str(PROGRAMS / "kept_rank.py"), str(STEPS), device, RANK="0", WORLD_SIZE="1")
    with tempfile.TemporaryDirectory() as folder:
        path = socket_path(folder, "here")
        kept = {"SLURM_FT_KEEPER": str(path), "SLURM_FT_KEEPER_MODE": "live"}
        with started("-m", "slurm_ft.keeper.server", "--run-dir", folder, "--host", "here"):
            while not path.exists():
                time.sleep(0.01)
            with rank(str(KILLED_AT), **kept) as first:
                reached = next(int(fields[1]) for fields in lines(first) if fields == ["step", str(KILLED_AT)])
                first.send_signal(signal.SIGKILL)
                first.wait()
            start_time = time.perf_counter()
            with rank(**kept) as second:
                output = list(lines(second))
            took = time.perf_counter() - start_time
        with rank() as alone:
            expected = list(lines(alone))[-1]
    source, step, *why = output[0][1:]
    ensure(source == "live", f"the killed rank's state is not found: {source} {' '.join(why)}")
    ensure(reached <= int(step) < STEPS, f"killed after step {reached}, but resumed from step {step}")
    ensure(output[-1] == expected, "the final weights differ from those of an undisturbed rank")
    details = f"killed at step {step} and resumed there with bitwise equal results; {took:.1f} s"
    if device == "cpu":
        raise Needs(f"torch sees no GPU; on the CPU: {details}")
    return details


@part
def health_check(name: str, size: int) -> str:
    """`slurm-ft check --collectives`: all GPUs compute correct results, and none is a straggler."""
    from slurm_ft.health.checks import COLLECTIVES, select_checks
    from slurm_ft.health.node import NodeRequirements
    from slurm_ft.health.runner import run_checks

    faults = run_checks(
        select_checks(NodeRequirements(gpus=None if name == "host" else 1), frozenset({COLLECTIVES})), 60.0
    )
    ensure(not faults, "; ".join(faults))
    if name == "host":
        raise Needs("there is no GPU to check")
    return "all GPUs compute correct sums at the same speed"

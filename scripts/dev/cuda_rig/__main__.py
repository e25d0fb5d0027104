"""Sets up the rig, and runs the selected parts on it. scripts/dev/cuda_check has the usage."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import rig_command
from guest_tools import ROOT

from cuda_rig import builds, findings, machine, packages

PARTS = {
    "rig": "tests/gpus/cuda/test_rig.py",
    "forks": "tests/gpus/cuda/test_forks.py",
    "survivors": "tests/gpus/cuda/test_survivors.py",
    "scenarios": "tests/gpus/cuda/test_scenarios.py",
    "snapshots": "tests/gpus/cuda/test_lagging_gpu.py",
    "zygote": "tests/gpus/cuda/test_zygote.py",
    "hangs": "tests/gpus/cuda/test_hang_verdict.py",
    "titan": "tests/gpus/cuda/test_titan.py",
    "programs": "tests/gpus/cuda/test_programs.py",
    "check": "tests/gpus/cuda/test_training_check.py",
    "gpu_check": "tests/gpus/cuda/test_gpu_check.py",
}
WORKERS = 2
PYTEST = (sys.executable, "-m", "pytest", "--strict-skips", f"--jobs={WORKERS}", "-v", "-m", "not long")


def run_tests(arguments: Sequence[str], stack: str) -> int:
    """pytest itself stays off the rig, because it computes the references on the CPU."""
    command = [*PYTEST, f"--cuda-stack={stack}", *rig_command.select_tests(arguments, PARTS)]
    builds.build(packages.STACKS[stack])  # here, its output is visible and no test's timeout runs
    return rig_command.run(command, os.environ, ROOT)


def run_command(command: Sequence[str], stack: str) -> int:
    with tempfile.TemporaryDirectory(prefix="cuda-check-") as scratch:
        log = Path(scratch, "findings.log")
        variables = machine.assemble(Path(scratch), packages.STACKS[stack]) | {findings.VARIABLE: str(log)}
        code = rig_command.run(command, machine.without_real_gpus(os.environ) | variables, Path.cwd())
        logged = findings.read(log)
    for finding in logged:
        print(f"error: the rig has logged a {finding}", file=sys.stderr)
    return code or int(bool(logged))


def main(arguments: list[str]) -> int:
    stack = "default"
    if arguments[:1] == ["--newest"]:
        stack = "newest"
        arguments = arguments[1:]
    if arguments[:1] == ["--run"]:
        return run_command(arguments[1:], stack)
    return run_tests(arguments, stack)


if __name__ == "__main__":
    rig_command.exit_with(main)

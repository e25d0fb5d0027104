"""Sets up the rig, and runs the selected parts on it. scripts/dev/rocm_check has the usage."""

from __future__ import annotations

import tempfile
from pathlib import Path

import rig_command
from build import BuildError
from guest_tools import ROOT

from rocm_rig import machine

PARTS = {
    "native": "tests/gpus/native",
    "checks": "tests/gpus/rocm/test_checks.py",
    "network": "tests/gpus/rocm/test_network.py",
    "mesh": "tests/gpus/rocm/test_mesh.py",
    "faults": "tests/gpus/rocm/test_faults.py",
}
WORKERS = 3
PYTEST = ("python", "-m", "pytest", "--strict-skips", f"--jobs={WORKERS}", "-v", "-m", "real_rocm")


def main(arguments: list[str]) -> int:
    if arguments[:1] == ["--run"]:
        command = arguments[1:]
        folder = Path.cwd()
    else:
        command = [*PYTEST, *rig_command.select_tests(arguments, PARTS)]
        folder = ROOT
    with tempfile.TemporaryDirectory(prefix="rocm-check-") as scratch:
        return rig_command.run(command, machine.assemble(Path(scratch)), folder)


if __name__ == "__main__":
    rig_command.exit_with(main, BuildError)

"""A failed write to stdout or stderr must not crash the process."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from slurm_ft.stdio import ignore_stdio_errors
if "ignore" in sys.argv: ignore_stdio_errors()
for _ in range(3): print("x" * 10_000, file=sys.stderr, flush=True)
print("continues", flush=True)
sys.exit(7)
"""


@pytest.mark.parametrize(("mode", "survives"), [("ignore", True), ("default", False)])
def test_full_disk_does_not_change_the_exit_code(mode: str, survives: bool) -> None:
    with open("/dev/full", "w") as full:
        argv = [sys.executable, "-c", PROGRAM, mode]
        code = subprocess.run(argv, stdout=full, stderr=full, timeout=60).returncode
    assert (code == 7) is survives

"""Words that cannot be written cost nothing but themselves."""

from __future__ import annotations

import subprocess
import sys

import pytest

SPEAKS = """
import sys
from slurm_ft.stdio import ignore_stdio_errors
if "forgive" in sys.argv: ignore_stdio_errors()
for _ in range(3): print("x" * 10_000, file=sys.stderr, flush=True)
print("goes on", flush=True)
sys.exit(7)
"""


@pytest.mark.parametrize(("how", "well"), [("forgive", True), ("as it is", False)])
def test_a_process_whose_output_is_on_a_full_disk_ends_as_it_would(how: str, well: bool) -> None:
    with open("/dev/full", "w") as full:
        argv = [sys.executable, "-c", SPEAKS, how]
        ended = subprocess.run(argv, stdout=full, stderr=full, timeout=60).returncode
    assert (ended == 7) is well

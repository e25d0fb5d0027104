"""A failed write to stdout or stderr must not crash the process."""

from __future__ import annotations

import socket
import subprocess
import sys

import pytest

PROGRAM = """
import sys
from slurm_ft.util.stdio import ignore_stdio_errors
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


TWO_LINES = """
import sys
from slurm_ft.util.stdio import ignore_stdio_errors
ignore_stdio_errors()
print("node1:", "ready")
print("a", "warning", file=sys.stderr)
"""


@pytest.mark.parametrize("unbuffered", ["1", ""], ids=["unbuffered", "buffered"])
def test_each_line_is_one_write(monkeypatch, unbuffered):
    monkeypatch.setenv("PYTHONUNBUFFERED", unbuffered)
    reader, writer = socket.socketpair(type=socket.SOCK_SEQPACKET)  # keeps the boundaries between writes
    with reader:
        with writer:
            subprocess.run([sys.executable, "-c", TWO_LINES], stdout=writer, stderr=writer, check=True)
        assert list(iter(lambda: reader.recv(1024), b"")) == [b"node1: ready\n", b"a warning\n"]

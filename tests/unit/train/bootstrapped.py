"""Runs a program through the bootstrap, with a socket in place of its agent."""

import json
import os
import socket
import subprocess
import sys
import textwrap
from pathlib import Path
from typing import Any

from slurm_ft.node.rank_command import rank_argv

OURS = ("SLURM_FT", "TORCHELASTIC", "PYTHON")
CLEAN = {name: value for name, value in os.environ.items() if not name.startswith(OURS)}


def write(path: Path, code: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(textwrap.dedent(code))


def observed(
    folder: Path, code: str, *arguments: str, rank: int = 1, **environment: str
) -> tuple[list[dict[str, Any]], str]:
    """The packets that a rank sends, and its output."""
    write(folder / "x.py", code)
    name = f"@slurm-ft-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind("\0" + name[1:])
        server.listen()
        server.settimeout(20)
        process = subprocess.Popen(
            rank_argv([sys.executable, *(arguments or ["x.py"])], sys.executable),
            env={
                **CLEAN,
                "SLURM_FT_SOCKET": name,
                "RANK": str(rank),
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": "1",
                **environment,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        connection, _ = server.accept()
        with connection, process:
            packets = []
            while packet := connection.recv(60_000):
                packets.append(json.loads(packet))
            out, _ = process.communicate(timeout=20)
    # For the packet "attached", see tests/processes/local/test_attachment.py.
    return [packet for packet in packets if packet["type"] != "attached"], out

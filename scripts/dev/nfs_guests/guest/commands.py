"""Runs commands and reads files in a guest. Only the guests' closed network can reach it.

A request is one line of JSON. The reply is the exit code and the output.
"""

from __future__ import annotations

import json
import os
import socketserver
import subprocess
import tempfile
from pathlib import Path

PORT = 700


class Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        request = json.loads(self.rfile.readline())
        code, output = read(request["read"]) if "read" in request else run(**request)
        self.wfile.write(json.dumps([code, output.decode(errors="replace")]).encode())


def read(path: str) -> tuple[int, bytes]:
    """Polling with `cat` would take the guest's only CPU from the job."""
    try:
        return 0, Path(path).read_bytes()
    except FileNotFoundError:
        return 0, b""


def run(command: str, user: int, environment: dict[str, str]) -> tuple[int, bytes]:
    with tempfile.TemporaryFile() as output:  # a daemon would keep a pipe open
        code = subprocess.call(
            ["/bin/bash", "-c", command],
            env=environment,
            user=user,
            group=user,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        output.seek(0)
        return code, output.read()


if __name__ == "__main__":
    socketserver.ThreadingTCPServer((os.environ["ADDRESS"], PORT), Handler).serve_forever()

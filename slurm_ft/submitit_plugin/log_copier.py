"""The process behind task.py's `Tee`: `python -m slurm_ft.submitit_plugin.log_copier SOCKET PIPE:FILE...`.

It copies each pipe to its file, and to stdout, which is the rank's log. It exits when the pipes have ended.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import select
import sys
from pathlib import Path

from slurm_ft.agent.rank_logs import READ_BYTES, RankLog


def main() -> None:
    task = int(sys.argv[1])
    streams = (argument.split(":", 1) for argument in sys.argv[2:])
    logs = {int(pipe): RankLog(Path(file)) for pipe, file in streams}
    for log in logs.values():
        log.start()
    _write(task, b"!")
    _copy(task, logs)
    for log in logs.values():
        log.release()
        log.closed.result()


def _copy(task: int, logs: dict[int, RankLog]) -> None:
    poller = select.poll()
    for source in (task, *logs):  # in this order, a request is never seen without the output that precedes it
        poller.register(source, select.POLLIN)
    open_pipes = set(logs)
    while open_pipes:
        must_flush = False
        for source, _ in poller.poll():
            data = _read(source)
            if not data:
                poller.unregister(source)
                open_pipes.discard(source)
            elif source == task:
                must_flush = True
            else:
                _write(1, data)
                _write(logs[source].fileno(), data)
        if must_flush:
            for log in logs.values():
                asyncio.run(log.flush())
            _write(task, b"!")


def _read(descriptor: int) -> bytes:
    try:
        return os.read(descriptor, READ_BYTES)
    except ConnectionError:  # the task was killed before it had read its answer
        return b""


def _write(descriptor: int, data: bytes) -> None:
    with contextlib.suppress(ConnectionError):  # the files still get their output if the task or its agent has died
        while data:
            data = data[os.write(descriptor, data) :]


if __name__ == "__main__":
    main()

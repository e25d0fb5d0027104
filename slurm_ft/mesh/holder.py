"""Ends a job when its client is gone: `python -m slurm_ft.mesh.holder ADDRESS PORT GREETING PULSE_FILE`.

A *holder* keeps a TCP connection to the client. One is the job's batch step, unless the client itself is. Another runs
on the last node, because a job with --no-kill outlives the node of its batch step.

A broken connection proves nothing, because the holder's own node may have been cut off while the client went on with a
spare. The client is gone when its port refuses a new connection, or when it has neither answered nor changed its
*pulse* file for UNREACHABLE_TIMEOUT.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from pathlib import Path
from typing import NamedTuple

from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.util.files import read_log

CONNECT_TIMEOUT = 20.0
UNREACHABLE_TIMEOUT = 300.0
RETRY_INTERVAL = 10.0
EXIT_GRACE = 5.0
"""Seconds for the batch step to end the job by itself, and so with its own exit code."""
KEEPALIVE = {socket.TCP_KEEPIDLE: 30, socket.TCP_KEEPINTVL: 10, socket.TCP_KEEPCNT: 3}


class Client(NamedTuple):
    """Where a client listens, and the random text by which it differs from a later user of that port."""

    address: str
    port: int
    greeting: str
    pulse: str

    def connect(self) -> socket.socket:
        """Raises ConnectionRefusedError if the client is gone, and another OSError if it is unreachable."""
        with contextlib.ExitStack() as stack:
            connection = stack.enter_context(socket.create_connection((self.address, self.port), CONNECT_TIMEOUT))
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for option, value in KEEPALIVE.items():
                connection.setsockopt(socket.IPPROTO_TCP, option, value)
            connection.settimeout(None)  # a suspended client answers when it continues
            if connection.recv(len(self.greeting), socket.MSG_WAITALL) != self.greeting.encode():
                raise ConnectionRefusedError("another program answers")
            stack.pop_all()
            return connection


def hold(client: Client, job_id: str) -> None:
    """Returns once the client is gone."""
    reached_at = time.monotonic()
    last_pulse = ""
    while True:
        try:
            with client.connect() as connection, contextlib.suppress(OSError):
                connection.recv(1)
            reached_at = time.monotonic()
        except ConnectionRefusedError:
            return
        except OSError:
            pulse = read_log(Path(client.pulse), 0)
            is_cut_off = pulse != last_pulse or isinstance(SlurmClient().job(job_id), Unreachable)
            last_pulse = pulse
            if is_cut_off:
                reached_at = time.monotonic()
            if time.monotonic() - reached_at > UNREACHABLE_TIMEOUT:
                return
            time.sleep(RETRY_INTERVAL)


def main() -> None:
    address, port, greeting, pulse = sys.argv[1:]
    client = Client(address, int(port), greeting, pulse)
    job_id = os.environ["SLURM_JOB_ID"]
    client.connect().close()  # if only this node cannot reach the client, that is no reason to end the job
    hold(client, job_id)
    time.sleep(EXIT_GRACE)
    while isinstance(SlurmClient().cancel(job_id), Unreachable):
        time.sleep(CONNECT_TIMEOUT)


if __name__ == "__main__":
    main()

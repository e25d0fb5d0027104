"""Ends a job when its client is gone.

    python -m slurm_ft.mesh.lifetime.holder ADDRESS PORT GREETING PULSE_FILE [NODE]

A *holder* keeps a TCP connection to the client. One is the job's batch step, unless the client itself is. Another runs
on the last node, because a job with --no-kill outlives the node of its batch step.

A broken connection proves nothing, because the holder's own node may have been cut off while the client went on with a
spare. The client is gone when its port refuses a new connection, or when it has neither answered nor changed its
*pulse* file for UNREACHABLE_TIMEOUT.

With NODE, the job belongs to a batch script on that node, which may have more to do after the client. So it is ended
only once Slurm has removed that node.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from pathlib import Path

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.mesh.client_port import CONNECT_TIMEOUT, Client
from slurm_ft.mesh.lifetime.own_job import OwnJob
from slurm_ft.mesh.lifetime.stop_requests import CLIENT_IS_GONE, await_ends, stop_meshes_of_job
from slurm_ft.slurm.client import SlurmClient, Unreachable
from slurm_ft.util.files import read_log

UNREACHABLE_TIMEOUT = 300.0
RETRY_INTERVAL = 10.0
EXIT_GRACE = 5.0
"""Seconds for the batch step to end the job by itself, and so with its own exit code."""


def hold(client: Client, job_id: str, timeout: float | None = None) -> None:
    """Returns once the client is gone. `job_id` is empty without Slurm."""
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
            is_cut_off = pulse != last_pulse or _is_slurm_unreachable(job_id)  # this node, and not the client
            last_pulse = pulse
            if is_cut_off:
                reached_at = time.monotonic()
            if time.monotonic() - reached_at > (timeout or UNREACHABLE_TIMEOUT):
                return
            time.sleep(RETRY_INTERVAL)


def _is_slurm_unreachable(job_id: str) -> bool:
    return bool(job_id) and isinstance(SlurmClient().job(job_id), Unreachable)


def main() -> None:
    address, port, greeting, pulse, *script_hosts = sys.argv[1:]
    client = Client(address, int(port), greeting, pulse)
    job = OwnJob(os.environ)
    client.connect().close()  # if only this node cannot reach the client, that is no reason to end the job
    hold(client, job.id)
    while not all(job.has_lost(host) for host in script_hosts):
        time.sleep(RETRY_INTERVAL)
    await_ends(stop_meshes_of_job(EXIT_TRY_AGAIN, CLIENT_IS_GONE))
    time.sleep(EXIT_GRACE)
    while isinstance(SlurmClient().cancel(job.id), Unreachable):
        time.sleep(CONNECT_TIMEOUT)


if __name__ == "__main__":
    main()

"""Runs Monarch's worker loop on a node, or shuts it down. The node's rank starts this program (rank.py).

python -m slurm_ft.monarch.worker KEYS IP --serve FD             writes the loop's address to FD
python -m slurm_ft.monarch.worker KEYS IP --shut-down ADDRESS
"""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import own_python

    own_python.import_without_working_directory("slurm_ft.monarch.worker")

import argparse
import os
import signal
import socket
from pathlib import Path

from slurm_ft import env
from slurm_ft.monarch.tls import ANY_CERTIFIED_PEER, url, use_certificate


def free_port(address: str) -> int:
    """Returns a free port. Each restart needs a new one, because Monarch cannot reuse a worker loop's address."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as probe:
        probe.bind((address, 0))
        return int(probe.getsockname()[1])


def serve(ip: str, descriptor: int) -> None:
    from monarch.actor import run_worker_loop_forever
    from monarch.job import new_service_proc_id, service_proc_addr

    if os.environ.get(env.SIGNALS_ALL):  # the rank gets a preemption's signal too, and decides
        signal.signal(signal.SIGTERM, lambda *_: None)
    address = service_proc_addr(url(ip, free_port(ip)), new_service_proc_id())
    with open(descriptor, "w") as pipe:
        pipe.write(address)
    run_worker_loop_forever(address=address, ca=ANY_CERTIFIED_PEER)


def shut_down(ip: str, address: str) -> None:
    """Stops the loop's actors in order. Only a client can ask for that: a signal kills them with their open files."""
    from monarch.actor import attach_to_workers, enable_transport

    enable_transport(url(ip, 0))
    attach_to_workers(ca=ANY_CERTIFIED_PEER, workers=[address]).shutdown().get()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("keys", type=Path)
    parser.add_argument("ip")
    parser.add_argument("--serve", type=int)
    parser.add_argument("--shut-down")
    options = parser.parse_args()
    use_certificate(options.keys, [options.ip], f"worker-{options.ip}-{os.getpid()}")
    if options.shut_down:
        shut_down(options.ip, options.shut_down)
    else:
        serve(options.ip, options.serve)


if __name__ == "__main__":
    main()

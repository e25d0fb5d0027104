"""Network namespaces without a cluster."""

import contextlib
import fcntl
import os

from slurm_ft.testing.devcluster_config import MARKER
from slurm_ft.testing.devcluster_network import Network


@contextlib.contextmanager
def bare_network(folder, hosts, fast_links):
    """Yields a network and its subnet. Its folder counts as in use, or any cluster that starts would remove it."""
    (folder / MARKER).touch()
    lock = os.open(folder, os.O_RDONLY)
    fcntl.flock(lock, fcntl.LOCK_EX)
    network = Network(folder, hosts, fast_links)
    try:
        subnet = network.choose_subnet()
        network.make(subnet)
        yield network, subnet
    finally:
        network.remove()
        os.close(lock)

"""The public import path of slurm-ft's subclasses of torchft's Manager and DistributedDataParallel."""

from slurm_ft.train.replicas.healing.transport import PeerTransport
from slurm_ft.train.replicas.manager import DistributedDataParallel, Manager
from slurm_ft.train.runtime.communication.address import own_address

__all__ = ["DistributedDataParallel", "Manager", "PeerTransport", "own_address"]

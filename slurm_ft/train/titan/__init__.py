"""The `titan` command: runs torchtitan with torchft as one rank of a replica.

    slurm-ft run --replicas 4 -- titan --steps 200
    python -m slurm_ft.train.titan --steps 20          one process, without fault tolerance

Importing this package does not import torch.
"""

from slurm_ft.train.titan.cli import PRELOAD, command, main, needs_check

__all__ = ["PRELOAD", "command", "main", "needs_check"]

"""The public import path of slurm-ft's subclasses of torchft's DiLoCo and LocalSGD."""

from slurm_ft.train.replicas.local_sgd import DiLoCo, LocalSGD

__all__ = ["DiLoCo", "LocalSGD"]

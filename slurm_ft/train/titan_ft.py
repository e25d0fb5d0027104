"""Compatibility alias for user configs that import the trainer from its former module."""

from slurm_ft.train.titan.trainer import Trainer

__all__ = ["Trainer"]

"""Compatibility alias for user configs that import these components from their former module."""

from slurm_ft.train.titan.ft_manager import FTManager
from slurm_ft.train.titan.metrics import Metrics
from slurm_ft.train.titan.text_loader import TextLoader

__all__ = ["FTManager", "Metrics", "TextLoader"]

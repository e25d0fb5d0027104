"""The public import path of the functions with which a training script reports its progress."""

from slurm_ft.train.runtime.progress import report, report_phase

__all__ = ["report", "report_phase"]

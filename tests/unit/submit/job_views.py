"""Slurm's view of a running job with a given time left."""

from __future__ import annotations

from slurm_ft.slurm.client import JobView
from slurm_ft.slurm.states import parse_state
from slurm_ft.slurm.units import NoTime


def view(left: int | NoTime) -> JobView:
    return JobView("12", parse_state("RUNNING"), "None", 1, "node1", 600, left, 0, False, None)

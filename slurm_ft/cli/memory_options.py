"""The options with which `plan` and `check` estimate a run's memory."""

from __future__ import annotations

import click

from slurm_ft.cli import common
from slurm_ft.core.memory import MODES
from slurm_ft.env import KEEPER_MODES
from slurm_ft.settings.option_types import Quantity
from slurm_ft.util.units import parse_count

memory_options = common.options(
    click.option("--parameters", type=Quantity("count", parse_count, positive=True),
                 help="Number of model parameters, such as 8B. Used to estimate GPU and host memory."),
    click.option("--mode", type=click.Choice(MODES),
                 help="How replicas synchronize.  [default: diloco, unless they do so at every step]"),
    click.option("--fragments", type=click.IntRange(1), metavar="N", help="Number of DiLoCo fragments.  [default: 1]"),
    click.option("--keeper", type=click.Choice(list(KEEPER_MODES)), help="The run's --keeper.  [default: off]"),
    click.option("--copies", type=click.IntRange(1, 2), metavar="N", help="The run's --copies.  [default: 1]"),
)  # fmt: skip

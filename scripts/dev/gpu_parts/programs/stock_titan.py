"""`python -m torchtitan.train`, which also runs on a CPU."""

from slurm_ft.train.patches import torchtitan_compat  # noqa: F401 (must precede torchtitan)

# ruff: isort: split
from torchtitan.train import main

main()

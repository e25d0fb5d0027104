"""The environment in which `slurm-ft check` finds no site, run, job or cluster."""

from __future__ import annotations

CLEAN = {"SLURM_FT_SITE": None, "SLURM_FT_RUN": None, "SLURM_JOB_ID": None, "SLURM_GPUS_ON_NODE": None}
CLEAN["SLURM_CONF"] = "/dev/null"  # so that scontrol looks for no cluster

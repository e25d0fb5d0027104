"""Makes a GPU mask of the user's, such as HIP_VISIBLE_DEVICES=0,1, count as it does under torchrun.

The masks that Slurm sets for a batch script name all of the job's GPUs on its node. So a shorter one is the user's.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.cli.common import warn
from slurm_ft.cli.spec_options import parse_env_options
from slurm_ft.node.gpu_visibility import MASKS, effective_masks, parse_mask
from slurm_ft.node.gpus import all_gpus


def apply_gpu_masks(options: dict[str, Any], nodes: int, environ: Mapping[str, str], has_srun: bool) -> int | None:
    """Returns the number of GPUs that each node's ranks see, or None if the job has none.

    Slurm replaces its masks in each job step, so this adds the user's to --env. Like srun, it drops them if the command
    begins with srun, and the outermost one also in a job of several nodes, where it may name the GPUs of other jobs.
    """
    allocated = environ.get("SLURM_GPUS_ON_NODE", "")
    if not allocated.isdecimal():
        return None
    gpus = int(allocated)
    explicit = parse_env_options(options["environment"])
    masks = {**environ, **explicit}
    if has_srun or gpus_left(gpus, masks) == gpus:
        return gpus
    platform = next((gpu.platform for gpu in all_gpus()), "rocm")  # ROCm reads all masks
    narrowing = {name for name in MASKS[platform] if name in masks and len(parse_mask(masks[name])) < gpus}
    outermost = MASKS[platform][0]
    if nodes > 1 and outermost in narrowing - explicit.keys():
        setting = f"{outermost}={masks.pop(outermost)}"
        warn(f"ignoring {setting}, because Slurm sets it for each node; to use it on all nodes, add --env {setting}")
    counted = {name: masks[name] for name in effective_masks(masks, platform) if name in narrowing}
    left = gpus_left(gpus, counted)
    for name in sorted(counted.keys() - explicit.keys()):
        options["environment"] = [f"{name}={counted[name]}", *options["environment"]]
        warn(f"{name}={counted[name]} leaves {left} of the job's {gpus} GPUs per node")
    return left


def gpus_left(gpus: int, environ: Mapping[str, str]) -> int:
    """Returns how many of a node's GPUs remain if all masks in `environ` apply."""
    return min([gpus, *(len(parse_mask(environ[name])) for name in MASKS["rocm"] if name in environ)])

"""Runs the README's sbatch script in small on a devcluster, whose nodes share the GPU.

The faults and the comparison with plain PyTorch are those of the test on the CUDA rig.
"""

from __future__ import annotations

import importlib
import shutil
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from gpu_parts.common import PARTS, Needs, Part, Row, Setup, passed, require
from gpu_parts.runs import Run

CONFIG = "gpu_parts.programs.titan_configs:judged"
TASK_PROLOG = '#!/bin/sh\necho "export NCCL_HOSTID=$SLURMD_NODENAME"\n'
"""NCCL refuses two ranks on one GPU, unless it takes them for different nodes."""
TOLERANCES = {"per-step": 1e-4, "diloco": 1e-3}
"""A GPU's fused AdamW rounds the weight decay differently from the reference, by about 1e-7 in each step, and AdamW
magnifies the rounding of a gradient near zero. A wrong update is off by about 2e-3. DiLoCo's outer momentum multiplies
all three by up to ten."""


def slurm_root() -> Path:
    """Returns the prefix of the Slurm on PATH."""
    daemon = shutil.which("slurmctld") or shutil.which("/usr/sbin/slurmctld")
    if daemon is None:
        raise Needs("slurmctld is not installed", "Slurm")
    return Path(daemon).resolve().parents[1]


def train(mode: str, setup: Setup) -> Iterator[Row]:
    require("torch", "torchft", "torchtitan", "pytest")
    import pytest

    from slurm_ft.testing.devcluster import DevCluster
    from tests.gpus.cuda import readme_job
    from tests.gpus.cuda.batch_job import BatchJob
    from tests.processes.train import narrow_llama

    sys.path.append(narrow_llama.FOLDER)
    importlib.import_module("titan_records").TOLERANCE = TOLERANCES[mode]
    prolog = setup.scratch / "prolog"
    prolog.write_text(TASK_PROLOG)
    prolog.chmod(0o755)
    # The requeued job needs a node in place of the lost one.
    cluster = DevCluster(
        hosts=6,
        gpus=1,
        folder=setup.scratch / "cluster",
        slurm_root=slurm_root(),
        extra_conf=f"TaskProlog={prolog}",
    )
    with Run(setup.folder) as run, cluster:
        job = BatchJob(run, cluster, readme_job.script(mode, CONFIG, gpus_per_node=1))
        try:
            readme_job.train_through_faults(job)
        except pytest.fail.Exception as error:
            raise AssertionError(str(error)) from error
        judge = readme_job.judge_per_step(job) if mode == "per-step" else readme_job.judge_diloco(job)
    faults = "a kill, an abort, a lost node, a requeue and a stop"
    yield passed(f"through {faults}, and exported: within {judge.largest_difference:.0e} of plain PyTorch")


PARTS.update({f"job: {mode}": Part(partial(train, mode), shares_gpu=True) for mode in TOLERANCES})

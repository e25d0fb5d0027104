"""Tests the detection and removal of launchers such as torchrun."""

from __future__ import annotations

import shlex

import pytest

from slurm_ft.agent.launchers import check_launcher, strip_launcher
from slurm_ft.core.spec import ReplicaSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import SUPPORTED_LAUNCHERS, detect_launcher


@pytest.mark.parametrize(
    ("command", "program"),
    [
        ("torchrun --nproc_per_node=2 who.py --lr 1", "python who.py --lr 1"),
        ("/env/bin/torchrun --nnodes 2 --nproc-per-node gpu train.py", "python train.py"),
        ("torchrun --standalone -m --nproc-per-node=8 pkg.train -m x", "python -m pkg.train -m x"),
        ("python -u -m torch.distributed.run --nproc_per_node 2 train.py a.py", "python train.py a.py"),
        ("accelerate launch --num_processes 8 --config_file a.yaml train.py", "python train.py"),
        ("deepspeed --num_gpus 8 train.py --deepspeed ds.json", "python train.py --deepspeed ds.json"),
        ("srun -n 8 --gpus-per-task 1 python3 -u train.py", "python3 -u train.py"),
        ("mpirun -np 8 -x PATH /opt/bin/python train.py", "/opt/bin/python train.py"),
        ("composer -n 8 train.py", "python train.py"),
        ("srun -n 8 ./train", ""),
    ],
)
def test_launcher_is_detected_and_stripped(command: str, program: str) -> None:
    argv = tuple(shlex.split(command))
    assert detect_launcher(argv)
    assert " ".join(strip_launcher(argv)) == program
    if detect_launcher(argv) in SUPPORTED_LAUNCHERS:
        check_launcher(ReplicaSpec(argv, 1, 8))
        return
    with pytest.raises(UsageError, match="each rank would run its own") as error:
        check_launcher(ReplicaSpec(argv, 1, 8))
    assert f"`-- {program or 'python train.py'}`" in error.value.hint


@pytest.mark.parametrize("command", ["python torchrun.py", "./train", "titan", "accelerate config", "python -m train",
                                     "bash -c 'torchrun x.py'", "python", "python -m"])  # fmt: skip
def test_other_programs_are_accepted(command: str) -> None:
    check_launcher(ReplicaSpec(tuple(shlex.split(command)), 2, 8))


def test_one_launcher_per_node_is_accepted() -> None:
    for name in ("torchrun", "accelerate launch", "deepspeed"):
        check_launcher(ReplicaSpec((*name.split(), "train.py"), 4, 1))
    check_launcher(ReplicaSpec(("srun", "python", "train.py"), 1, 1))
    with pytest.raises(UsageError):
        check_launcher(ReplicaSpec(("srun", "python", "train.py"), 4, 1))

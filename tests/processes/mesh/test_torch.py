"""Initializes torch.distributed across a mesh, across slices, and again after a restart."""

from __future__ import annotations

import os
import signal
from typing import Any

import pytest

from slurm_ft.errors import UsageError
from slurm_ft.mesh import ActorError, MeshView, current_mesh, current_rank
from tests.processes.mesh.conftest import MakeMesh
from tests.support.waiting import wait_until

pytest.importorskip("torch", reason="needs torch (the extra `train`)")
TIMEOUT = 90.0


def sums(mesh: MeshView) -> dict[str, float]:
    """Returns the sum of the ranks along each dimension."""
    import torch
    import torch.distributed as dist

    device_mesh = mesh.torch_device_mesh(timeout=TIMEOUT)
    totals = {}
    for label in device_mesh.mesh_dim_names:
        value = torch.tensor(float(mesh.point.rank))
        dist.all_reduce(value, group=device_mesh.get_group(label))
        totals[label] = value.item()
    return totals


def group_of(gpu: int) -> float:
    import torch
    import torch.distributed as dist

    if current_rank()["gpu"] != gpu:
        return -1.0
    current_mesh().slice(gpu=gpu).torch_device_mesh(timeout=TIMEOUT)
    value = torch.tensor(1.0)
    dist.all_reduce(value)
    return value.item()


def lose_one(pid_of: Any) -> None:
    if current_rank()["host"] == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    current_mesh().torch_device_mesh(timeout=TIMEOUT)


@pytest.mark.compares
def test_device_mesh_matches_the_mesh_and_survives_a_restart(make_mesh: MakeMesh) -> None:
    mesh = make_mesh(2, 2, preload=("torch.distributed.device_mesh",)).slice(replica=0)
    first = mesh.call(sums, mesh).get(TIMEOUT).check()
    assert first.item(host=0, gpu=1) == {"host": 1 + 3, "gpu": 0 + 1}
    assert first.item(host=1, gpu=0) == {"host": 0 + 2, "gpu": 2 + 3}
    lost = mesh.call(lose_one, None).get(TIMEOUT)
    assert [point["host"] for point, _ in lost.failed() if point["host"] == 1] == [1, 1]
    assert lost.ok() == []  # the survivors' rendezvous failed too
    assert any(isinstance(error, ActorError) and "killed by SIGKILL" in str(error) for _, error in lost.failed())
    wait_until(lambda: mesh.generation == 2)
    again = mesh.split(gpu=("dp", "tp"), tp=1)
    values = again.call(sums, again).get(TIMEOUT).check()
    assert values.item(host=0, dp=1, tp=0) == {"host": 4, "dp": 1, "tp": 1}
    assert list(mesh.call(group_of, 1).get(TIMEOUT).values()) == [-1, 2, -1, 2]


def test_device_mesh_is_rejected_in_the_client(make_mesh: MakeMesh) -> None:
    with pytest.raises(UsageError, match="must be called in the mesh's workers"):
        make_mesh(1, 1).torch_device_mesh()

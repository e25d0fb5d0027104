"""What FSDP2 has held back gets reduced. This needs no torchft, so the gate also runs it on the latest torch."""

import copy

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from slurm_ft.train.patches.torch_internals import UnreducedFsdpGradients


@pytest.fixture
def mesh():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


def test_gradients_of_skipped_reductions_reach_the_shards(mesh):
    plain = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    model = copy.deepcopy(plain)
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    model.set_requires_gradient_sync(False)
    unreduced = UnreducedFsdpGradients(model)
    for _ in range(2):
        for batch in torch.randn(2, 3, 4):
            plain(batch).square().sum().backward()
            model(batch).square().sum().backward()
        assert unreduced.exist()
        unreduced.reduce()
        assert not unreduced.exist()
        for shard, parameter in zip(model.parameters(), plain.parameters(), strict=True):
            torch.testing.assert_close(shard.grad.full_tensor(), parameter.grad)

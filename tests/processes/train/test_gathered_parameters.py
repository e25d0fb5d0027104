"""FSDP2 leaves the root module's parameters gathered after an evaluation. The training state is still its shards."""

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard

from slurm_ft import env
from slurm_ft.train.kept import keep
from slurm_ft.train.single_replica.state import parallelism
from tests.processes.train.fake_keeper import keeper, train  # noqa: F401


@pytest.fixture
def evaluated():
    """Returns a function that creates a sharded model and its optimizer, and evaluates the model."""

    def create():
        model = fully_shard(torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh()))
        optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
        evaluate(model)
        return model, optimizer

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield create
    dist.destroy_process_group()


@torch.no_grad()
def evaluate(model):
    return model(torch.ones(4)).tolist()


def test_state_consists_of_the_shards(evaluated):
    model, optimizer = evaluated()
    shards = optimizer.param_groups[0]["params"]
    sources = parallelism.find_sources([model], [optimizer], {})
    assert parallelism.is_sharded(sources)
    assert list(map(id, sources.tensors().values())) == list(map(id, shards))
    assert model[0].weight is not shards[0]


def test_restored_model_does_not_use_what_it_had_gathered(evaluated, keeper):  # noqa: F811
    options = {"mode": "snapshot", "every": 1, "name": "gathered", "environ": {env.KEEPER: "there"}}
    model, optimizer = evaluated()
    kept = keep(model, optimizer, **options)
    kept.restore()
    train(model, optimizer, kept, 2)
    expected = evaluate(model)
    kept.close(drop=False)

    model, optimizer = evaluated()
    kept = keep(model, optimizer, **options)
    assert kept.restore().step == 2
    kept.close()
    assert evaluate(model) == expected

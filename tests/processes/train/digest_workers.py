"""The bodies of test_batch_digests.py. Each loop yields the outputs of one replica's training steps."""

import itertools
import os
from types import SimpleNamespace
from unittest import mock

import torch
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from slurm_ft.train.replicas import batch_digests


def loader(rank=0, ranks=1, shard=0):
    generator = torch.Generator().manual_seed(shard)
    data = TensorDataset(torch.randn(400, 4, generator=generator), torch.randint(10, (400,), generator=generator))
    return DataLoader(data, 8, sampler=DistributedSampler(data, ranks, rank))


def kept_sampler(model, replica):
    return (model(input=x) for x, _ in loader())


def seed_plus_rank(model, replica):
    generator = torch.Generator().manual_seed(1337)
    while True:
        yield model(torch.randn(8, 4, generator=generator))


def late_start(model, replica):
    return (model(x) for x, _ in itertools.islice(loader(), 3 * replica, None))


def augmented(model, replica):
    return (model(x + torch.randn_like(x)) for x, _ in loader())


def with_evaluation(model, replica, ranks=1):
    for (x, _), (held_out, _) in zip(loader(replica % ranks, ranks), loader(shard=9), strict=False):
        with torch.no_grad():
            model(held_out)
        yield model(x)


def shared_evaluation(model, replica):
    return with_evaluation(model, replica, ranks=2)


def divided(model, replica):
    return (model(x) for x, _ in loader(replica, 2))


def own_shard(model, replica):
    return (model(x) for x, _ in loader(shard=replica))


def sliced(model, replica):
    transform = torch.nn.Tanh()
    return (model(transform(x)[replica::2]) for x, _ in loader())


def constant_input(model, replica):
    return (model(torch.ones(8, 4)) - x for x, _ in loader(replica, 2))


def sparse(model, replica):
    return (model(x.to_sparse()) for x, _ in loader(replica, 2))


def same_coordinates(model, replica):
    coordinates = loader().dataset.tensors[0]
    targets = loader(shard=replica).dataset.tensors[0]
    return (model(x) - y for x, y in DataLoader(TensorDataset(coordinates, targets), 8))


def shared_prefix(model, replica):
    prefixes = torch.Generator().manual_seed(0)
    for x, _ in loader(replica, 2):
        yield model(torch.cat([torch.randn(1100, 4, generator=prefixes), x.repeat(100, 1)]))


def opaque_data(model, replica):
    class Denoiser(torch.nn.ModuleList):
        def forward(self, graph, noise):
            return self[0](graph.x + noise)

    noise = seed_plus_rank(lambda x: x, replica)
    return (Denoiser([model])(SimpleNamespace(x=x), next(noise)) for x in torch.randn(12, 8, 4))


def digests(loop, replica, first_commit=1):
    os.environ["NUM_REPLICA_GROUPS"] = "2"
    torch.manual_seed(replica)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout())
    optimizer = torch.optim.SGD(model.parameters())
    original = torch.nn.Module.__call__
    observer = batch_digests.BatchDigests()
    with mock.patch.object(batch_digests, "progress") as progress:
        for output in itertools.islice(loop(model, replica), 12):
            output.sum().backward()
            observer.on_commit(2, first_commit)
            optimizer.step()
    assert torch.nn.Module.__call__ is original
    return {(call.kwargs["digest"], call.kwargs["is_conclusive"]) for call in progress.send.call_args_list}


def compare(name, expected, first_commit=1, is_allowed=False):
    os.environ["SLURM_FT_SAME_BATCHES"] = str(int(is_allowed))
    loop = globals()[name]
    matches = [is_conclusive for _, is_conclusive in digests(loop, 0) & digests(loop, 1, first_commit)]
    assert expected == ("refusal" if any(matches) else "warning" if matches else "nothing")


def compiled():
    del os.environ["SLURM_FT_SAME_BATCHES"]
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    def module(model, replica):
        return kept_sampler(torch.compile(model, backend=backend, fullgraph=True), replica)

    def function(model, replica):
        return kept_sampler(torch.compile(lambda input: model(input) + 1, backend=backend, fullgraph=True), replica)

    assert digests(module, 0) == digests(kept_sampler, 1)
    digests(function, 0)
    assert len(graphs) == 2

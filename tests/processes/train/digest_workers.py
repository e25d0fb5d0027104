"""The bodies of test_batch_digests.py. Each loop yields the outputs of one replica's training steps."""

import itertools
import os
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


def digests(loop, replica):
    os.environ["NUM_REPLICA_GROUPS"] = "2"
    torch.manual_seed(replica)
    model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout())
    optimizer = torch.optim.SGD(model.parameters())
    original = torch.nn.Module.__call__
    observer = batch_digests.BatchDigests()
    with mock.patch.object(batch_digests, "progress") as progress:
        for output in itertools.islice(loop(model, replica), 12):
            output.sum().backward()
            observer.on_commit(2)
            optimizer.step()
    assert torch.nn.Module.__call__ is original
    return {call.kwargs["digest"] for call in progress.send.call_args_list}


def compare(name, are_same):
    loop = globals()[name]
    assert bool(digests(loop, 0) & digests(loop, 1)) == are_same


def compiled():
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

"""Batches that follow from the training's step."""

from __future__ import annotations

from itertools import islice
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")

from slurm_ft.errors import UsageError  # noqa: E402
from slurm_ft.train.data import shuffle  # noqa: E402
from slurm_ft.train.data.micro_batches import Order  # noqa: E402
from slurm_ft.train.data.sampler import StepSampler  # noqa: E402

DATA = range(100)
RANKS = [
    {"REPLICA_GROUP_ID": str(replica), "NUM_REPLICA_GROUPS": "2", "RANK": str(rank), "WORLD_SIZE": "3"}
    for replica in range(2)
    for rank in range(3)
]


def sampler(step: int = 0, rank: int = 0) -> tuple[StepSampler, SimpleNamespace]:
    training = SimpleNamespace(step=step)
    training.current_step = lambda: training.step
    return StepSampler(DATA, 4, training, environ=RANKS[rank]), training


def test_in_an_epoch_no_two_ranks_have_the_same_example() -> None:
    per_epoch = len(DATA) // (4 * len(RANKS))
    epochs = [
        [tuple(sampler(rank=rank)[0].batch(step)) for rank in range(len(RANKS)) for step in steps]
        for steps in (range(per_epoch), range(per_epoch, 2 * per_epoch))
    ]
    for epoch in epochs:
        assert len({example for batch in epoch for example in batch}) == per_epoch * 4 * len(RANKS)
    assert epochs[0] != epochs[1]


@pytest.mark.parametrize("workers", [0, 1])
def test_healed_rank_catches_up(workers: int) -> None:
    whole = [sampler()[0].batch(step) for step in range(60)]
    batches, training = sampler(step=2)
    loader = iter(torch.utils.data.DataLoader(DATA, batch_sampler=batches, num_workers=workers))
    assert next(loader).tolist() == whole[2]
    training.step = 50  # healed
    actual = [batch.tolist() for batch in islice(loader, 4)]
    assert actual == whole[50:54]


def test_too_small_dataset_is_rejected() -> None:
    with pytest.raises(UsageError, match="100 examples are too few for a step: 6 ranks with batches of 17 need 102"):
        StepSampler(DATA, 17, sampler()[1], environ=RANKS[0])


@pytest.mark.parametrize(
    "first_batch",
    [
        lambda examples: Order(examples, 5, shuffle=True).indices(0, 4),
        lambda examples: StepSampler(range(examples), 4, None, seed=5, environ={}).batch(0),
    ],
    ids=["GlobalBatchLoader", "StepSampler"],
)
def test_only_a_shuffle_that_cannot_fit_is_refused(monkeypatch, first_batch) -> None:
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "2")
    monkeypatch.setattr(shuffle, "UNCHECKED_BYTES", 0)
    monkeypatch.setattr(shuffle, "memory_ceiling", lambda: 16_000)
    assert first_batch(1000) == torch.randperm(1000, generator=torch.Generator().manual_seed(5))[:4].tolist()
    with pytest.raises(UsageError, match="shuffling 1,001 examples"):
        first_batch(1001)
    monkeypatch.setattr(shuffle, "memory_ceiling", lambda: 2**62)
    with pytest.raises(UsageError, match="more than this process may allocate"):
        first_batch(2**56)

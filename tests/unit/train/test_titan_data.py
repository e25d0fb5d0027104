"""The data position through discarded work, heals and changes of the replica count."""

import itertools
import random
from collections import Counter

import pytest

from slurm_ft.train.titan.data import REPLAY_BATCHES, MicroBatchLoader
from tests.unit.train.number_loaders import Numbers, commit, start, take


@pytest.mark.parametrize("seed", range(30))
def test_no_batch_is_trained_twice_and_a_constant_replica_count_skips_none(seed):
    dice = random.Random(seed)
    trained = []
    state = None
    counts = [3] * 4 if seed % 2 else [dice.randint(1, 6) for _ in range(4)]
    for replicas in counts:
        loaders = {}
        for _ in range(10):
            alive = dice.sample(range(replicas), dice.randint(1, replicas))
            loaders = {replica: loaders.get(replica) or start(replica, replicas, state) for replica in alive}
            for loader in loaders.values():
                take(loader, dice.choice([0, 2, REPLAY_BATCHES + 1]))
                loader.rewind()
                trained += take(loader, dice.randint(1, 4))
                loader.find_end(dice.randint(0, 2))
            state = commit(loaders)
    assert len(trained) == len(set(trained))
    assert start(0, 2, state, name="other").tokens.total() == 7 * len(trained)
    if seed % 2:
        assert all(index == 0 or (shard, index - 1) in trained for shard, index in trained)


@pytest.mark.parametrize("replicas", [1, 3, 5, 8])
def test_another_replica_count_reads_all_shards_evenly(replicas):
    before = {replica: start(replica, 4) for replica in range(4)}
    trained = [batch for loader in before.values() for batch in take(loader, 5)]
    state = commit(before)
    trained += [batch for replica in range(replicas) for batch in take(start(replica, replicas, state), 8)]
    assert Counter(trained) == Counter(itertools.product(range(4), range(5 + 2 * replicas)))


def test_a_restart_loads_the_state_and_does_not_read_up_to_it(monkeypatch):
    loader = start(0, 1)
    loaded = []
    take(loader, 7)
    monkeypatch.setattr(Numbers, "load_state_dict", lambda _, state: loaded.append(state))
    take(start(0, 1, commit({0: loader})), 1)
    assert loaded == [7]


def test_another_dataset_starts_at_its_beginning(caplog):
    loader = start(0, 1)
    take(loader, 7)
    assert take(start(0, 1, commit({0: loader}), name="other"), 1) == [(0, 0)]
    assert "the dataset changed from numbers to other" in caplog.text


def micro_batch_loader(replica, replicas, state, micro_batches=0, batches_each=1):
    loader = MicroBatchLoader(Numbers, "numbers", replica, replicas)
    loader.configure(micro_batches, batches_each)
    loader.batch_tokens = 7
    if state:
        loader.load_state_dict(state)
    return loader


def read_micro_batch(loader, number):
    loader.select(number)
    return take(loader, loader.batches_each)


@pytest.mark.parametrize("shape", [(0, 1), (6, 2), (2, 1), (7, 3)])
def test_micro_batches_do_not_depend_on_who_reads_them_or_on_the_replica_count(shape):
    dice = random.Random(0)
    trained = []
    state = None
    reference = micro_batch_loader(0, 3, None, *shape)
    for replicas in (3, 1, 5, 2):
        loaders = {}
        for _ in range(20):
            alive = dice.sample(range(replicas), dice.randint(1, replicas))
            loaders = {
                replica: loaders.get(replica) or micro_batch_loader(replica, replicas, state, *shape)
                for replica in alive
            }
            for _ in range(dice.randint(1, 2)):
                step = [
                    read_micro_batch(loaders[dice.choice(alive)], number) for number in range(reference.micro_batches)
                ]
                assert step == [read_micro_batch(reference, number) for number in range(reference.micro_batches)]
            trained += itertools.chain(*step)
            state = commit(loaders)
            commit({0: reference})
    assert start(0, 3, state).tokens.total() == 7 * len(trained)
    trained += [batch for replica in range(3) for batch in take(start(replica, 3, state), 1)]
    ends = Counter(shard for shard, _ in trained)
    assert sorted(trained) == [(shard, index) for shard in range(3) for index in range(ends[shard])]


def test_a_micro_batch_that_is_taken_over_starts_from_its_loaders_state(monkeypatch):
    loaders = {replica: micro_batch_loader(replica, 2, None) for replica in range(2)}
    loaded = []
    for _ in range(7):
        for replica, loader in loaders.items():
            read_micro_batch(loader, replica)
        commit(loaders)
    monkeypatch.setattr(Numbers, "load_state_dict", lambda _, state: loaded.append(state))
    read_micro_batch(loaders[0], 1)
    assert loaded == [7]

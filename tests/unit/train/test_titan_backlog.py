"""The batches that a training has seen after replicas were absent."""

import itertools
import pickle
import random
from collections import Counter

import pytest

from slurm_ft.train.titan.backlog import MAX_LAG_STEPS, Outlook
from slurm_ft.train.titan.data import ReplicaLoader
from tests.unit.train.number_loaders import Numbers, commit, start, take

ENDLESS = 10**9


class Training:
    """Drives the loaders as the trainer does. `sizes` has the batches of each shard."""

    def __init__(self, sizes, interval=1, per_step=1, steps=ENDLESS):
        self.sizes = sizes
        self.replicas = len(sizes)
        self.interval = interval
        self.per_step = per_step
        self.steps_left = steps
        self.loaders = {}
        self.state = None
        self.trained = []
        self.opened = 0
        self.read = 0

    def build(self, shard, shards):
        training = self
        self.opened += 1

        class Finite(Numbers):
            def __iter__(self):
                for batch in itertools.islice(super().__iter__(), training.sizes[shard] - self.index):
                    training.read += 1
                    yield batch
                self.index = 0  # as a StatefulDataLoader does

        return Finite(shard, shards)

    def start(self, replica):
        loader = ReplicaLoader(self.build, "numbers", replica, self.replicas)
        if self.state:
            loader.load_state_dict(self.state)
        return loader

    def sync(self, members):
        """Trains and commits an interval. Returns whether the training goes on."""
        loaders = self.loaders = {replica: self.loaders.get(replica) or self.start(replica) for replica in members}
        for loader, _ in itertools.product(loaders.values(), range(self.interval)):
            if not loader.find_end(self.per_step):
                self.trained += take(loader, self.per_step)
        self.steps_left -= self.interval
        commit(loaders)
        outlooks = {
            replica: Outlook(self.steps_left - self.interval, self.per_step, loader.find_end(self.per_step))
            for replica, loader in loaders.items()
        }
        [ended] = {loader.plan(outlooks) for loader in loaders.values()}
        [self.totals] = {loader.totals() for loader in loaders.values()}
        self.state = loaders[min(members)].state_dict()
        return self.steps_left > 0 and not ended

    def finish(self, members):
        assert not all(self.sync(members) for _ in range(5000))


@pytest.mark.parametrize("seed", range(60))
def test_a_pass_trains_each_batch_once_through_absences_returns_and_resumes(seed):
    dice = random.Random(seed)
    size = dice.choice([20, 400])
    sizes = [size + dice.choice([0, 0, 1, 30]) for _ in range(dice.randint(2, 5))]
    training = Training(sizes, interval=dice.choice([1, 7]), per_step=dice.choice([1, 1, 3]))
    members = range(training.replicas)
    while training.sync(members):
        assert training.steps_left > ENDLESS - 10_000
        during_takeover = bool(training.loaders[min(members)].backlog)
        if dice.random() < (0.2 if during_takeover else 2 * training.interval / size):
            if dice.random() < 0.3:
                training.loaders = {}
                training.replicas = dice.randint(1, 6) if seed % 2 else training.replicas
            members = dice.sample(range(training.replicas), dice.randint(1, training.replicas))
    assert len(training.trained) == len(set(training.trained)) == training.totals[0]
    left = set(itertools.product(range(len(sizes)), range(min(sizes)))) - set(training.trained)
    assert len(left) <= (training.per_step - 1) * (training.replicas + 1)  # only incomplete steps


@pytest.mark.parametrize(("interval", "expected"), [(1, [20, 20, 20]), (4, [20, 22, 24])])
def test_a_healthy_pass_ends_with_its_shortest_shard(interval, expected):
    training = Training([21, 23, 40], interval, per_step=2)
    training.finish(range(3))
    assert sorted(training.trained) == [(shard, index) for shard in range(3) for index in range(expected[shard])]
    assert training.totals == (sum(expected), 0, 0) and training.opened == 3


@pytest.mark.parametrize(("replicas", "survivors", "interval"), [(2, 1, 1), (2, 1, 5), (16, 15, 20), (8, 2, 5)])
def test_repeating_shards_advance_together(replicas, survivors, interval):
    training = Training([ENDLESS] * replicas, interval, steps=600)
    while training.sync(range(survivors)):
        counts = Counter(shard for shard, _ in training.trained)
        assert counts[0] - counts[replicas - 1] <= MAX_LAG_STEPS + 2 * interval
    counts = Counter(shard for shard, _ in training.trained)
    assert sorted(training.trained) == [(shard, index) for shard in range(replicas) for index in range(counts[shard])]
    assert max(counts.values()) - min(counts.values()) <= 2 * interval
    assert training.totals[1] == replicas * max(counts.values()) - len(training.trained)


def test_shards_are_opened_once_and_a_returning_replica_reads_from_a_recent_bookmark():
    training = Training([ENDLESS] * 3, interval=10)
    for _ in range(5):
        training.sync([0, 1])
    assert training.opened == 2
    for _ in range(200):
        training.sync([0, 1])
    assert training.opened == 4
    training.read = 0
    assert take(training.start(2), 1)[0][1] > 1000
    assert training.read < 2 * MAX_LAG_STEPS


def test_a_stored_position_without_a_backlog_catches_up():
    positions = [pickle.dumps((count, {shard: (count, pickle.dumps(count))})) for shard, count in enumerate([5, 3])]
    state = {"name": "numbers", "offsets": [0, 0], "positions": positions}
    assert take(start(1, 2, state), 1) == [(1, 3)]
    assert take(start(0, 1, state), 4) == [(1, 3), (1, 4), (0, 5), (1, 5)]

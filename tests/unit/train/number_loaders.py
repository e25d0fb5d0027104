"""Drives the data loaders of `titan`'s replicas over a dataset of consecutive numbers."""

import itertools

from slurm_ft.train.titan.data import ReplicaLoader


class Numbers:
    def __init__(self, shard, shards):
        self.shard = shard
        self.index = 0

    def __iter__(self):
        while True:
            self.index += 1
            yield {}, (self.shard, self.index - 1)

    def state_dict(self):
        return self.index

    def load_state_dict(self, state):
        self.index = state


def start(replica, replicas, state=None, name="numbers"):
    loader = ReplicaLoader(Numbers, name, replica, replicas)
    loader.batch_tokens = 7
    if state:
        loader.load_state_dict(state)
    return loader


def take(loader, count):
    return [labels for _, labels in itertools.islice(loader, count)]


def commit(loaders):
    positions = {replica: loader.end_step() for replica, loader in loaders.items()}
    for loader in loaders.values():
        loader.commit(positions)
    return loader.state_dict()

"""A sharded training in one process: its ranks are threads, its keepers are real, and its clock is simulated."""

import json
import os
import pickle
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch

from slurm_ft import env
from slurm_ft.keeper import server, store
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.train import notices
from slurm_ft.train.events import Publisher
from slurm_ft.train.recovery import pending_checkpoint
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.monitors import protection
from slurm_ft.train.single_replica import room
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.memory import contents, snapshot_slots, snapshot_store
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotStore
from slurm_ft.train.state.training_state import TrainingState

SECONDS = 60.0


class Threads(collectives.ReplicaGroup):
    """Ranks that disagree on a collective fail, and do not hang."""

    def __init__(self, size):
        self.size = size
        self._local = threading.local()
        self._barrier = threading.Barrier(size, timeout=SECONDS)
        self._values = [None] * size

    @property
    def rank(self):
        return self._local.rank

    def gather(self, value):
        return [pickle.loads(data) for data in self._meet("gather", pickle.dumps(value))]

    def broadcast(self, compute):
        return self.gather(compute() if self.rank == 0 else None)[0]

    def _exchange(self, value, answer, own_answer):
        values = self.gather(value)
        return self.broadcast(lambda: answer(values))[own_answer]

    def _meet(self, operation, value):
        self._values[self.rank] = operation, value
        self._barrier.wait()
        operations, values = zip(*self._values, strict=True)
        self._barrier.wait()
        assert set(operations) == {operation}
        return values

    def run(self, work):
        """Returns the result of `work(rank)` in each rank."""

        def in_rank(rank):
            self._local.rank = rank
            try:
                result = work(rank)
                self._meet("return", None)
            except BaseException:
                self._barrier.abort()
                raise
            return result

        with ThreadPoolExecutor(self.size) as pool:
            futures = [pool.submit(in_rank, rank) for rank in range(self.size)]
        futures_by_cause = sorted(futures, key=lambda each: isinstance(each.exception(), threading.BrokenBarrierError))
        for future in futures_by_cause:
            future.result()
        return [future.result() for future in futures]

    def stand_in(self, monkeypatch):
        """Returns a process group of all these ranks."""

        def broadcast(tensor, source, group):
            tensor.copy_(self.gather(tensor.clone())[source])

        dist = SimpleNamespace(broadcast=broadcast, get_process_group_ranks=lambda group: list(range(self.size)))
        monkeypatch.setattr(contents, "dist", dist)
        monkeypatch.setattr(collectives, "replica", lambda: self)
        return type("ProcessGroup", (), {"size": lambda _: self.size, "rank": lambda _: self.rank})()


class Log:
    def __init__(self):
        self.text = ""

    def state_dict(self):
        return {"text": self.text}

    def load_state_dict(self, state):
        self.text = state["text"]


class Job:
    """Two ranks on the nodes h0 and h1. A step takes a second, and a snapshot's copy `copy_seconds`.

    After step N, the weight of each rank is N, and its bias is N plus its rank.
    """

    def __init__(self, cluster, monkeypatch, sockets):
        self.cluster = cluster
        self.now = 0.0
        self.copy_seconds = 0.0
        self.free_memory = 1 << 30
        self.step = 0
        self.attempt = 0
        self.stores = []
        self.statements = {}
        self.threads = Threads(2)
        self.group = self.threads.stand_in(monkeypatch)
        self._monkeypatch = monkeypatch
        self._own_clock = threading.local()
        self._clients = []
        self._servers = {}
        self.use_nodes("h0", "h1")
        for name, host in cluster.hosts.items():
            keeper = self._servers[name] = server.KeeperServer(sockets / name, host.store, cluster.paths.state, SECONDS)
            keeper.close()
            keeper.replicator = host.copies
        copy = snapshot_slots.SnapshotSlots._copy_to_neighbor

        def timed_copy(own, slot, reserve=False):
            if own is self.stores[0]._slots and not reserve:
                self.spend(self.copy_seconds)
            copy(own, slot, reserve)

        monkeypatch.setattr(snapshot_slots.SnapshotSlots, "_copy_to_neighbor", timed_copy)
        monkeypatch.setattr(snapshot_slots, "COPY_POLL_INTERVAL", 0.01)
        for module in (snapshot_slots, snapshot_store):
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=self._time))
        for module in (server, store):
            monkeypatch.setattr(module, "available_memory", lambda: self.free_memory)
        monkeypatch.setenv(env.RUN, str(cluster.paths.root))
        monkeypatch.setattr(os, "fsync", lambda descriptor: None)
        monkeypatch.setattr(room, "check_soon", lambda training, size: None)
        monkeypatch.setattr(notices, "_warnings", {})
        monkeypatch.setattr(pending_checkpoint, "written", Publisher())
        monkeypatch.setattr(protection, "update", lambda rank, **fields: self.statements[rank].update(fields))

    def _time(self):
        return self.now + getattr(self._own_clock, "spent", 0.0)

    def spend(self, seconds):
        """Advances the clock of this thread alone, so that the order of the threads does not matter."""
        self._own_clock.spent = self._time() - self.now + seconds

    def use_nodes(self, *nodes):
        self.nodes = list(nodes)
        self.cluster.paths.state.write_text(json.dumps({"replicas": [{"hosts": self.nodes}]}))

    def start(self, policy):
        """Ends any earlier attempt. Returns the step of the snapshot that all ranks have restored, or 0."""
        self.close()
        self.attempt += 1
        self._monkeypatch.setenv(env.ATTEMPT, str(self.attempt))
        self.models = [torch.nn.Linear(128, 256) for _ in self.nodes]
        self.logs = [Log() for _ in self.nodes]
        self.stores = [self._open(rank, policy) for rank in range(2)]
        offered = Catalog(self.training).prune_and_list()
        first, second = (set(each.candidates(offered)) for each in self.stores)
        chosen = max(first & second, key=lambda candidate: candidate.step, default=None)
        self.step = chosen.step if chosen else 0
        self.sources = self.in_ranks(lambda each: each.restore(chosen) if chosen else each.invalidate())
        if chosen:
            for rank, model in enumerate(self.models):
                assert (model.weight == self.step).all() and (model.bias == self.step + rank).all()
        return self.step

    def _open(self, rank, policy):
        training = JournaledTraining(self.cluster.places[0])
        training.hosts = self.nodes
        training.token = str(self.attempt)
        training.is_writer = rank == 0
        if rank == 0:
            self.training = training
        environ = {**os.environ, env.HOST: self.nodes[rank], "RANK": str(rank), "WORLD_SIZE": "2"}
        own, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._servers[self.nodes[rank]]._accept(other)
        self._clients.append(KeeperClient(own))
        self.statements[rank] = {}
        sources = TrainingState([self.models[rank]], [], extra={"log": self.logs[rank]})
        snapshots = SnapshotStore(sources, policy, training, environ, "", "digest", rank)
        snapshots.connect(self._clients[-1], f"0-{rank}.snapshot", [])
        snapshots.claim()
        return snapshots

    def in_ranks(self, work):
        return self.threads.run(lambda rank: work(self.stores[rank]))

    def train(self, steps=1, settles=True, seconds=1.0, drift=0):
        """If it `settles`, each snapshot ends before the next step. `drift` makes the weights of the ranks differ."""

        def update(rank):
            snapshots = self.stores[rank]
            snapshots.prepare_update(self.step)
            snapshots.begin()
            self.models[rank].weight.data.fill_(self.step + drift * rank)
            self.models[rank].bias.data.fill_(self.step + rank)
            snapshots.commit(self.step, is_extra=False, is_consistent=True)

        for _ in range(steps):
            self.step += 1
            self.now += seconds
            self.threads.run(update)
            for snapshots in self.stores:
                snapshots._slots.finish() if settles else snapshots._slots.wait_written()

    def checkpoint(self):
        pending_checkpoint.written.emit(self.step)

    def complete(self, *nodes):
        """Returns the steps that these nodes, by default all, could restore from their memory."""
        holdings = self.cluster.remote.survey(nodes or self.nodes, only=nodes or self.nodes)
        manifests = (manifest for each in holdings.manifests.values() for manifest in each.values())
        return sorted(manifest.step for manifest in manifests if holdings.is_complete(manifest))

    def on_both_nodes(self):
        return sorted(set(self.complete(self.nodes[0])) & set(self.complete(self.nodes[1])))

    def memory(self):
        """Returns the bytes that each node's keeper holds."""
        return [self.cluster.hosts[name].store.snapshot_bytes().total() for name in self.nodes]

    def operations(self, node):
        return self.cluster.hosts[node].endpoint.listener.operations

    @property
    def statement(self):
        assert self.statements[0] == self.statements[1]
        return protection.Protection(**self.statements[0])

    def close(self, drop=False):
        for snapshots in self.stores:
            snapshots.close(drop)
        while self._clients:
            self._clients.pop().close()

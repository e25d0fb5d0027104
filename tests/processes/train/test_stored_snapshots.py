"""A rank gets its shard from wherever the catalog has found it."""

import os

import pytest

pytest.importorskip("torch")

import torch

from slurm_ft import env
from slurm_ft.train.recovery.candidate import NEIGHBOR
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.single_replica.memory.snapshots import SnapshotBuffer
from slurm_ft.train.single_replica.memory.stored import StoredSnapshots
from slurm_ft.train.state.codec import encode
from slurm_ft.train.state.tensor_layout import plan
from tests.unit.keeper.storing_cluster import cluster  # noqa: F401


def test_moved_rank_reads_its_shard_from_the_keeper_of_its_old_node(cluster, monkeypatch):  # noqa: F811
    monkeypatch.setenv(env.RUN, str(cluster.paths.root))
    monkeypatch.setenv(env.HOST, "h1")
    catalog = Catalog(JournaledTraining(cluster.places[0]))
    stored = StoredSnapshots(catalog.training, os.environ, "", "digest")
    tensors = {"model.weight": torch.arange(6.0)}
    old_node = cluster.hosts["h0"].store
    buffer = SnapshotBuffer.create(old_node, plan(tensors), 4096)
    buffer.fill(tensors)
    buffer.commit(encode(stored.label(stored.new_manifest(7, 24))))
    old_node.put("0-0.snapshot.0", {}, [os.dup(buffer.memory.descriptor)], os.getpid())
    buffer.memory.close()

    (candidate,) = stored.candidates(catalog.prune_and_list(), own=[], slots=[])
    snapshot, source = stored.read(candidate)
    assert snapshot.tensors()["model.weight"].tolist() == [0, 1, 2, 3, 4, 5] and source == NEIGHBOR
    assert not cluster.places[0].exists()

"""A rank gets its shard from wherever the catalog has found it."""

import os

import pytest

pytest.importorskip("torch")

import torch

from slurm_ft import env
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.recovery.memory.snapshots import Snapshots
from slurm_ft.train.recovery.memory.stored import StoredSnapshots
from slurm_ft.train.state.tensor_layout import plan
from tests.unit.keeper.test_write_behind import cluster  # noqa: F401

pytestmark = pytest.mark.tier("quick")


def test_moved_rank_reads_its_shard_from_the_keeper_of_its_old_node(cluster, monkeypatch):  # noqa: F811
    monkeypatch.setenv(env.RUN, str(cluster.paths.root))
    monkeypatch.setenv(env.HOST, "h1")
    catalog = Catalog(Training(cluster.places[0]))
    stored = StoredSnapshots(catalog, None, "digest")
    tensors = {"model.weight": torch.arange(6.0)}
    old_node = cluster.hosts["h0"].store
    snapshots = Snapshots.create(old_node, plan(tensors), 4096)
    snapshots.take(tensors, {"step": 7, **stored.label(stored.manifest(7, tensors))}, wait=True)
    old_node.put("0-0.snapshot", {}, [os.dup(snapshots.memory.descriptor)], os.getpid())
    snapshots.memory.close()

    (candidate,) = stored.candidates(catalog.candidates())
    assert stored.read(candidate).tensors()["model.weight"].tolist() == [0, 1, 2, 3, 4, 5]
    assert not cluster.places[0].exists()

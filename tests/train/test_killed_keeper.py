"""A keeper that srun has started is replaced when it is killed, and a sharded training gives it its snapshots."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.train.recovery.memory.schedule import AgreedSchedule
from slurm_ft.train.recovery.memory.snapshot_store import SnapshotStore
from slurm_ft.train.state.training_state import TrainingState

pytestmark = pytest.mark.tier("quick")


def test_snapshots_go_to_the_new_keeper(tmp_path):
    argv = [sys.executable, "-m", "slurm_ft.keeper.server", f"--run-dir={tmp_path}"]
    task = subprocess.Popen(argv, env={**os.environ, "SLURMD_NODENAME": "node1"})
    path = socket_path(tmp_path, "node1")
    sources = TrainingState([torch.nn.Linear(2, 2)], [])
    try:
        with KeeperClient.connect(path, 60.0) as client:
            store = SnapshotStore(client, "0-0.snapshot", sources, "digest", [], AgreedSchedule(sources.device(), 1))
            store.commit(sources.tensors(), {"step": 1, "mark": "settled"})
            store.settle()
            os.kill(int(Path(f"/proc/{task.pid}/task/{task.pid}/children").read_text()), signal.SIGKILL)
            store.commit(sources.tensors(), {"step": 2, "mark": "settled"})
            store.settle()
            store.close()
        with KeeperClient.connect(path) as client:
            store = SnapshotStore(client, "0-0.snapshot", sources, "digest", [], AgreedSchedule(sources.device(), 1))
            assert store.candidates()[0].step == 2
            store.close()
    finally:
        task.send_signal(signal.SIGHUP)
        assert task.wait(60) == 0
    assert not path.exists()

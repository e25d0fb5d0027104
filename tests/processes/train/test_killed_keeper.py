"""A keeper that srun has started is replaced when it is killed, and a sharded training gives it its snapshots."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from slurm_ft.keeper import server
from slurm_ft.keeper.address import socket_path
from slurm_ft.keeper.client import KeeperClient
from slurm_ft.train.single_replica.memory.snapshot_store import SnapshotPolicy, SnapshotStore
from slurm_ft.train.state.training_state import TrainingState


def connected(client, sources):
    store = SnapshotStore(sources, SnapshotPolicy(every=1), None, {}, "", "digest", "owner")
    store.connect(client, "0-0.snapshot", [])
    return store


def test_snapshots_go_to_the_new_keeper(tmp_path):
    argv = [sys.executable, "-m", "slurm_ft.keeper.server", f"--run-dir={tmp_path}"]
    task = subprocess.Popen(argv, env={**os.environ, "SLURMD_NODENAME": "node1"})
    path = socket_path(tmp_path, "node1")
    sources = TrainingState([torch.nn.Linear(2, 2)], [])
    try:
        with KeeperClient.connect(path, 60.0) as client:
            store = connected(client, sources)
            store.commit(1, is_extra=False, is_consistent=True)
            store.prepare_update(2)
            os.kill(int(Path(f"/proc/{task.pid}/task/{task.pid}/children").read_text()), signal.SIGKILL)
            store.commit(2, is_extra=False, is_consistent=True)
            store.close(drop=False)
        with KeeperClient.connect(path) as client:
            store = connected(client, sources)
            store.claim()
            assert sorted(candidate.step for candidate in store.candidates([])) == [1, 2]
            store.close(drop=False)
    finally:
        task.send_signal(signal.SIGHUP)
        assert task.wait(60) == 0
    assert not path.exists()


def test_second_stop_signal_does_not_interrupt_the_cleanup():
    """Slurm signals the keeper and its parent, which passes the signal on."""
    before = {number: signal.signal(number, server._raise_stop) for number in server.STOP_SIGNALS}
    try:
        with pytest.raises(server._StopRequested):
            signal.raise_signal(signal.SIGHUP)
        for number in server.STOP_SIGNALS:
            signal.raise_signal(number)
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)

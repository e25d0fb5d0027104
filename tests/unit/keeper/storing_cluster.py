"""Three keepers that write their snapshots to storage, which a test can fill up."""

import errno
import json
from unittest.mock import Mock

import pytest

from slurm_ft.controller.checkpoints import held_states
from slurm_ft.controller.checkpoints.held_states import RunSituation
from slurm_ft.keeper import network, write_behind
from slurm_ft.keeper.piece_service import PieceService
from slurm_ft.keeper.pieces import Piece, PieceStore
from slurm_ft.keeper.remote import RemoteKeepers
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.peer_stream import derived_key
from tests.unit.keeper.nodes import Host

NAMES = ["h0", "h1", "h2"]


class Cluster:
    def __init__(self, folder):
        self.paths = RunPaths(folder)
        self.paths.state.write_text(json.dumps({"replicas": [{"hosts": NAMES}]}))
        self.paths.transport_secret.parent.mkdir()
        self.paths.transport_secret.touch(0o600)
        self.paths.transport_secret.write_bytes(bytes(32))
        self.places = [folder / "first", folder / "second"]
        self.remote = RemoteKeepers(self.paths)
        key = derived_key(self.paths.transport_secret, network.PURPOSE)
        self.hosts = {name: Host(self.paths, name, key) for name in NAMES}
        self.stores = {name: PieceStore(host.store) for name, host in self.hosts.items()}
        self.note_activity = Mock()
        for name, host in self.hosts.items():
            service = PieceService(self.stores[name], self.remote, self.note_activity)
            host.endpoint.listener.operations |= service.operations

    def manifest(self, step, **fields):
        where = {"training": str(self.places[0]), "places": tuple(map(str, self.places))}
        return Manifest(f"step-{step}", step, 0, ranks=2, size=100, attempt=1, **where, **fields)

    def hand_over(self, step, *hosts):
        manifest = self.manifest(step, shares=4, exchange=f"exchange-{step}")
        for host in hosts:
            for name in manifest.pieces():
                self.stores[host].put(manifest, name, Piece.of(iter([name.encode()])))
        return manifest

    def snapshot(self, step, rank, **label):
        manifest = self.manifest(step)
        host = self.hosts[NAMES[rank]]
        assert (
            host.take(step, step, f"0-{rank}.snapshot.{step % 2}", manifest=manifest._asdict(), rank=rank, **label)
            == ""
        )
        return manifest

    def survey(self, running=None, training=(), saved=None):
        return held_states.survey(self.remote, RunSituation(NAMES, running or {}, training, saved or {}))

    def store(self, manifest, holdings=None, is_last_chance=False):
        holdings = holdings or self.remote.survey(NAMES)
        return write_behind.store(self.remote, holdings, manifest, is_last_chance, lambda: None)

    def close(self):
        for host in self.hosts.values():
            host.close()
        for store in self.stores.values():
            store._pieces.clear()


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(network, "SHUTDOWN_POLL_INTERVAL", 0.01)
    result = Cluster(tmp_path)
    yield result
    result.close()


@pytest.fixture
def full(monkeypatch):
    """The places in which a write fails, although they report free space."""
    places = set()
    writing = jit_files.writing

    def failing(place, piece):
        if place in places and piece.endswith("2"):
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return writing(place, piece)

    monkeypatch.setattr(jit_files, "writing", failing)
    return places

"""How survivors divide a replicated state, with simulated keepers."""

import errno
import math
import random
import threading
from types import SimpleNamespace

import pytest

pytest.importorskip("torch")

from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.train.single_replica.jit import hand_over
from slurm_ft.train.single_replica.jit.hand_over import HandOver, KeeperLost, Ring, StorageTarget
from slurm_ft.util import durable
from tests.support.waiting import STARTUP

NODES = 16


class Keeper(set):
    has = set.__contains__
    has_memory = True

    def admits(self, part, size):
        return self.has_memory

    def put(self, piece, data):
        self.add(piece)

    def close(self):
        pass


class Replica:
    def __init__(self, folder, monkeypatch, nodes=NODES):
        self.hosts = [f"n{node}" for node in range(nodes) for _ in range(2)]
        self.keepers = {host: Keeper() for host in self.hosts}
        self.manifest = Manifest("step-1", 1, 0, len(self.hosts), 63, "exchange-1", 1, places=(str(folder),))
        self._monkeypatch = monkeypatch

    def save(self, rank):
        remote = SimpleNamespace(has=lambda host, _, pieces, patience: self.keepers[host].issuperset(pieces))
        self._monkeypatch.setattr(hand_over, "connect_keeper", lambda *_: self.keepers[self.hosts[rank]])
        ring = Ring(self.hosts, rank)
        catalog = SimpleNamespace(keepers=remote)
        saver = HandOver(catalog, ring, self.manifest, lambda piece: memoryview(b"x"), lambda: None, is_last=True)
        saver.run({self.manifest.of_rank(rank): b"own"})


@pytest.mark.parametrize("seed", range(30))
def test_whoever_survives_saves_each_piece_on_two_nodes(tmp_path, monkeypatch, seed):
    rng = random.Random(seed)
    replica = Replica(tmp_path, monkeypatch)
    survivors = rng.sample(range(2 * NODES), rng.choice([1, 2, 5, 16, 31]))
    for rank in survivors:
        replica.save(rank)
    copies = min(2, len({replica.hosts[rank] for rank in survivors}))
    for piece in replica.manifest.common_pieces():
        assert sum(piece in keeper for keeper in replica.keepers.values()) >= copies
    assert not list(tmp_path.iterdir())


def test_node_saves_only_two_segments_if_the_others_keep_pace(tmp_path, monkeypatch):
    replica = Replica(tmp_path, monkeypatch)
    pieces = replica.manifest.common_pieces()
    ring = Ring(replica.hosts, 0)
    for position in range(NODES):
        for host in ring.owners(position):
            replica.keepers[host].update(ring.segment(pieces, position) if host != "n0" else ())
    replica.save(0)
    assert len(replica.keepers["n0"].intersection(pieces)) == 2 * len(pieces) // NODES
    assert ring.owners(1) == ["n8", "n0"]  # in different halves of the node list


@pytest.mark.parametrize("problem", ["no memory", "dies"])
def test_state_streams_to_storage_if_the_keeper_cannot_hold_it(tmp_path, monkeypatch, problem):
    replica = Replica(tmp_path, monkeypatch, nodes=1)
    keeper = replica.keepers["n0"]
    keeper.has_memory = problem != "no memory"

    def put(piece, data):
        if len(keeper) == 5:
            raise KeeperLost("the keeper closed the connection")
        keeper.add(piece)

    keeper.put = put
    for rank in (0, 1):
        replica.save(rank)
    assert jit_files.is_stored([tmp_path], replica.manifest)


def test_rank_without_room_leaves_a_checkpoint_that_others_have_completed(tmp_path, monkeypatch):
    manifest = Manifest("step-1", 1, 0, ranks=1, places=(str(tmp_path),))
    (piece,) = manifest.pieces()

    def full(place, piece):
        (place / piece).write_bytes(b"from another rank")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(jit_files, "writing", full)
    StorageTarget(manifest, lambda: None, patience=0.0).put(piece, memoryview(b"x"))
    assert jit_files.is_stored([tmp_path], manifest)


def test_rank_stays_in_touch_with_its_agent_during_a_slow_flush(tmp_path, monkeypatch):
    manifest = Manifest("step-1", 1, 0, ranks=1, places=(str(tmp_path),))
    (piece,) = manifest.pieces()
    ticked = threading.Event()

    def flush(path):
        ticked.clear()
        assert ticked.wait(STARTUP)

    monkeypatch.setattr(durable, "flush", flush)
    monkeypatch.setattr(hand_over, "TICK_INTERVAL", 0.001)
    StorageTarget(manifest, ticked.set, patience=math.inf).put(piece, memoryview(b"x"))
    assert jit_files.is_stored([tmp_path], manifest)

"""A Manager without a chosen transport gets ours, which must deliver what torchft's would."""

import collections
import inspect
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import numpy
import pytest

pytest.importorskip("torchft")

import torch
import torch.distributed as dist
import torchft
from torch.distributed.tensor import DTensor, Shard, init_device_mesh
from torchft.checkpointing import HTTPTransport
from torchft.coordination import LighthouseServer

from slurm_ft import env
from slurm_ft.train import signing
from slurm_ft.train.replicas import manager as ft
from slurm_ft.train.replicas.healing.transport import pickled
from slurm_ft.wire import peer_stream

pytestmark = pytest.mark.filterwarnings("ignore:The 'warn' method is deprecated")  # called by torchft

LONG = timedelta(minutes=1)


@pytest.fixture
def make_manager(tmp_path, monkeypatch):
    secret = tmp_path / "secret/agent.key_secret"
    secret.parent.mkdir()
    secret.touch(0o600)
    secret.write_bytes(bytes(32))
    monkeypatch.setenv(env.RUN, str(tmp_path))
    monkeypatch.setenv(env.STATE_ADDRESS, "127.0.0.1")
    monkeypatch.setattr("slurm_ft.train.replicas.healing.transport.peer.usable_interfaces", list)
    server = LighthouseServer(bind="127.0.0.1:0", min_replicas=2)
    stores = {}

    def make(state, by_position=False, **options):
        store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        options |= {
            "pg": torchft.ProcessGroupGloo(),
            "load_state_dict": state.update,
            "state_dict": state.copy,
            "min_replica_size": 1,
            "rank": 0,
            "world_size": 1,
            "hostname": "127.0.0.1",
            "store_addr": "127.0.0.1",
            "store_port": store.port,
            "lighthouse_addr": f"http://127.0.0.1:{server.address().rpartition(':')[2]}",
        }
        bound = inspect.signature(torchft.manager.Manager).bind(**options)
        bound.apply_defaults()
        manager = ft.Manager(*bound.args, **bound.kwargs) if by_position else ft.Manager(**options)
        stores[manager] = store
        return manager

    yield make
    for manager in stores:
        manager.shutdown()
        if isinstance(manager._checkpoint_transport, HTTPTransport):
            manager._checkpoint_transport._server.server_close()
    server.shutdown()


@pytest.mark.parametrize("by_position", [False, True])
def test_only_a_missing_transport_is_replaced(make_manager, by_position):
    assert type(make_manager({}, by_position)._checkpoint_transport) is ft.PeerTransport
    for chosen in (HTTPTransport(LONG, 0), ft.PeerTransport(LONG)):
        assert make_manager({}, by_position, checkpoint_transport=chosen)._checkpoint_transport is chosen
    assert not chosen.trusted and not chosen.pickles_state


def test_without_the_key_torchfts_transport_stays(make_manager, tmp_path, capsys):
    (tmp_path / "secret/agent.key_secret").unlink()
    assert type(make_manager({})._checkpoint_transport) is HTTPTransport
    assert "heals are not authenticated" in capsys.readouterr().err


def test_any_state_heals(make_manager, monkeypatch):
    monkeypatch.setattr(peer_stream, "MESSAGE_LIMIT", 10_000)  # less than the array or the module
    flat = torch.arange(6.0)
    tensors = {
        "flat": flat,
        "view": flat[2:4],
        "strided": torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        "parameter": torch.nn.Parameter(torch.ones(2, dtype=torch.bfloat16)),
        "sparse": torch.eye(3).to_sparse(),
        "float8": torch.ones(3).to(torch.float8_e4m3fn),
        "empty": torch.ones(0, 2),
    }
    objects = {"array": numpy.arange(9000), "module": torch.nn.Linear(99, 99), "counts": collections.Counter("aab")}
    healed = {}
    managers = [make_manager(tensors | objects), make_manager(healed)]
    managers[0].load_state_dict({"step": 5, "batches_committed": 5})
    managers[1].receive_in_place()

    def step(manager):
        manager.start_quorum()
        manager.allreduce(torch.ones(1)).wait()
        return manager.should_commit()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(step, managers)) == [True, True]
    torch.testing.assert_close({name: healed[name] for name in tensors}, tensors, rtol=0, atol=0, check_stride=True)
    assert healed["view"].data_ptr() == healed["flat"][2:].data_ptr()
    assert type(healed["parameter"]) is torch.nn.Parameter
    assert numpy.array_equal(healed["array"], objects["array"])
    assert healed["module"].weight.equal(objects["module"].weight)
    assert healed["counts"].most_common() == [("a", 2), ("b", 1)]


def test_donor_may_change_its_shards_while_a_peer_reads():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        weight = DTensor.from_local(torch.ones(2), init_device_mesh("cpu", (1,)), [Shard(0)])
        packed = pickled.pack([weight])
        weight.zero_()
        weight.copy_(pickled.unpack(packed)[0])
        assert weight.to_local().tolist() == [1, 1]
    finally:
        dist.destroy_process_group()


def test_altered_state_is_not_unpickled():
    packed = pickled.pack("state")
    packed[pickled.NAME][0] += 1
    with pytest.raises(signing.NotSigned):
        pickled.unpack(packed)

"""The ranks are threads here, each with its own connection to a real store."""

import gc
import pickle
import signal
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist

from slurm_ft import env
from slurm_ft.core import known_errors
from slurm_ft.train.runtime.communication import collectives

SIZE = 3
LONG = timedelta(minutes=1)


def serve():
    return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def in_all_ranks(store, body):
    groups = [collectives.ReplicaGroup(store.clone, rank, SIZE, LONG) for rank in range(SIZE)]
    with ThreadPoolExecutor(SIZE) as pool:
        return list(pool.map(body, groups))


def test_ranks_can_wait_longer_than_the_programs_timeout():
    store = serve()
    short = timedelta(milliseconds=50)
    groups = [collectives.ReplicaGroup(store.clone, rank, 2, short) for rank in range(2)]

    def body(group):
        return group.broadcast_patiently(lambda: time.sleep(6 * short.total_seconds()) or "written")

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(body, groups)) == ["written", "written"]
    with pytest.raises(dist.DistStoreError):
        groups[1].barrier()


@pytest.mark.parametrize("kind", ["tcp", "file"])
def test_ranks_agree_and_leave_no_keys(kind, tmp_path):
    store = serve() if kind == "tcp" else dist.FileStore(str(tmp_path / "store"), SIZE)

    def body(group):
        return [
            group.gather(-group.rank),
            group.collect(group.rank),
            group.broadcast(lambda: f"from {group.rank}"),
            group.scatter(lambda: "abc"),
            group.reduce(group.rank, sum),
            group.any(group.rank == 2),
            group.all(group.rank < 2),
            group.first_error("error" * group.rank),
        ]

    in_all_ranks(store, lambda group: group.barrier())
    keys = store.num_keys()
    assert in_all_ranks(store, body) == [  # new groups, as in the next process of each rank
        [[0, -1, -2], [] if rank else [0, 1, 2], "from 0", "abc"[rank], 3, True, False, "error"] for rank in range(SIZE)
    ]
    assert store.num_keys() == keys


def test_values_may_exceed_the_limit_of_the_store():
    store = serve()
    large = bytes(range(251)) * 40_000
    results = in_all_ranks(store, lambda group: group.gather(large if group.rank == 1 else b""))
    assert all(result == [b"", large, b""] for result in results)
    assert store.num_keys() == SIZE  # the counts of each rank's groups


def test_store_may_end_as_soon_as_rank_0_returns():
    servers = [serve()]
    clients = [servers[0].clone() for _ in range(SIZE)]

    def body(rank):
        result = collectives.ReplicaGroup(lambda: clients[rank], rank, SIZE, LONG).broadcast(lambda: bytes(9 << 20))
        if rank == 0:
            servers.clear()
        return len(result)

    with ThreadPoolExecutor(SIZE) as pool:
        assert list(pool.map(body, range(SIZE))) == [9 << 20] * SIZE


def test_value_without_the_key_is_not_unpickled(tmp_path, monkeypatch):
    store = serve()
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_bytes(bytes(32))
    stranger = collectives.ReplicaGroup(store.clone, 1, 2, LONG)
    stranger._send("0/value/1", "forged")
    monkeypatch.setenv(env.TRANSPORT_KEY, str(secret))
    monkeypatch.setattr(pickle, "loads", pytest.fail)
    with pytest.raises(RuntimeError, match="not signed"):
        collectives.ReplicaGroup(store.clone, 0, 2, LONG).gather(None)


def test_handled_signal_does_not_end_the_wait():
    store = serve()
    groups = [collectives.ReplicaGroup(store.clone, rank, 2, LONG) for rank in range(2)]

    def interrupt(values):
        for _ in range(200):
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            store.num_keys()
        return "late"

    previous = signal.signal(signal.SIGUSR1, lambda *_: None)
    try:
        with ThreadPoolExecutor(1) as pool:
            pool.submit(groups[0].reduce, None, interrupt)
            assert groups[1].reduce(None, interrupt) == "late"
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_missing_rank_counts_as_a_network_failure():
    store = serve()
    with pytest.raises(dist.DistError) as raised:
        collectives.ReplicaGroup(store.clone, 0, 2, timedelta(milliseconds=10)).barrier()
    assert known_errors.classify({"traceback": str(raised.value)}) == known_errors.NETWORK


def test_each_process_group_has_its_own_group_and_timeout():
    for timeout in (LONG, 2 * LONG):
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
        try:
            assert collectives.replica() is collectives.replica()
            assert collectives.replica()._timeout == timeout
            group = weakref.ref(collectives.replica())
        finally:
            dist.destroy_process_group()
        gc.collect()
        assert group() is None

"""A submitit allocation becomes a mesh of two nodes, which reduces through RCCL and keeps its state in GPU memory."""

import pytest

from slurm_ft import Cluster
from slurm_ft.mesh import SupervisionError
from tests.gpus.rocm.faults import Fault
from tests.gpus.rocm.summer import Summer
from tests.support.waiting import STARTUP, wait_until

pytestmark = [pytest.mark.real_rocm, pytest.mark.compares]

RANKS = 4


@pytest.fixture
def allocation(devcluster, tmp_path, monkeypatch):
    for name, value in devcluster.environ.items():
        monkeypatch.setenv(name, value)
    monkeypatch.chdir(tmp_path)
    with Cluster("slurm", shared=True, time="15", gpus_per_node=2).allocate(3) as allocation:
        yield allocation


def results(endpoint, *arguments):
    return list(endpoint.call(*arguments).get(STARTUP).values())


def places(*nodes):
    return [(node, "rocm", device) for node in nodes for device in (0, 1)]


def step(summers):
    results(summers.start_step)
    return results(summers.finish_step)


def lose(endpoint, *arguments):
    with pytest.raises(SupervisionError):
        results(endpoint, *arguments)


def test_mesh_recovers_from_a_kill_a_loss_during_setup_and_an_ecc_error(allocation):
    first, second, spare = allocation.hosts
    with allocation.processes({"gpu": 2}, spares=1) as mesh:
        summers = mesh.flatten("rank").spawn("summers", Summer)
        others = summers.slice(rank=slice(0, 3))
        last = summers.slice(rank=3)
        assert results(summers.place) == places(first, second)
        results(summers.join)
        assert step(summers) == [1111] * RANKS

        # A kill, while the others are in an all-reduce. The new process adopts the total.
        results(others.start_step)
        lose(last.die)
        assert results(others.finish_step) == ["lost"] * 3
        assert results(summers.get_total) == [1111] * RANKS

        # Losses during the next setups, also of rank 0, which hosts RCCL's rendezvous.
        for rank in (2, 0):
            results(summers.slice(rank=rank).die_in_next_setup)
            assert len(summers.join.call().get(STARTUP).failed()) == RANKS
            assert results(summers.get_total) == [1111] * RANKS
        results(summers.join)
        assert step(summers) == [2222] * RANKS
        assert results(summers.place) == places(first, second)

        # An ECC error. The spare node starts with empty memory, and gets the total through RCCL.
        results(others.start_step)
        lose(last.suffer, Fault.ECC_RESET)
        assert results(summers.slice(rank=slice(0, 2)).finish_step) == ["lost"] * 2
        wait_until(lambda: spare in mesh.hosts(), what="the spare replaces the node")
        assert results(summers.place) == places(first, spare)
        assert results(summers.get_total) == [2222, 2222, 0, 0]
        results(summers.join)
        results(summers.copy_total_from, 0)
        assert step(summers) == [3333] * RANKS


def test_training_mesh_keeps_its_node_after_an_illegal_access_and_leaves_it_after_an_ecc_error(allocation):
    with allocation.processes({"gpu": 2}, spares=1, restart="replica") as mesh:
        summers = mesh.flatten("rank").spawn("summers", Summer)
        others = summers.slice(rank=slice(0, 3))
        last = summers.slice(rank=3)
        results(summers.join)
        assert step(summers) == [1111] * RANKS
        first, second = mesh.hosts()
        (spare,) = set(allocation.hosts) - {first, second}

        results(others.start_step)
        lose(last.suffer, Fault.PAGE_FAULT)
        assert results(summers.place) == places(first, second)
        results(summers.join)
        assert step(summers) == [2222] * RANKS

        results(others.start_step)
        lose(last.suffer, Fault.POISON)
        assert results(summers.place) == places(first, spare)
        # The whole replica has a new job step, and with it new memory.
        results(summers.join)
        assert step(summers) == [1111] * RANKS

"""The meshes of a split allocation never run on the same node."""

import os
import pickle

import pytest

from slurm_ft import Allocation
from slurm_ft.errors import UsageError
from slurm_ft.mesh import Action, context
from tests.support.waiting import STARTUP

pytestmark = pytest.mark.usefixtures("pickled_by_value")
TIMEOUT = STARTUP


def host_of(mesh):
    return mesh.call_one(lambda: context().host).get(TIMEOUT)


def ask_for_spares(*meshes):
    for mesh in meshes:
        mesh.on_failure(lambda _: Action.REPLACE)
    for crash in [mesh.call_one(os._exit, 1) for mesh in meshes]:
        assert crash.exception(TIMEOUT)
    return [host_of(mesh) for mesh in meshes]


def test_only_one_mesh_gets_the_shared_spare():
    with Allocation.local(3) as allocation:
        first, second, spare = allocation.hosts
        meshes = [part.processes() for part in allocation.split(a=1, b=1).values()]
        assert ask_for_spares(*meshes) in ([spare, second], [first, spare])
    with pytest.raises(UsageError, match="mesh a was stopped"):
        host_of(meshes[0])


def test_training_mesh_stays_on_its_part_and_keeps_its_spare_until_it_ends(tmp_path):
    with Allocation.local(3) as allocation:
        first, second, spare = allocation.hosts
        parts = allocation.split(actors=1, training=1)
        actors = parts["actors"].processes()
        training = parts["training"].processes(restart="replica", spares=1, folder=tmp_path)
        assert host_of(training) == second
        assert [run.hosts for run in allocation._holdings.training_runs] == [[second, spare]]
        assert ask_for_spares(actors) == [first]
        parts["training"].release()
        assert ask_for_spares(actors) == [spare]


def test_parts_are_released_before_the_job_and_never_end_it():
    closed = []
    with Allocation.local(4) as allocation:
        allocation.resources.callback(closed.append, "job")
        allocation.split(all=4)["all"].release()
        inner = allocation.split(a=1, b=2)["b"].split(c=1, d=1)["d"]
        inner.resources.callback(closed.append, "part")
        copy = pickle.loads(pickle.dumps(inner))
        assert (copy.hosts, copy.job_hosts) == (allocation.hosts[2:3], allocation.hosts)
        with pytest.raises(UsageError, match="split into a, b"):
            allocation.processes()
        with pytest.raises(UsageError, match="share only 1"):
            inner.processes(spares=2)
    assert closed == ["part", "job"]


@pytest.mark.parametrize("nodes", [{}, {"a": 0}, {"a": 0.5}, {"a": 1, "b": 1}, {"a": 1, "spares": 1}])
def test_parts_must_fit(nodes):
    with pytest.raises(UsageError):
        Allocation.local().split(**nodes)

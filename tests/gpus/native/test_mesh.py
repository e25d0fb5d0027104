"""The communicators and the lasting memory of a mesh, with the host library and with a fake RCCL."""

import array
import os
import signal
import time

import pytest

from slurm_ft import Actor, Allocation, Policy, endpoint
from slurm_ft.mesh import ActorError, MeshError, context, current_mesh, lasting_memory
from slurm_ft.native import Communicator, Memory
from tests.gpus.native import toolchain
from tests.support.processes import parent
from tests.support.waiting import wait_until

ROCM = pytest.param("rocm", marks=pytest.mark.real_rocm)


def start(platform, hosts=2, **options):
    if platform == "host":
        environment = {"SLURM_FT_NATIVE_LIB": str(toolchain.library("host").parent)}
    else:
        environment = toolchain.gpu_environ(platform)
    return Allocation.local(hosts).processes(
        {"gpu": 2}, environment=environment | {"GPU_PLATFORM": platform}, **options
    )


class Member(Actor):
    @endpoint
    def join(self, dimension):
        self.communicator = current_mesh().communicator(dimension, timeout=600)
        return self.communicator.library.platform

    @endpoint
    def die_in_next_setup(self, after_rendezvous):
        class NeverJoins:
            def __init__(self, *_):
                if not after_rendezvous:
                    self.wait()

            def wait(self, *_):
                os.kill(os.getpid(), signal.SIGKILL)

        Communicator.create = NeverJoins

    @endpoint
    def add(self):
        with Memory.create(self.communicator.library, 8) as memory:
            memory.write(array.array("q", [10 ** context().rank.index]))
            self.communicator.all_reduce(memory.region("int64"))
            self.communicator.wait(600)
            return array.array("q", memory.read())[0]

    @endpoint
    async def pid(self):
        return os.getpid()


@pytest.mark.parametrize("platform", [pytest.param("host", marks=pytest.mark.long), ROCM])
def test_collectives_fail_when_a_member_is_lost_and_work_after_its_restart(platform):
    with start(platform) as mesh:
        members = mesh.spawn("members", Member)
        assert list(members.join.call("gpu").get(60).values()) == [platform] * 4
        assert list(members.add.call().get(60).values()) == [11, 11, 1100, 1100]

        waiting = members.slice(host=0, gpu=0).add.call_one()
        os.kill(members.slice(host=0, gpu=1).pid.call_one().get(60), signal.SIGKILL)
        with pytest.raises(ActorError) as raised:
            waiting.get(60)
        assert "PeerLost" in raised.value.traceback or "Aborted" in raised.value.traceback
        assert list(members.slice(host=1).add.call().get(60).values()) == [1100, 1100]

        wait_until(lambda: mesh.generation > 0)  # the library can notice the loss before the mesh does
        members.slice(host=0).join.call("gpu").get(60).check()
        assert list(members.add.call().get(60).values()) == [11, 11, 1100, 1100]


@pytest.mark.real_rocm
def test_setup_fails_when_a_member_is_lost_and_works_after_its_restart():
    with start("rocm", hosts=1) as mesh:
        members = mesh.spawn("members", Member)
        for gpu, after_rendezvous in ((1, False), (0, True)):
            generation = mesh.generation
            members.slice(gpu=gpu).die_in_next_setup.call_one(after_rendezvous).get(60)
            with pytest.raises(MeshError):
                members.join.call("gpu").get(60).check()
            wait_until(lambda before=generation: mesh.generation > before)
            members.join.call("gpu").get(60).check()
            assert list(members.add.call().get(60).values()) == [11, 11]


def test_collective_across_nodes_is_aborted_when_a_node_falls_silent():
    """RCCL alone would wait for a frozen process."""

    environment = toolchain.fake_environ("rocm") | {"GPU_PLATFORM": "rocm"}
    with Allocation.local(3).processes(spares=1, environment=environment, policy=Policy(agent_timeout=6.0)) as mesh:
        members = mesh.spawn("members", Member)
        members.join.call("host").get(60).check()
        mesh.on_failure(lambda failure: time.sleep(30))  # so that the frozen process is not killed
        for pid in mesh.slice(host=1).call_one(lambda: (host_process(), os.getpid())).get(60):
            os.kill(pid, signal.SIGSTOP)
        with pytest.raises(ActorError, match="Aborted"):
            members.slice(host=0).add.call_one().get(25)


def host_process():

    return parent(os.getppid())


def test_host_library_refuses_to_span_nodes():
    with start("host") as mesh:
        for dimension, message in (("host", "across 2 nodes needs RCCL"), ("gpus", "no dimension gpus")):
            with pytest.raises(ActorError, match=message):
                mesh.call(lambda name: current_mesh().communicator(name), dimension).get(60).check()


class Counter(Actor):
    def __init__(self):
        self.memory = lasting_memory("count", 8)
        if not self.memory.imported:
            self.memory.write(bytes(8))

    @endpoint
    def add(self, amount):
        count = array.array("q", self.memory.read())[0] + amount * (1 + context().rank.index)
        self.memory.write(array.array("q", [count]))
        return count, self.memory.imported


@pytest.mark.parametrize("platform", [pytest.param("host", marks=pytest.mark.long), ROCM])
def test_memory_outlasts_the_restart_of_its_process(platform):
    with start(platform, hosts=1) as mesh:
        counters = mesh.spawn("counters", Counter)
        assert list(counters.add.call(5).get(60).values()) == [(5, False), (10, False)]
        mesh.slice(gpu=1).restart().get(60)
        assert list(counters.add.call(1).get(60).values()) == [(6, False), (12, True)]
        with pytest.raises(ActorError, match="has 8 bytes, not 16"):
            mesh.call(lasting_memory, "count", 16).get(60).check()


def test_training_mesh_has_communicators_and_lasting_memory(tmp_path):
    with start("rocm", hosts=1, restart="replica", folder=tmp_path) as mesh:
        counters = mesh.spawn("counters", Counter)
        members = mesh.spawn("members", Member)
        for expected in ([(5, False), (10, False)], [(10, True), (20, True)]):
            assert list(counters.add.call(5).get(60).values()) == expected
            members.join.call("gpu").get(60).check()
            assert list(members.add.call().get(60).values()) == [11, 11]
            mesh.slice(gpu=1).restart().get(60)

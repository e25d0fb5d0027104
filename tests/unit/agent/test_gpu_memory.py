"""The wait for GPU memory before a restart, against a fake sysfs tree and a fake nvidia-smi."""

import asyncio
import contextlib
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from slurm_ft.agent import gpu_memory
from slurm_ft.agent.gpu_memory import GpuMemory
from slurm_ft.core.events import Kind
from slurm_ft.core.state import State
from slurm_ft.node import gpus
from tests.support.waiting import until
from tests.support.world import World
from tests.unit.node.fake_sysfs import GIB, put

OWN = "0000:c1:00.0"
OTHER = "0000:c2:00.0"
EXITED = 2**22 + 1  # above the highest PID


class Node:
    """Each sample shows the next of `usage`, in GiB. Another job's GPU is full of memory that belongs to nobody."""

    def __init__(self, root, platform, monkeypatch):
        self.root = root
        self.usage = [0]
        self.holders = {}
        self.samples = 0
        (root / "proc").symlink_to("/proc")
        all_gpus = gpus.all_gpus

        def sample(root):
            self.used = self.usage[min(self.samples, len(self.usage) - 1)]
            self.samples += 1
            if platform == "rocm":
                self.write_sysfs()
            return all_gpus(root)

        monkeypatch.setattr(gpus, "all_gpus", sample)
        monkeypatch.setattr(gpus, "_smi", self.smi if platform == "cuda" else lambda _: "")

    def write_sysfs(self):
        for number, (bus, used) in enumerate({OWN: self.used, OTHER: 150}.items(), 1):
            node = self.root / f"sys/class/kfd/kfd/topology/nodes/{number}"
            put(node / "gpu_id", number)
            put(node / "properties", f"location_id {0xC000 + 0x100 * number}")
            put(self.root / "sys/bus/pci/devices" / bus / "mem_info_vram_used", int(used * GIB))
        for pid, size in self.holders.items():
            put(self.root / f"sys/class/kfd/kfd/proc/{pid}/vram_1", size * GIB)

    def smi(self, arguments):
        if arguments == gpus.SMI_DEVICES:
            return f"{OWN}, H200, 160000, {int(self.used * 1024)}\n{OTHER}, H200, 160000, 150000"
        return "\n".join(f"{pid}, {OWN}, {size * 1024}" for pid, size in self.holders.items())

    def wait(self, memory, *usage, **options):
        """Returns the warning and the number of samples."""
        self.usage = usage
        self.samples = 0
        return asyncio.run(memory.wait(**options)), self.samples


@pytest.fixture(params=["rocm", "cuda"])
def node(request, tmp_path: Path, monkeypatch):
    monkeypatch.setattr(gpu_memory, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr(gpu_memory, "SETTLE_SECONDS", 0.0)
    return Node(tmp_path, request.param, monkeypatch)


@pytest.mark.parametrize("holders", [{}, {EXITED: 100}], ids=["unlisted", "listed"])
def test_restart_waits_for_the_memory_of_an_exited_rank(node, holders):
    node.holders = holders
    assert node.wait(GpuMemory([OWN], False, node.root), 100, 100, 100, 40, 0.3) == (None, 5)


def test_running_process_on_the_same_gpu_delays_nothing(node):
    node.holders = {os.getpid(): 60}
    memory = GpuMemory([OWN], False, node.root)
    assert node.wait(memory, 60.7) == (None, 1)
    assert node.wait(memory, 100, 100, 60.7) == (None, 3)


@pytest.mark.parametrize("keeper", [True, False])
def test_memory_that_stays_delays_only_the_first_wait(node, monkeypatch, keeper):
    """It is a keeper's live state, or was there before the run."""
    monkeypatch.setattr(gpu_memory, "SETTLE_SECONDS", 0.05)
    memory = GpuMemory([OWN], keeper, node.root)
    warning, samples = node.wait(memory, 100, 70, 30, follows_ranks=keeper)
    assert not warning and samples > 3
    assert node.wait(memory, 100, 70, 30) == (None, 3)


def time_out(node, memory, usage):
    """Returns the warning of a wait whose timeout starts after the first sample, and ends before the second."""

    async def start_after_a_sample(timeout, seconds):
        await until(lambda: memory._excess)
        timeout.reschedule(asyncio.get_running_loop().time() + seconds)

    @contextlib.asynccontextmanager
    async def late_timeout(seconds):
        async with asyncio.timeout(None) as timeout, asyncio.TaskGroup() as tasks:
            tasks.create_task(start_after_a_sample(timeout, seconds))
            yield

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gpu_memory, "GPU_RELEASE_TIMEOUT", 0.5)
        patch.setattr(gpu_memory, "POLL_INTERVAL", 3600)
        patch.setattr(gpu_memory, "asyncio", SimpleNamespace(timeout=late_timeout, sleep=asyncio.sleep))
        warning, _ = node.wait(memory, usage)
    return warning


def test_wait_is_bounded_and_names_the_gpu(node):
    memory = GpuMemory([OWN], False, node.root)
    warning = time_out(node, memory, 100)
    assert warning == f"after 0.5 s, the driver has not released 100.0 GiB of GPU {OWN}"
    assert node.wait(memory, 100, 0) == (None, 2)  # that much is not there to stay


def test_little_memory_that_outlasts_the_timeout_delays_no_later_restart(node):
    """An agent in a new job step has not seen the GPU idle, and takes a driver's large reserve for a rank's memory."""
    memory = GpuMemory([OWN], False, node.root)
    warning = time_out(node, memory, 1.5)
    assert "1.5 GiB" in warning
    assert node.wait(memory, 100, 1.5, 0) == (None, 2)


@pytest.mark.parametrize(("bus_ids", "state"), [([OWN], State.CLEARING), ([], State.ENDING)])
def test_controller_allows_for_the_wait(bus_ids, state):
    world = World()
    world.joined[0].add(0)
    world.take(Kind.AGENT_JOINED, 0, step=1, index=0, port=20_000, address="10.0.0.1", gpus=bus_ids)
    world.fail(0)
    world.wait(40)
    assert world.replica(0).state is state

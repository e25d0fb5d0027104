"""The guard around an NCCL process group. tests/gpus/cuda/test_survivors.py has it on the real backends."""

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

from slurm_ft.train.patches.torchft import ProcessGroupAborted
from slurm_ft.train.replicas import nccl
from tests.support.waiting import STARTUP, wait_until


class Work:
    def wait(self):
        pass


class Group:
    """Logs its calls. An all-reduce returns once `may_return` is set, which an abort does."""

    group_name = "quorum"

    def __init__(self):
        self.calls = []
        self.may_return = threading.Event()

    def allreduce(self):
        self.calls.append("launch")
        assert self.may_return.wait(STARTUP)
        self.calls.append("launched")
        return Work()

    def abort(self):
        self.calls.append("abort")
        self.may_return.set()

    def shutdown(self):
        self.calls.append("shutdown")
        raise RuntimeError("a Work was aborted")


@pytest.mark.parametrize(
    ("guard_class", "calls"),
    [(nccl.GuardedGroup, ["abort"]), (nccl.Nccl2Group, ["abort", "shutdown"])],
)
def test_aborted_group_is_not_called_again(guard_class, calls):
    group = Group()
    guard = guard_class(group)
    guard.abort()
    guard.abort()
    with pytest.raises(ProcessGroupAborted):
        guard.allreduce()
    assert group.calls == calls
    assert guard.group_name == "quorum"


def test_abort_waits_for_a_launch(monkeypatch):
    monkeypatch.setattr(nccl, "LAUNCH_SECONDS", STARTUP)
    group = Group()
    guard = nccl.Nccl2Group(group)
    with ThreadPoolExecutor() as threads:
        threads.submit(guard.allreduce)
        wait_until(lambda: group.calls)
        threads.submit(guard.abort)
        wait_until(lambda: guard._is_aborted)
        group.may_return.set()
    assert group.calls == ["launch", "launched", "abort", "shutdown"]


def test_abort_ends_a_launch_that_waits_for_a_peer(monkeypatch):
    monkeypatch.setattr(nccl, "LAUNCH_SECONDS", 0)
    group = Group()
    guard = nccl.Nccl2Group(group)
    with ThreadPoolExecutor() as threads:
        threads.submit(guard.allreduce)
        wait_until(lambda: group.calls)
        guard.abort()
    assert group.calls == ["launch", "abort", "launched", "shutdown"]


def test_work_owns_its_group():
    group = Group()
    group.may_return.set()
    work = nccl.Nccl2Group(group).allreduce()
    reference = weakref.ref(group)
    del group
    assert reference() is not None
    del work
    assert reference() is None

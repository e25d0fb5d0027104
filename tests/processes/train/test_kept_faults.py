"""An inconsistent kept state is never restored. These tests run in one process."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft import env
from slurm_ft.train.kept import Kept, keep
from slurm_ft.train.replicas.healing.transport import PeerTransport, TransportError
from slurm_ft.train.single_replica.memory import live, selection, snapshots
from slurm_ft.train.state.tensor_layout import Entry
from slurm_ft.train.state.training_state import TrainingState
from tests.processes.train import fake_keeper
from tests.processes.train.fake_keeper import Keeper, keeping, train

keeper = fake_keeper.keeper  # the fixture


class Transport:
    torn = False

    def recv_checkpoint(self) -> str:
        return "state"


class Manager:
    def __init__(self) -> None:
        self._checkpoint_transport = Transport()

    def _apply_pending_state_dict(self) -> None:
        pass

    def state_dict(self) -> dict[str, int]:
        return {"step": 0}

    def load_state_dict(self, state: dict[str, int]) -> None:
        pass


def started(
    mode: str, optimizer: Callable[..., Any] = torch.optim.AdamW, ranks: int = 1, **kwargs: Any
) -> tuple[Any, Any, Kept]:
    """Simulates a restart: creates a new model, optimizer and Kept."""
    keeping._in_use.clear()
    torch.manual_seed(1)
    model = torch.nn.Linear(4, 4)
    inner = optimizer(model.parameters(), lr=0.1)
    environ = {env.KEEPER: "there", env.REPLICA: "0", "WORLD_SIZE": str(ranks)}
    kept = keep(model, inner, mode=mode, every=1, environ=environ, **kwargs)
    return model, inner, kept


@pytest.mark.parametrize("mode", ["off", "live", "both"])
def test_steps_count_from_a_newer_checkpoint(keeper: Keeper, mode: str) -> None:
    model, optimizer, kept = started(mode)
    assert kept.restore(newer_than=500)[:2] == ("none", 500)
    train(model, optimizer, kept, 2)
    assert kept.count == 502
    if mode != "off":
        assert started(mode)[2].restore(newer_than=500)[:2] == ("live", 502)


def test_live_state_outlasts_a_lack_of_memory_for_snapshots(keeper: Keeper) -> None:
    keeper.allocations = 2  # the parameters and the optimizer's state
    model, optimizer, kept = started("both")
    kept.restore()
    train(model, optimizer, kept, 3)
    assert started("both")[2].restore()[:2] == ("live", 3)


def test_snapshot_outlasts_a_resume_from_live_state(keeper: Keeper) -> None:
    model, optimizer, kept = started("both")
    kept.restore()
    train(model, optimizer, kept, 3)
    kept.close(drop=False)
    *_, again = started("both")
    assert again.restore()[:2] == ("live", 3)
    again.begin()  # it fails in its first update
    assert started("both")[2].restore()[:2] == ("snapshot", 3)


def test_abandoned_live_state_is_not_restored(keeper: Keeper) -> None:
    keeper.allocations = 1  # the parameters; not the optimizer's state
    model, optimizer, kept = started("both")
    kept.restore()
    train(model, optimizer, kept, 3)
    assert not kept.active
    *_, successor = started("live")
    found = successor.restore()
    assert found.source == "none" and "during an optimizer step" in found.why


@pytest.mark.parametrize("write", ["recv_checkpoint", "_apply_pending_state_dict"])
def test_state_is_inconsistent_during_a_heal(keeper: Keeper, write: str) -> None:
    manager = Manager()
    model, optimizer, kept = started("live", manager=manager)
    kept.restore()
    train(model, optimizer, kept, 2)
    getattr(manager._checkpoint_transport if write == "recv_checkpoint" else manager, write)()
    assert started("live", manager=Manager())[2].restore().source == "none"
    kept.commit(2)
    assert started("live", manager=Manager())[2].restore()[:2] == ("live", 2)


def test_torn_state_is_not_committed(keeper: Keeper) -> None:
    manager = Manager()
    model, optimizer, kept = started("both", manager=manager)
    kept.restore()
    train(model, optimizer, kept, 2)
    kept._snapshots._slots.finish()
    manager._checkpoint_transport.torn = True
    manager._checkpoint_transport.recv_checkpoint()
    kept.commit(3, snapshot=True)
    kept._snapshots._slots.finish()
    assert started("both", manager=Manager())[2].restore()[:2] == ("snapshot", 2)
    manager._checkpoint_transport.torn = False
    kept.commit(4)
    assert started("both", manager=Manager())[2].restore()[:2] == ("live", 4)


@pytest.mark.parametrize(("damaged", "expected"), [(1, ("snapshot", 4)), (2, ("none", 0))])
def test_diverged_snapshot_is_not_restored(keeper: Keeper, damaged: int, expected: tuple[str, int]) -> None:
    model, optimizer, kept = started("snapshot")
    kept.restore()
    train(model, optimizer, kept, 2)
    kept.begin()
    for parameter in list(model.parameters())[:damaged]:
        parameter.data.fill_(float("nan"))
    train(model, optimizer, kept, 2)
    kept.close(drop=False)
    assert started("snapshot")[2].restore()[:2] == expected


def test_torn_state_is_not_sent() -> None:
    transport: PeerTransport[Any] = PeerTransport(timedelta(seconds=5), host="127.0.0.1", key=b"k" * 32)
    transport.torn = True
    with pytest.raises(TransportError, match="partly overwritten"):
        transport.send_checkpoint([1], 3, {"a": torch.ones(2)}, timedelta(seconds=5))
    assert transport.asked_while_torn
    transport.shutdown()


def memories() -> int:
    """Returns the number of open descriptors of kept memory."""
    links = [
        os.readlink(path) for path in Path("/proc/self/fd").iterdir() if path.is_symlink() and os.path.lexists(path)
    ]
    return sum("kept-test" in link for link in links)


@pytest.mark.parametrize("mode", ["live", "snapshot"])
def test_memory_is_freed_when_the_layout_changes(keeper: Keeper, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "RECORD_HEADROOM", 0)  # so that a record outgrows its room
    counters = {"all": Counter()}
    model, optimizer, kept = started(mode, extra=counters)
    kept.restore()
    train(model, optimizer, kept)
    kept._snapshots.wait_for_copy()  # its thread closes and opens descriptors
    before = memories()
    for size in (10_000, 100_000, 1_000_000):
        counters["all"].text = "x" * size
        parameter = next(iter(optimizer.state))
        optimizer.state[parameter][f"more{size}"] = torch.ones(4, 4)
        train(model, optimizer, kept)
    kept._snapshots.wait_for_copy()
    assert memories() <= before
    assert started(mode, extra={"all": Counter()})[2].restore().source == mode


class Counter:
    def __init__(self) -> None:
        self.count = 0
        self.text = ""

    def state_dict(self) -> dict[str, Any]:
        return self.__dict__  # its own, as scripts do

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)


def test_snapshot_parts_belong_to_one_step(keeper: Keeper, monkeypatch: pytest.MonkeyPatch) -> None:
    counter = Counter()
    model, optimizer, kept = started("snapshot", extra={"counter": counter})
    kept.restore()
    train(model, optimizer, kept)
    checked = snapshots.checksum
    proceed = threading.Event()
    monkeypatch.setattr(snapshots, "checksum", lambda bank, *kind: proceed.wait(30) and checked(bank, *kind))
    counter.count = 2
    train(model, optimizer, kept)
    counter.count = 3  # the next step has begun, and the snapshot of step 2 is not written yet
    proceed.set()
    kept._snapshots._slots.finish()
    other = Counter()
    assert started("snapshot", extra={"counter": other})[2].restore()[:2] == ("snapshot", 2)
    assert other.count == 2


def test_tensors_may_be_written_once_the_copy_is_done(keeper: Keeper) -> None:
    model, optimizer, kept = started("snapshot")
    kept.restore()
    for step in range(1, 10):
        train(model, optimizer, kept)
        expected = model.weight.detach().clone()
        kept.begin()
        model.weight.data.fill_(99)
        kept._snapshots._slots.finish()
        snapshots_by_step = {each.record["step"]: each for each in kept._snapshots._slots.claim()}
        assert torch.equal(snapshots_by_step[step].tensors()["model.0.weight"], expected)


def start_with_sibling(monkeypatch: pytest.MonkeyPatch, *steps: int) -> tuple[Any, Any, Kept]:
    """Starts a rank whose sibling has snapshots of these steps."""
    monkeypatch.setattr(selection, "intersect", lambda own, *_: {each for each in own if each[0] in steps})
    return started("snapshot", ranks=2)


@pytest.mark.parametrize(("other", "found"), [([2, 1], ("snapshot", 2)), ([], ("none", 0))])
def test_skipped_snapshot_is_invalidated(
    keeper: Keeper, monkeypatch: pytest.MonkeyPatch, other: list[int], found: tuple[str, int]
) -> None:
    model, optimizer, kept = start_with_sibling(monkeypatch)
    kept.restore()
    train(model, optimizer, kept, 3)
    kept._snapshots._slots.finish()
    *_, again = start_with_sibling(monkeypatch, *other)
    assert again.restore()[:2] == found
    # The other has done step 3 again when both are killed, and this one's snapshot of it had not begun.
    *_, third = start_with_sibling(monkeypatch, 3, *other)
    assert third.restore()[:2] == found


def test_snapshot_error_does_not_stop_training(keeper: Keeper, monkeypatch: pytest.MonkeyPatch) -> None:
    model, optimizer, kept = started("snapshot")
    kept.restore()
    train(model, optimizer, kept)
    monkeypatch.setattr(snapshots, "checksum", lambda bank, *kind: 1 / 0)
    train(model, optimizer, kept, 3)
    assert not kept.active


def test_stale_optimizer_state_is_not_restored(keeper: Keeper) -> None:
    model, optimizer, kept = started("live")
    kept.restore()
    train(model, optimizer, kept, 2)
    kept.begin()  # killed within a step: nothing is offered, the memory is used again
    model, optimizer, kept = started("live")
    assert kept.restore().source == "none"
    kept.commit(1)  # whole, before the optimizer has made any state
    model, optimizer, kept = started("live")
    assert kept.restore()[:2] == ("live", 1)
    assert not optimizer.state
    train(model, optimizer, kept)
    model, optimizer, kept = started("live")
    assert kept.restore()[:2] == ("live", 2)
    assert optimizer.state


def test_optimizer_state_is_restored_to_its_device() -> None:
    model = torch.nn.Linear(2, 2, device="meta")
    for fused, device in ((False, "cpu"), (True, "meta")):
        optimizer = torch.optim.AdamW(model.parameters())
        optimizer.param_groups[0]["fused"] = fused
        sources = TrainingState([model], [optimizer])
        for key in ("step", "exp_avg"):
            sources.add_optimizer_tensor(
                Entry(f"optimizer.0.0.{key}", "", (), (), 0, False), torch.zeros(()), to_device=True
            )
        state = optimizer.state[model.weight]
        assert (state["step"].device.type, state["exp_avg"].device.type) == (device, "meta")


class UnlistedParameters(list):
    def __iter__(self):
        pytest.fail("listing the parameters for each tensor makes a restore quadratic")


def test_optimizer_state_is_restored_without_listing_the_parameters() -> None:
    parameters = [torch.zeros(1, device="meta", requires_grad=True) for _ in range(5)]
    optimizer = torch.optim.AdamW([{"params": parameters[:2]}, {"params": parameters[2:], "capturable": True}])
    sources = TrainingState([], [optimizer])
    for group in optimizer.param_groups:
        group["params"] = UnlistedParameters(group["params"])
    for number in range(5):
        entry = Entry(f"optimizer.0.{number}.step", "", (), (), 0, False)
        sources.add_optimizer_tensor(entry, torch.zeros(number), to_device=True)
    steps = [optimizer.state[parameter]["step"] for parameter in parameters]
    assert [len(step) for step in steps] == [0, 1, 2, 3, 4]
    assert [step.is_cpu for step in steps] == [True, True, False, False, False]


class Sync:
    """A DiLoCo whose reduction may be under way."""

    def __init__(self) -> None:
        self._local_step = 0
        self._fragments = [self]
        self._allreduce_work: list[str] = []
        self._outer_optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
        self.original_parameters = dict[str, Any]()
        self._fragment_id = 0


def test_state_is_inconsistent_during_an_all_reduce(keeper: Keeper) -> None:
    """Its result would be lost with the process."""
    sync = Sync()
    model, inner, kept = started("both", sync=sync)
    assert kept.restore().source == "none"
    train(model, inner, kept)
    sync._allreduce_work.append("work")
    train(model, inner, kept)
    sync._allreduce_work.clear()
    kept._snapshots._slots.finish()
    _, _, again = started("both", sync=sync)
    restored = again.restore()
    assert (restored.source, restored.step) == ("snapshot", 1)


class Script:
    """A training whose weights depend on its optimizer state, schedule, data order and random numbers."""

    def __init__(self, mode: str, seed: int) -> None:
        keeping._in_use.clear()
        torch.manual_seed(seed)
        self.model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(4, 4))
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.1)
        self.schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 1 / (1 + step))
        extra = {"schedule": self.schedule}
        self.kept = keep(self.model, self.optimizer, extra, mode=mode, every=1, environ={env.KEEPER: "there"})
        self.restored = self.kept.restore()

    def train(self, until: int) -> dict[str, torch.Tensor]:
        loader = torch.utils.data.DataLoader(torch.arange(64.0).reshape(16, 4), batch_size=2, shuffle=True)
        for batch in self.kept.batches(loader):
            self.optimizer.zero_grad()
            (self.model(batch) - torch.rand(4)).square().sum().backward()
            with self.kept.step():
                self.optimizer.step()
                self.schedule.step()
            if self.kept.count == until:
                break
        self.kept.close(drop=False)
        return self.model.state_dict()


@pytest.mark.parametrize("mode", ["live", "snapshot"])
def test_resumed_training_ends_with_the_undisturbed_weights(keeper: Keeper, mode: str) -> None:
    expected = Script("off", seed=1).train(until=6)
    Script(mode, seed=1).train(until=3)
    restarted = Script(mode, seed=2)
    assert restarted.restored[:2] == (mode, 3)
    torch.testing.assert_close(restarted.train(until=6), expected, rtol=0, atol=0)

"""Weight fingerprints, with real torch and simulated torchft log records."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torchft")

import torch
from torchft.local_sgd import DiLoCo, LocalSGD

from slurm_ft.core.divergence import Fingerprint, same_weights
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.monitors import weights
from slurm_ft.train.runtime.monitors.weights import LoadTracker, WeightMonitor


class Rank:
    """A model, its optimizer and a WeightMonitor."""

    def __init__(self, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.sent: list[tuple[str, dict[str, Any]]] = []
        self.monitor = WeightMonitor(lambda kind, **fields: self.sent.append((kind, fields)), LoadTracker())
        self.monitor.watch()
        self.model = torch.nn.Sequential(torch.nn.Linear(40, 70), torch.nn.BatchNorm1d(70), torch.nn.Linear(70, 3))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)

    def vote(self, step: int, committed: bool = True) -> None:
        self.monitor.emit(logging.makeLogRecord({"quorum_id": 5, "step": step, "commit_result": committed}))

    def learn(self, seed: int = 0) -> None:
        data = torch.randn(8, 40, generator=torch.Generator().manual_seed(seed))
        self.optimizer.zero_grad()
        self.model(data).square().sum().backward()
        self.optimizer.step()

    @property
    def fingerprints(self) -> list[Fingerprint]:
        return [Fingerprint.of(fields) for kind, fields in self.sent if kind == "weights"]


@pytest.fixture(autouse=True)
def clean(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Removes each test's subscriptions and log handlers."""
    monkeypatch.setattr(observer, "counter", observer.StepCounter())
    monkeypatch.setattr(observer.before_update, "subscribers", ())
    votes = logging.getLogger("torchft_commits")
    handlers = list(votes.handlers)
    yield
    votes.handlers[:] = handlers


@pytest.fixture
def each_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(weights, "sampling_interval", lambda cost, seconds: 1)


def test_fingerprint_is_sent_after_a_commit_only(each_step: None) -> None:
    rank = Rank()
    rank.learn()
    assert rank.fingerprints == []
    rank.vote(0)
    rank.learn()
    rank.learn()  # between two synchronisations: nobody has the same
    rank.vote(1, committed=False)
    rank.learn()
    assert [fields["step"] for kind, fields in rank.sent if kind == "weights"] == [0]


def test_fingerprints_match_for_equal_weights_only(each_step: None) -> None:
    one = Rank()
    other = Rank()
    for step, seed in enumerate((1, 1, 2, 2)):
        for rank, own in ((one, 1), (other, seed)):
            rank.vote(step)
            rank.learn(own)
    assert [same_weights(a, b) for a, b in zip(one.fingerprints, other.fingerprints, strict=True)] == [
        True,
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(("dtype", "rate"), [(torch.float32, 1e-6), (torch.bfloat16, 1e-5)])
def test_one_small_update_differs_but_summation_order_does_not(dtype, rate):
    torch.manual_seed(0)
    tensors = [(0.02 * torch.randn(100, 100)).to(dtype) for _ in range(300)]

    def fingerprint_of(tensors):
        norm, *sums = weights.fingerprint(torch, tensors, weights.signs(torch, "cpu")).tolist()
        return Fingerprint(1, True, norm, tuple(sums))

    assert same_weights(fingerprint_of(tensors), fingerprint_of(reversed(tensors)))
    assert not same_weights(
        fingerprint_of(tensors), fingerprint_of([tensor + rate * torch.randn_like(tensor).sign() for tensor in tensors])
    )


def test_buffers_and_the_programs_random_numbers_are_left_alone(each_step: None) -> None:
    one = Rank()
    other = Rank()
    other.model[1].running_mean.fill_(3.0)
    state = torch.get_rng_state()
    for rank in (one, other):
        rank.vote(0)
        rank.learn()
    assert same_weights(one.fingerprints[0], other.fingerprints[0])
    assert torch.equal(state, torch.get_rng_state())


def test_a_single_corrupted_weight_shows(each_step: None) -> None:
    one = Rank()
    other = Rank()
    with torch.no_grad():
        other.model[0].weight[3, 5] *= -(2.0**10)
    for rank in (one, other):
        rank.vote(0)
        rank.learn()
    assert not same_weights(one.fingerprints[0], other.fingerprints[0])


@pytest.mark.parametrize("kind", [torch.float32, torch.bfloat16, torch.float64])
def test_fingerprint_of_all_dtypes_and_shapes(kind: torch.dtype) -> None:
    """Compares with the definition: one sign per element index."""
    tensors = [torch.randn(shape).to(kind) for shape in [(3000,), (7, 11), (50, 60), (1,)]]
    tensors.append(torch.randn(90, 80).to(kind).t())
    signs = weights.signs(torch, torch.device("cpu"))
    actual = weights.fingerprint(torch, tensors, signs)
    sums = sum((signs[:, torch.arange(t.numel()) % weights.FOLD] * t.reshape(-1).float()).sum(1) for t in tensors)
    norm = torch.cat([t.reshape(-1).float() for t in tensors]).norm()
    torch.testing.assert_close(actual[1:], sums, rtol=1e-3, atol=1e-2)
    torch.testing.assert_close(actual[0], norm, rtol=1e-2, atol=0.0)


@pytest.mark.parametrize(("world", "whole"), [("1", True), ("2", True)])
def test_ranks_without_a_group_must_be_equal(
    each_step: None, monkeypatch: pytest.MonkeyPatch, world: str, whole: bool
) -> None:
    monkeypatch.setenv("WORLD_SIZE", world)
    rank = Rank()
    rank.vote(0)
    rank.learn()
    assert rank.fingerprints[0].whole is whole


def test_training_is_reported_once() -> None:
    rank = Rank()
    for _ in range(2 * weights.STEPS):
        rank.learn()
    assert rank.sent == [("stepped", {"world": 1, "loaded": False, "saved": None})]


def test_device_fingerprint_is_asynchronous(monkeypatch: pytest.MonkeyPatch) -> None:
    """Uses fake events, so that it runs without a GPU."""

    class Event:
        done = False

        def __init__(self, **_: object) -> None:
            pass

        def record(self) -> None:
            pass

        def query(self) -> bool:
            return self.done

        def elapsed_time(self, _: object) -> float:
            return 30.0

    monkeypatch.setattr(torch, "Event", Event)
    monkeypatch.setattr(torch, "empty_like", lambda like, **_: torch.zeros(like.shape))
    model = torch.nn.Linear(4, 4)
    reading = weights.AsyncFingerprint(torch, "cuda", lambda: model.weight.detach().sum().view(1))
    assert reading.poll() is None
    Event.done = True
    assert reading.poll() == ([model.weight.sum().item()], 0.03)


class Shared:
    """A Manager for replicas that are threads. Every vote commits."""

    _use_async_quorum = False

    def __init__(
        self, number: int, box: list[torch.Tensor], barrier: threading.Barrier, monitor: WeightMonitor
    ) -> None:
        self._number = number
        self._box = box
        self._barrier = barrier
        self._monitor = monitor
        self._step = 0

    def allreduce(self, tensor: torch.Tensor, **_: object) -> Any:
        self._box[self._number] = tensor.detach().clone()
        self._barrier.wait(30)
        mean = torch.stack(self._box).mean(0)
        self._barrier.wait(30)
        tensor.copy_(mean)
        return SimpleNamespace(wait=lambda: None)

    def should_commit(self) -> bool:
        self._monitor.emit(logging.makeLogRecord({"quorum_id": 5, "step": self._step, "commit_result": True}))
        self._step += 1
        return True

    def current_step(self) -> int:
        return self._step

    def __getattr__(self, name: str) -> Any:
        return lambda *args, **kwargs: None


@pytest.mark.parametrize("mode", ["diloco", "two fragments", "local-sgd"])
def test_local_training_does_not_affect_fingerprints(each_step: None, mode: str) -> None:
    """Two replicas train on different data, and all their fingerprints still match."""
    box = [torch.zeros(())] * 2
    barrier = threading.Barrier(2)
    fingerprints: list[list[Fingerprint]] = [[], []]
    ends: list[torch.Tensor] = [torch.zeros(())] * 2

    def replica(number: int) -> None:
        monitor = WeightMonitor(
            lambda kind, **sent: fingerprints[number].append(Fingerprint.of(sent)) if kind == "weights" else None,
            LoadTracker(),
        )
        model = models[number]
        inner = torch.optim.SGD(model.parameters(), lr=0.1)
        parts = list(model) if mode == "two fragments" else [model]
        outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9) for part in parts]
        for optimizer in (inner, *outer):
            optimizer.register_step_pre_hook(lambda stepping, *_: monitor.before_update(stepping, 1))
        manager: Any = Shared(number, box, barrier, monitor)
        local = mode == "local-sgd"
        sync = LocalSGD(manager, model, inner, 4) if local else DiLoCo(manager, parts, inner, outer, 4)
        chance = torch.Generator().manual_seed(number)
        with sync:
            for _ in range(18):
                inner.zero_grad()
                model(torch.randn(8, 5, generator=chance)).square().sum().backward()
                inner.step()
        ends[number] = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])

    models = []
    for _ in range(2):
        torch.manual_seed(0)
        models.append(torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Linear(7, 2)))
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(replica, range(2)))
    assert len(fingerprints[0]) >= 4
    assert all(same_weights(a, b) for a, b in zip(*fingerprints, strict=True))
    assert not torch.allclose(*ends)

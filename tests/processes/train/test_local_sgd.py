"""DiLoCo and LocalSGD retry a failed sync step."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import replicas
import train_workers as workers

torch = pytest.importorskip("torch")
torchft = pytest.importorskip("torchft.local_sgd") and pytest.importorskip("torchft")


from slurm_ft.errors import UsageError  # noqa: E402
from slurm_ft.node.rank_command import rank_argv  # noqa: E402
from slurm_ft.train.replicas import lighthouse, local_sgd, vote_rules  # noqa: E402
from slurm_ft.train.replicas import manager as ft  # noqa: E402
from slurm_ft.train.replicas.nonfinite import GradientGuard  # noqa: E402
from slurm_ft.train.replicas.quorum_client import QuorumClient  # noqa: E402
from slurm_ft.train.replicas.sync_state import SyncPhase, SyncState  # noqa: E402

SYNC = 4


class Manager(ft.Manager):
    """A Manager with scripted votes, whose all-reduce halves the tensor."""

    def __init__(self, votes: Sequence[bool]) -> None:
        self.votes = list(votes)
        self.quorums = 0
        self.reductions = 0
        self.step = 0
        self.syncs = 0
        self.committed = False
        self._use_async_quorum = False
        self._group_world_size = 1
        self._client = SimpleNamespace(quorum=None)
        self._commit_failures = 0
        self._max_retries = 2
        self._user_state_dicts: dict[str, Any] = {}
        self.limits: list[int | None] = []

    def start_quorum(self, *_: Any, **__: Any) -> None:
        self.quorums += 1

    def allreduce(self, tensor: torch.Tensor, **_: Any) -> Any:
        self.reductions += 1
        tensor.mul_(0.5)
        return torchft.work._DummyWork([tensor])

    def should_commit(self, timeout: Any = None) -> bool:
        self.syncs = self.syncs + 1
        self.committed = self.votes.pop(0) if self.votes else True
        self.step += self.committed
        self._commit_failures = 0 if self.committed else self._commit_failures + 1
        self.limits.append(self._max_retries)
        return self.committed

    def current_step(self) -> int:
        return self.step

    def register_state_dict_fn(self, *_: Any) -> None: ...
    def allow_state_dict_read(self) -> None: ...
    def disallow_state_dict_read(self) -> None: ...


def diloco(manager: Manager, model: torch.nn.Sequential, inner: Any, kind: type[Any], parts: int, delay: int) -> Any:
    fragments = [model] if parts == 1 else list(model)
    outer = [torch.optim.SGD(part.parameters(), lr=0.7, momentum=0.9, nesterov=True) for part in fragments]
    return kind(manager, fragments, inner, outer, SYNC * parts, pin_memory=False, fragment_sync_delay=delay)


def trained(votes: Sequence[bool], steps: int, make: Callable[..., Any]) -> tuple[torch.Tensor, Manager]:
    """The weights after so many inner steps."""
    torch.manual_seed(0)
    manager = Manager(votes)
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    with make(manager, model, inner):
        for step in range(steps):
            inner.zero_grad()
            model(torch.full((1, 3), float(step + 1))).sum().backward()
            inner.step()
    return torch.cat([parameter.detach().view(-1) for parameter in model.parameters()]), manager


@pytest.mark.parametrize("parts", [1, 2])
def test_retry_keeps_the_work_of_the_interval(parts: int) -> None:
    def make(*args: Any) -> Any:
        return diloco(*args, local_sgd.DiLoCo, parts, 0)

    undisturbed, once = trained([], 3 * SYNC, make)
    weights, manager = trained([True, False, False], 3 * SYNC, make)
    assert torch.equal(weights, undisturbed)
    assert (manager.step, manager.quorums - once.quorums) == (3, 2)


@pytest.mark.parametrize(("parts", "delay"), [(1, 2), (2, 1)])
def test_delayed_sync_is_retried_at_once(parts: int, delay: int) -> None:
    """The retry includes the training steps since the first all-reduce, so the weights differ."""
    weights, manager = trained(
        [True, False, False], 3 * SYNC, lambda *args: diloco(*args, local_sgd.DiLoCo, parts, delay)
    )
    stock, _ = trained([True, False], 3 * SYNC, lambda *args: diloco(*args, torchft.local_sgd.DiLoCo, parts, delay))
    assert manager.step == 3 and not torch.equal(weights, stock)


@pytest.mark.parametrize(
    ("options", "is_frozen", "reductions"),
    [
        ({}, False, 2),
        ({"fragment_update_alpha": 0.3}, False, 2),
        ({"use_bucketization": True}, False, 2),
        ({"fragment_sync_delay": 1}, False, 4),
        ({"fragment_sync_delay": 1, "use_bucketization": True, "bucket_cap_mb": 40 / 2**20}, False, 4),
        ({"should_quantize": True}, False, 4),
        ({}, True, 4),
    ],
)
def test_buckets_give_the_weights_of_torchft(
    monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], is_frozen: bool, reductions: int
) -> None:
    monkeypatch.setattr(local_sgd, "BUCKET_BYTES", 60)

    def make(kind: type[Any], manager: Manager, model: Any, inner: Any, **changes: Any) -> Any:
        model[0].bias.requires_grad = not is_frozen
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.9, nesterov=True)
        return kind(manager, [model], inner, outer, SYNC, **options | changes)

    stock, _ = trained([], 3 * SYNC, lambda *args: make(torchft.local_sgd.DiLoCo, *args, use_bucketization=False))
    weights, manager = trained([], 3 * SYNC, lambda *args: make(local_sgd.DiLoCo, *args))
    assert torch.equal(weights, stock)
    assert manager.reductions == 3 * reductions


def test_interval_is_dropped_after_max_tries() -> None:
    votes = [True, *[False] * local_sgd.MAX_TRIES]
    weights, manager = trained(votes, 2 * SYNC, lambda *args: diloco(*args, local_sgd.DiLoCo, 1, 0))
    stock, _ = trained([True, False], 2 * SYNC, lambda *args: diloco(*args, torchft.local_sgd.DiLoCo, 1, 0))
    first, _ = trained([], SYNC, lambda *args: diloco(*args, local_sgd.DiLoCo, 1, 0))
    assert torch.equal(weights, stock) and torch.equal(weights, first)
    assert manager.quorums == 1 + local_sgd.MAX_TRIES


def test_local_sgd_retries() -> None:
    def make(manager: Manager, model: Any, inner: Any) -> Any:
        return local_sgd.LocalSGD(manager, model, inner, SYNC)

    undisturbed, _ = trained([], 2 * SYNC, make)
    weights, manager = trained([False, True, False], 2 * SYNC, make)
    assert torch.equal(weights, undisturbed) and manager.step == 2


@pytest.mark.parametrize(("attempt", "loaded", "first"), [("1", 0, SYNC), ("2", 0, 1), ("2", 3, SYNC)])
@pytest.mark.parametrize("delay", [0, 2])
def test_restarted_replica_without_state_syncs_after_one_step(
    monkeypatch: pytest.MonkeyPatch, attempt: str, loaded: int, first: int, delay: int
) -> None:
    monkeypatch.setenv("SLURM_FT_ATTEMPT", attempt)
    begun: list[int] = []

    class Counting(Manager):
        def start_quorum(self, *_: Any, **__: Any) -> None:
            begun.append(self.inner_steps)

    model = torch.nn.Linear(3, 3)
    manager = Counting([])
    inner = torch.optim.SGD(model.parameters(), lr=0.1)
    manager.step = loaded
    with diloco(manager, model, inner, local_sgd.DiLoCo, 1, delay):
        for step in range(first + delay + SYNC):
            manager.inner_steps = step + 1
            inner.zero_grad()
            model(torch.ones(1, 3)).sum().backward()
            inner.step()
    assert begun[0] == (first if first == 1 else SYNC - delay)
    assert begun[1] == (first + SYNC if first == 1 else 2 * SYNC - delay)


def test_stock_manager_is_rejected() -> None:
    class Stock:
        _use_async_quorum = False
        _group_world_size = 1

    with pytest.raises(TypeError, match=r"needs a slurm_ft\.train\.ft\.Manager"):
        local_sgd.LocalSGD(Stock(), torch.nn.Linear(1, 1), torch.optim.SGD([torch.zeros(1)], lr=1.0), 2)


@pytest.mark.parametrize("kind", ["stock", "patched"])
def test_survivors_repeat_no_training_step(start_run: Any, kind: str) -> None:
    run = start_run(3, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    survivors = [run.start(workers.diloco, kind, False, replica=replica)[0] for replica in range(2)]
    run.start(workers.diloco, kind, True, replica=2)
    run.agent.wait(lambda event: event["type"] == "dying")
    assert run.join(survivors) == [0, 0], run.log(0) + run.log(1)
    steps = [event["steps"] for event in run.agent.events if event["type"] == "trained"]
    committed = workers.DILOCO_SYNCS * workers.DILOCO_EVERY
    # Unpatched: the survivors throw a whole interval away, and train it again.
    assert steps == [committed + (workers.DILOCO_EVERY if kind == "stock" else 0)] * 2
    assert len({event["digest"] for event in run.agent.events if event["type"] == "trained"}) == 1


def test_no_commit_without_a_peer_that_may_have_committed(start_run: Any, tmp_path: Path) -> None:
    """Both would reach the same sync step with different weights."""
    run = start_run(3, join_timeout_ms=2000, heartbeat_timeout_ms=replicas.EXPIRY_MS)
    kept = [
        run.start(workers.diloco_half, role, str(tmp_path), replica=replica)[0]
        for replica, role in enumerate(("fails", "commits"))
    ]
    run.start(workers.diloco_half, "dies", str(tmp_path), replica=2)
    run.agent.wait(lambda event: event["type"] == "dying")
    [back] = run.start(workers.diloco_half, "back", str(tmp_path), replica=2)
    assert run.join([*kept, back]) == [0, 0, 0], run.log(0) + run.log(1) + run.log(2)
    assert len({event["digest"] for event in run.agent.events if event["type"] == "trained"}) == 1
    assert "may have committed, and is not in this quorum" in run.log(0)


@pytest.mark.parametrize(
    "first",
    [
        "import torchft.local_sgd",
        pytest.param("import torchft", marks=pytest.mark.long),
        "import slurm_ft.train.replicas.healing.transport",
        pytest.param("import slurm_ft.train.local_sgd", marks=pytest.mark.long),
        "from importlib.util import find_spec; find_spec('torchft'); find_spec('torchft.local_sgd')",
    ],
)
def test_torchft_exports_the_subclasses_in_any_import_order(start_run: Any, first: str) -> None:
    code = f"{first}; import torchft, torchft.local_sgd as t; print(t.DiLoCo, t.LocalSGD, torchft.Manager)"
    address = start_run(1).agent.listen(replica=0)
    rank = {"SLURM_FT_SOCKET": address, "RANK": "1", "WORLD_SIZE": "2"}
    argv = rank_argv([sys.executable, "-c", code], sys.executable)
    out = subprocess.run(argv, env=os.environ | rank, capture_output=True, text=True, timeout=replicas.DEADLINE)
    assert out.stdout == f"{local_sgd.DiLoCo} {local_sgd.LocalSGD} {ft.Manager}\n", out.stderr
    assert "slurm-ft: warning" not in out.stderr


def test_enabling_retries_twice_does_not_nest(monkeypatch: pytest.MonkeyPatch) -> None:
    """`titan` enables retries on a DiLoCo that is already the subclass inside a run."""
    monkeypatch.setenv("SLURM_FT_ATTEMPT", "2")

    def make(*args: Any) -> Any:
        sync = diloco(*args, local_sgd.DiLoCo, 1, 0)
        local_sgd.retry_failed_syncs(sync)
        return sync

    _, manager = trained([True, False, False], 3 * SYNC, make)
    assert (manager.step, manager.quorums) == (3, 5)


def bare(step: int, max_step: int, members: Sequence[str], **more: Any) -> ft.Manager:
    """A Manager after a quorum."""
    manager = ft.Manager.__new__(ft.Manager)
    quorum = SimpleNamespace(replica_ids=list(members), max_step=max_step)
    about = {"_client": SimpleNamespace(quorum=quorum), "_step": step, "_errored": None, "_quorum_future": None}
    manager.__dict__.update(about, _gradients=GradientGuard())
    manager.sync_step_state = SyncState(SyncPhase.REQUESTED)
    for name, value in more.items():
        setattr(manager, name, value)
    return manager


@pytest.mark.parametrize(
    ("heartbeats", "reported_lost", "absent"),
    [
        ({"b": 0.1, "d": 5.0}, {}, ["b"]),
        ({"b": 0.1}, {"b": 0.05}, []),
        ({"b": 0.1}, {"b": 0.6}, ["b"]),
        ({"b": 2.0}, {}, []),
        (None, {"d": 9.0}, ["b"]),
    ],
    ids=["it lives", "the controller said so since", "it came back", "no heartbeat", "nobody can say who lives"],
)
def test_only_live_members_are_required(
    monkeypatch: pytest.MonkeyPatch,
    heartbeats: dict[str, float] | None,
    reported_lost: dict[str, float],
    absent: list[str],
) -> None:
    """`heartbeats` and `reported_lost` are ages in seconds. A restarted peer keeps its ID."""
    view = None if heartbeats is None else lighthouse.LighthouseStatus(heartbeats=heartbeats)
    monkeypatch.setattr(lighthouse, "fetch_status", lambda url: view)
    now = time.monotonic()
    monkeypatch.setattr(vote_rules, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(ft.survivors, "lost", {name: now - ago for name, ago in reported_lost.items()})
    assert bare(1, 1, ["a"], required_members=frozenset({"a", "b", "d"}))._missing_members() == absent


@pytest.mark.parametrize(
    ("is_fenced", "was_lost", "commits"), [(True, True, True), (True, False, False), (False, True, False)]
)
def test_peer_that_returns_just_after_the_quorum_costs_no_try_if_fenced(
    monkeypatch: pytest.MonkeyPatch, is_fenced: bool, was_lost: bool, commits: bool
) -> None:
    """Each quorum with b fails. The second one forms without it, but b has a heartbeat when that is checked."""
    monkeypatch.setattr(lighthouse, "fetch_status", lambda url: lighthouse.LighthouseStatus(heartbeats={"b": 0.1}))
    monkeypatch.setattr(ft.survivors, "lost", {"b": time.monotonic() - 2} if was_lost else {})
    quorums = iter(["abc", "ac", "abc"])

    def start_quorum(manager: Manager) -> None:
        manager._client.quorum = SimpleNamespace(replica_ids=list(next(quorums)))
        manager.votes = ["b" not in manager.members and not manager._missing_members()]

    monkeypatch.setattr(Manager, "start_quorum", start_quorum)
    monkeypatch.setattr(Manager, "_fence", object() if is_fenced else None)
    _, manager = trained([], SYNC, lambda *args: diloco(*args, local_sgd.DiLoCo, 1, 0))
    assert (manager.step, manager.syncs) == ((1, 2) if commits else (0, local_sgd.MAX_TRIES))


@pytest.mark.parametrize(
    ("step", "more", "ends"),
    [
        (0, {}, True),
        (3, {}, False),
        (0, {"_errored": "x"}, False),
        (0, {"sync_step_state": SyncState(SyncPhase.REDUCING)}, False),
    ],
)
def test_rank_that_missed_the_heal_raises(step: int, more: dict[str, Any], ends: bool) -> None:
    manager = bare(step, 3, ["a"], **more)
    if ends:
        with pytest.raises(RuntimeError, match="this rank is at sync step 0, but its replica was healed to 3"):
            manager._check_step()
    else:
        manager._check_step()


def test_reused_id_forces_a_new_group_until_the_first_vote() -> None:
    """A script may request another quorum without a vote, after the first one's group has failed to form."""
    server = SimpleNamespace(_quorum=lambda **request: SimpleNamespace(heal=False, **request))
    client = QuorumClient(server, needs_new_group=True)
    assert [client._quorum(commit_failures=0).commit_failures for _ in range(2)] == [1, 1]
    bare(0, 0, ["a"], _client=client)._after_vote()
    assert client._quorum(commit_failures=0).commit_failures == 0


def test_retries_do_not_count_against_max_retries() -> None:
    _, manager = trained([False, False, False, True], 2 * SYNC, lambda *args: diloco(*args, local_sgd.DiLoCo, 1, 0))
    assert (manager._max_retries, manager._commit_failures, manager.limits) == (2, 0, [2, None, None, 2])


@pytest.mark.parametrize(
    ("attempt", "max_step", "heartbeats", "waits"),
    [
        ("2", 0, {"a": 0.1, "b": 0.1}, True),
        ("2", 0, {"a": 0.1, "b": 5.0}, False),
        ("2", 7, {"a": 0.1, "b": 0.1}, False),
        ("1", 0, {"a": 0.1, "b": 0.1}, False),
    ],
    ids=["a peer lives elsewhere", "nobody else lives", "a peer has its state", "the run begins"],
)
def test_restarted_replicas_do_not_start_over_while_a_peer_is_alive(
    monkeypatch: pytest.MonkeyPatch, attempt: str, max_step: int, heartbeats: dict[str, float], waits: bool
) -> None:
    monkeypatch.setenv("SLURM_FT_ATTEMPT", attempt)
    pages = [
        None,
        lighthouse.LighthouseStatus(heartbeats={"b": 0.05}),
        lighthouse.LighthouseStatus(heartbeats=heartbeats),
    ]  # it is new
    monkeypatch.setattr(lighthouse, "fetch_status", lambda url: pages.pop(0))
    errors = list[Exception]()
    logger = SimpleNamespace(warn=lambda message: None)
    manager = bare(max_step, max_step, ["a"], _logger=logger, report_error=errors.append)
    manager._check_step()
    assert bool(errors) is waits


def test_rank_that_missed_the_heal_fails_before_its_all_reduce(monkeypatch):
    calls = []
    monkeypatch.setattr(ft.ManagerBase, "allreduce", lambda *_: calls.append("all-reduce"))
    timer = SimpleNamespace(pause=lambda: None)
    manager = bare(0, 3, ["a"], _timer=timer, _checkpoint_transport=None, report_error=lambda _: calls.append("abort"))
    manager._heal_barrier = SimpleNamespace(before_collective=lambda: None)
    manager._pg = None
    manager.allreduce(torch.ones(1))
    assert calls == ["abort", "all-reduce"]
    with pytest.raises(RuntimeError, match="its replica was healed to 3"):
        manager.should_commit()


@pytest.mark.parametrize(
    ("call", "term"),
    [
        (lambda reduce, tensor: reduce(tensor), 1.5),
        (lambda reduce, tensor: reduce(tensor=tensor), 1.5),
        (lambda reduce, tensor: reduce(tensor, False), 1.5),
        (lambda reduce, tensor: reduce(tensor, reduce_op=torch.distributed.ReduceOp.AVG), 1.5),
        (lambda reduce, tensor: reduce(tensor, reduce_op=torch.distributed.ReduceOp.SUM), 1.0),
        (lambda reduce, tensor: reduce(tensor, False, torch.distributed.ReduceOp.MAX), 1.0),
    ],
    ids=["plain", "tensor by keyword", "positional quantize", "explicit average", "sum", "positional maximum"],
)
def test_an_average_is_weighted_however_its_arguments_are_passed(monkeypatch, call, term):
    monkeypatch.setattr(ft.ManagerBase, "allreduce", lambda *_, **__: None)
    manager = bare(0, 0, ["a", "b", "c"], _timer=SimpleNamespace(pause=lambda: None), _checkpoint_transport=None)
    manager._heal_barrier = SimpleNamespace(before_collective=lambda: None)
    manager._pg = None
    manager.interval = SimpleNamespace()
    manager.sync_step_state = SyncState(SyncPhase.REDUCING, weight=1.5)  # two of three replicas have work
    tensor = torch.ones(1)
    call(manager.allreduce, tensor)
    assert tensor.item() == term


@pytest.mark.parametrize(
    ("replica_count", "first_sync", "is_refused"), [(2, 0, True), (1, 0, False), (2, 1, False)], ids=str
)
def test_new_training_needs_a_fragment_for_each_trained_parameter(
    monkeypatch: pytest.MonkeyPatch, replica_count: int, first_sync: int, is_refused: bool
) -> None:
    monkeypatch.setenv("NUM_REPLICA_GROUPS", str(replica_count))
    refusals = []
    monkeypatch.setattr(local_sgd.refusal, "refuse", lambda cause, hint: refusals.append(cause))

    def make(manager: Manager, model: torch.nn.Sequential, inner: Any) -> Any:
        sync = diloco(manager, model[:1], inner, local_sgd.DiLoCo, 1, 0)
        manager.step = first_sync  # as a script that loads its state last
        return sync

    trained([], SYNC + 1, make)
    assert ("fragments lack 2 trained parameters" in str(refusals)) == is_refused


def with_two_optimizers(kind: str, order: str, resumed_at: int = 0) -> torch.Tensor:
    """Trains the `w`eight with the inner optimizer and the `b`ias with another, or `a`ll with the inner one.

    The `o`ther model has an optimizer too, and `.` is a backward pass.
    """
    torch.manual_seed(0)
    manager = Manager([])
    manager.step = resumed_at
    model = torch.nn.Linear(3, 1)
    other = torch.nn.Linear(3, 1)
    trained_by = {"a": model.parameters(), "w": [model.weight], "b": [model.bias], "o": other.parameters()}
    optimizers = {name: torch.optim.SGD(parameters, lr=0.1) for name, parameters in trained_by.items()}
    inner = optimizers["a" if "a" in order else "w"]
    if kind == "LocalSGD":
        sync = local_sgd.LocalSGD(manager, model, inner, SYNC)
    else:
        sync = local_sgd.DiLoCo(manager, [model], inner, torch.optim.SGD(model.parameters(), lr=0.7), SYNC)
    with sync:
        for action in order * SYNC:
            if action == ".":
                model.zero_grad()
                model(torch.ones(3)).sum().backward()
            else:
                optimizers[action].step()
    return model.bias.detach()


def test_diloco_refuses_an_optimizer_that_would_lose_updates(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(UsageError, match="SGD steps after DiLoCo's inner optimizer"):
        with_two_optimizers("DiLoCo", ".wb")
    with_two_optimizers("DiLoCo", ".wb", resumed_at=1)
    assert "warning: SGD steps after" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("kind", "order", "gain"),
    [
        ("DiLoCo", ".bwo", 0),
        ("DiLoCo", ".w.b", -0.1 * (1 - 0.5 * 0.7)),
        ("LocalSGD", ".bw", 0),
        ("LocalSGD", ".wb", -0.1 * (1 - 0.5)),
    ],
)
def test_second_optimizer_loses_no_update(kind: str, order: str, gain: float) -> None:
    """An update that follows the sync step has the `gain` of not being scaled by it."""
    torch.testing.assert_close(with_two_optimizers(kind, order), with_two_optimizers(kind, ".a") + gain)

"""Which scripts keep their step or their best loss where a restart would lose it."""

import contextlib
import math
import shutil
from types import SimpleNamespace

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.train.patches import observer
from slurm_ft.train.replicas.optimizer import unsaved_state
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime import progress


@pytest.fixture
def mistakes(monkeypatch, tmp_path):
    found = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "2")
    monkeypatch.setattr(progress, "_channel", SimpleNamespace(send=lambda kind, **fields: found.append(fields["what"])))
    return found


@pytest.fixture
def state():
    model = torch.nn.Linear(2, 2)
    return ReplicatedState(model, [torch.optim.SGD(model.parameters())], {})


@pytest.fixture(autouse=True)
def own_subscribers(monkeypatch):
    for event in (observer.before_read, observer.before_save, observer.before_write, observer.before_rename):
        monkeypatch.setattr(event, "subscribers", ())


@contextlib.contextmanager
def iteration(state):
    """Runs one that another follows."""
    files = unsaved_state.BestFiles(state)
    files.begin(has_resumed=False)
    yield
    files.on_iteration()
    files.end()


def with_loss():
    module = torch.nn.Module()
    module.register_buffer("loss", torch.tensor(math.inf))
    return module


@pytest.mark.parametrize(
    ("name", "is_refused"),
    [
        ("best.pt", True),
        ("model_best.pth.tar", True),
        ("Best-Model.ckpt", True),
        ("last.pt", False),
        ("asbestos.pt", False),
        ("best_epoch_3.pt", False),
        ("best/last.pt", False),
    ],
)
@pytest.mark.parametrize("is_copied", [False, True], ids=["saved", "copied"])
def test_a_file_is_the_best_by_its_name(mistakes, state, tmp_path, name, is_refused, is_copied):
    (tmp_path / "best").mkdir()
    with iteration(state):
        torch.save(state.model.state_dict(), "source.pt" if is_copied else name)
        if is_copied:
            shutil.copyfile("source.pt", name)
    assert len(mistakes) == is_refused


@pytest.mark.parametrize(
    ("entry", "is_refused"),
    [
        pytest.param(lambda state: {"best": math.inf}, False, id="dict"),
        pytest.param(lambda state: with_loss(), False, id="buffer"),
        pytest.param(lambda state: torch.optim.swa_utils.AveragedModel(state.model), True, id="average"),
        pytest.param(lambda state: torch.optim.lr_scheduler.StepLR(state.optimizers[0], 1), True, id="scheduler"),
        pytest.param(
            lambda state: torch.optim.lr_scheduler.ReduceLROnPlateau(state.optimizers[0]), False, id="plateau"
        ),
    ],
)
def test_extra_needs_a_place_for_the_loss(mistakes, state, entry, is_refused):
    state.declared["entry"] = entry(state)
    with iteration(state):
        torch.save({}, "best.pt")
    assert len(mistakes) == is_refused


def test_an_export_after_the_loop_and_a_training_of_an_earlier_release_pass(mistakes, state):
    with iteration(state):
        pass
    torch.save({}, "best.pt")
    state.load_loop_state({})
    with iteration(state):
        torch.save({}, "best.pt")
    assert not mistakes


def test_a_save_after_a_break_passes_although_the_generator_lives(mistakes, state):
    unsaved_state.BestFiles(state).begin(has_resumed=False)
    torch.save({}, "best.pt")
    assert not mistakes


@pytest.mark.parametrize("how", ["resumed", "healthy", "first file", "has read it"])
def test_a_single_replica_is_refused_only_before_it_loses_a_file(mistakes, state, monkeypatch, how):
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    monkeypatch.setattr(unsaved_state.refusal, "refuse", lambda *_: mistakes.append(torch.load("best.pt")))
    if how != "first file":
        torch.save("earlier", "best.pt")
    files = unsaved_state.BestFiles(state)
    if how == "has read it":
        torch.load("best.pt")
    files.begin(has_resumed=how != "healthy")
    for _ in range(2):
        torch.save("later", "best.pt")
        files.on_iteration()
    assert mistakes == (["earlier"] if how == "resumed" else [])


@pytest.mark.parametrize("how", ["never", "at its start", "reads", "own manager", "counter", "alone", "old"])
def test_a_loop_must_ask_for_the_step(mistakes, state, monkeypatch, how):
    if how == "alone":
        monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    if how == "old":
        state.load_loop_state({})
    state.declared["stats"] = {"step": 0} if how == "counter" else {"best": math.inf}
    reads = unsaved_state.StepReads(state, has_own_manager=how == "own manager")
    if how == "at its start":
        reads.on_read()
    for _ in range(9):
        reads.on_commit()
        if how == "reads":
            reads.on_read()
    assert len(mistakes) == (how in ("never", "at its start"))

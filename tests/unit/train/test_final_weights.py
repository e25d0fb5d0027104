"""Which saves of a torchft script count as its result."""

import io
import threading
from types import SimpleNamespace

import pytest

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import exits, observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors.final_weights import FinalWeights
from slurm_ft.train.runtime.stopping import ending

torch = pytest.importorskip("torch")
MODEL = torch.nn.Linear(8, 8)
OPTIMIZERS = [torch.optim.SGD(MODEL.parameters()) for _ in range(3)]


def commit():
    progress.step_committed.emit()


def saves(saved, file="results"):
    return lambda: observer.after_save.emit(file, saved)


def in_background(action):
    def run():
        thread = threading.Thread(target=action)
        thread.start()
        thread.join()

    return run


def writes_shard():
    observer.before_write.emit("out/__0_0.distcp", 0)


def writes_metadata():
    observer.before_write.emit("out/.metadata.tmp", 0)


WEIGHTS = saves(MODEL.state_dict())


@pytest.mark.parametrize(
    ("actions", "is_reported"),
    [
        pytest.param([commit, WEIGHTS], True, id="weights"),
        pytest.param([commit, WEIGHTS, saves({"loss": 0.1})], True, id="weights and then metrics"),
        pytest.param([commit, saves({"model": MODEL, "optimizer": OPTIMIZERS[0].state_dict()})], True, id="state"),
        pytest.param([commit, saves(None)], True, id="safetensors"),
        pytest.param([commit, writes_shard, writes_metadata], True, id="distributed checkpoint"),
        pytest.param([commit, writes_shard], False, id="failed distributed checkpoint"),
        pytest.param([commit, WEIGHTS, commit], False, id="before the last commit"),
        pytest.param([WEIGHTS], False, id="without a commit"),
        pytest.param([commit, saves({"loss": torch.ones(3)}, "model.pt")], False, id="metrics"),
        pytest.param([commit, saves({"predictions": torch.ones(100, 8)})], False, id="predictions"),
        pytest.param([commit, saves({"optimizer": OPTIMIZERS[0].state_dict(), "step": 9})], False, id="no model"),
        pytest.param([commit, saves(OPTIMIZERS[0].state_dict())], False, id="optimizer"),
        pytest.param([commit, saves(MODEL.state_dict(), io.BytesIO())], False, id="buffer"),
        pytest.param([commit, in_background(WEIGHTS), in_background(writes_metadata)], False, id="earlier step"),
    ],
)
def test_report(monkeypatch, actions, is_reported):
    events = (progress, "step_committed"), (ending, "succeeded"), (observer, "after_save"), (observer, "before_write")
    for module, name in events:
        monkeypatch.setattr(module, name, Publisher())
    monkeypatch.setattr(exits, "before_direct_exit", lambda callback: None)
    monkeypatch.setattr(observer, "counter", observer.StepCounter())
    for optimizer in OPTIMIZERS:
        observer.counter.count(optimizer)
    sent = []
    FinalWeights(SimpleNamespace(send=sent.append, flush=lambda: None)).watch()
    for action in actions:
        action()
    assert not sent
    ending.succeeded.emit()
    assert sent == ["weights_saved"] * is_reported


def test_a_save_that_fails_is_not_followed_by_its_event(monkeypatch, tmp_path):
    saved = []
    monkeypatch.setattr(observer.after_save, "subscribers", ())
    observer.after_save.subscribe(lambda file, value: saved.append(file.name))
    with pytest.raises(RuntimeError, match="does not exist"):
        torch.save(MODEL.state_dict(), tmp_path / "missing" / "first.pt")
    torch.save(MODEL.state_dict(), tmp_path / "second.pt")
    assert saved == ["second.pt"]

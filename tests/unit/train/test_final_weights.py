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


def saves_safetensors(tensors):
    def save():
        pytest.importorskip("safetensors.torch").save_file(tensors, "out.safetensors")
        observer.after_save.emit("out.safetensors", None)

    return save


def starts_metadata():
    observer.before_write.emit("out/.metadata.tmp", 0)


def saves_checkpoint(tensors):
    def save():
        pytest.importorskip("torch.distributed.checkpoint").save(tensors, checkpoint_id="out", no_dist=True)
        starts_metadata()

    return save


WEIGHTS = saves(MODEL.state_dict())
CHECKPOINT = saves_checkpoint(MODEL.state_dict())
PREDICTIONS = {"predictions": torch.ones(100, 8)}


@pytest.mark.parametrize(
    ("actions", "is_reported"),
    [
        pytest.param([commit, WEIGHTS], True, id="weights"),
        pytest.param([commit, WEIGHTS, saves({"loss": 0.1})], True, id="weights and then metrics"),
        pytest.param([commit, saves({"model": MODEL, "optimizer": OPTIMIZERS[0].state_dict()})], True, id="state"),
        pytest.param([commit, saves_safetensors(MODEL.state_dict())], True, id="safetensors"),
        pytest.param([commit, saves_safetensors(PREDICTIONS)], False, id="predictions in safetensors"),
        pytest.param([commit, CHECKPOINT], True, id="distributed checkpoint"),
        pytest.param([commit, saves_checkpoint(PREDICTIONS)], False, id="predictions in a distributed checkpoint"),
        pytest.param([commit, starts_metadata], False, id="failed distributed checkpoint"),
        pytest.param([commit, WEIGHTS, commit], False, id="before the last commit"),
        pytest.param([WEIGHTS], False, id="without a commit"),
        pytest.param([commit, saves({"loss": torch.ones(3)}, "model.pt")], False, id="metrics"),
        pytest.param([commit, saves(PREDICTIONS)], False, id="predictions"),
        pytest.param([commit, saves({"optimizer": OPTIMIZERS[0].state_dict(), "step": 9})], False, id="no model"),
        pytest.param([commit, saves(OPTIMIZERS[0].state_dict())], False, id="optimizer"),
        pytest.param([commit, saves(MODEL.state_dict(), io.BytesIO())], False, id="buffer"),
        pytest.param([commit, in_background(WEIGHTS), in_background(CHECKPOINT)], False, id="earlier step"),
    ],
)
@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
def test_report(monkeypatch, tmp_path, actions, is_reported):
    monkeypatch.chdir(tmp_path)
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

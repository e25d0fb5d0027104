"""The pattern that slurm-ft suggests matches the script's checkpoint, and the next one."""

import io
from unittest.mock import Mock

import pytest

from slurm_ft.core.preset import Preset, find_checkpoint
from slurm_ft.core.protection import Setup, StateDescription, assess
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.monitors.own_saves import Content, OwnSave, SaveWatcher, content_of, is_half_as_large


@pytest.mark.parametrize(
    ("first", "later", "content", "pattern"),
    [
        ("runs/2026-12-28/last.pth", "runs/2026-12-29/last.pth", Content.STATE, "last.pth"),
        ("out/ckpt_000100.pt", "out/ckpt_000200.pt", Content.STATE, "ckpt_{step}.pt"),
        ("out/r50_epoch1_0.93.pt", "out/r50_epoch2_0.5.pt", Content.STATE, "r*_epoch{epoch}_*.pt"),
        ("out/checkpoint0000.pth", "out/checkpoint0001.pth", Content.STATE, "checkpoint*.pth"),
        ("out/0100.pt", "out/0200.pt", Content.STATE, "out/{step}.pt"),
        ("out/step-100/model-100.pt", "out/step-200/model-200.pt", Content.STATE, "step-{step}/model-*.pt"),
        ("out/step_100/optimizer.bin", "out/step_200/optimizer.bin", Content.PART, "step_{step}"),
        ("out/checkpoint-25/__0_0.distcp", "out/checkpoint-50/__0_0.distcp", Content.PART, "checkpoint-*"),
        ("ckpts/100/__0_0.distcp", "ckpts/200/__0_0.distcp", Content.PART, "ckpts/{step}"),
        ("out/[a]$b.pt", "out/[a]$b.pt", Content.WEIGHTS, "*a*b.pt"),
        ("optimizer.pt", "optimizer.pt", Content.PART, "optimizer.pt"),
    ],
)
def test_pattern(tmp_path, monkeypatch, first, later, content, pattern):
    monkeypatch.chdir(tmp_path)
    assert OwnSave(str(tmp_path / first), content, 100).pattern == pattern
    assert not Preset(checkpoints=(pattern,)).problems()
    assert find_checkpoint((pattern,), str(tmp_path / first)) and find_checkpoint((pattern,), str(tmp_path / later))


def test_statement_suggests_the_pattern_and_no_resume_flag():
    lines = assess([StateDescription(), StateDescription(pattern="ckpt_{step}.pt")], Setup(ranks=2)).lines()
    assert "; pass --checkpoints 'ckpt_{step}.pt', and --resume-args with its own option for resuming" in lines[1]


def test_checkpoint_is_told_from_other_files_and_followed_to_its_name(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    model = torch.nn.Linear(8, 8)
    optimizer = torch.optim.SGD(model.parameters())
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
    monkeypatch.setattr(observer, "counter", observer.StepCounter())
    saves = []
    watcher = SaveWatcher(saves.append, is_wanted=lambda: False)

    def step(**files):
        for name, saved in files.items():
            watcher.before_save(tmp_path / name, saved)
            (tmp_path / name).touch()
        watcher.before_update(optimizer, observer.counter.count(optimizer))
        return [(save.path.removeprefix(f"{tmp_path}/"), save.content) for save in saves[-1:]]

    step()
    assert step(losses={"loss": torch.zeros(3)}, samples=torch.zeros(1000)) == []
    assert step(weights=model.state_dict()) == [("weights", Content.WEIGHTS)]
    assert step(best=state, last=state, weights=model) == [("last", Content.STATE)]
    for file, target in ((tmp_path / "tmp", "renamed.pt"), (io.BytesIO(), "buffered.pt")):
        watcher.before_save(file, state)
        watcher.before_rename(str(tmp_path / "tmp"), str(tmp_path / target))
        (tmp_path / target).touch()
        assert step() == [(target, Content.STATE)]


def test_saving_one_tensor_does_not_read_all_weights(monkeypatch):
    """torch.distributed.checkpoint calls torch.save() for each tensor."""
    torch = pytest.importorskip("torch")
    numel = Mock(return_value=4)
    weights = [Mock(numel=numel) for _ in range(100)]
    monkeypatch.setattr(observer, "counter", Mock(optimizers={0: Mock(param_groups=[{"params": weights}])}))

    assert content_of(torch.zeros(4)) is Content.OTHER
    assert not numel.called
    assert not is_half_as_large(torch.zeros(4), weights)
    assert numel.call_count == 3
    assert content_of({"half": torch.zeros(200)}) is Content.WEIGHTS
    assert content_of({"less": torch.zeros(199)}) is Content.OTHER

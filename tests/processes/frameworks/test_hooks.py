"""The adapters with frameworks whose private hooks have changed, in one process."""

import importlib
import math
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytest.importorskip("lightning")

from slurm_ft.train.single_replica.adapters import protector  # noqa: E402
from slurm_ft.train.single_replica.adapters import trainer as trainer_adapter  # noqa: E402
from slurm_ft.train.single_replica.adapters.trainer_replay import TrainerReplay  # noqa: E402
from tests.processes.frameworks import in_process  # noqa: E402
from tests.processes.frameworks.in_process import FAILS_AFTER, SAVE_EVERY, SCRIPTS, STEPS, Killed, for_scripts  # noqa: E402

script = in_process.script  # the fixture

pytestmark = pytest.mark.filterwarnings("ignore")  # both frameworks warn about any training this small


@for_scripts(*SCRIPTS)
def test_unknown_version_with_the_same_hooks_loses_no_update(script, monkeypatch):
    for package in ("transformers", "lightning.pytorch"):
        monkeypatch.setattr(importlib.import_module(package), "__version__", "6.0.0")
    script.fail()
    weights = script.attempt()
    assert script.steps == [8, 9, 10]
    (stated,) = script.sent("protection")[-1]["states"]
    assert stated["jit"] and stated["own_checkpoints"] and not stated["reason"]
    assert {packet["total_steps"] for packet in script.sent("progress") if packet.get("step")} == {STEPS}
    assert weights == script.undisturbed()


@pytest.mark.parametrize(
    ("script", "expected"),
    [("trainer", [2]), ("lightning", [0, 1, 2])],  # ModelCheckpoint saves among the hooks, and Trainer after them
    indirect=["script"],
)
def test_state_is_captured_once_unless_hooks_may_need_a_stage(script, expected, monkeypatch):
    stages = {step: [] for step in range(1, STEPS + 1)}
    commit = protector.JitStore.commit

    def record(store, step, stage):
        stages[step].append(stage)
        commit(store, step, stage)

    monkeypatch.setattr(protector.JitStore, "commit", record)
    script.attempt()
    assert stages[SAVE_EVERY - 1] == [protector.STEP_DONE]
    assert stages[SAVE_EVERY] == expected


@for_scripts("trainer")
def test_progress_bar_that_fails_loses_no_update(script, monkeypatch):
    def update(bar, steps):
        if script.attempts == 1 and script.steps[-1] == FAILS_AFTER:
            raise Killed

    monkeypatch.setattr(transformers.trainer_callback.tqdm, "update", update)
    assert script.attempt(disable_tqdm=False) is None
    weights = script.attempt(disable_tqdm=False)
    assert script.steps == [8, 9, 10]
    assert weights == script.undisturbed()


def rename_parameter(script):
    handler = transformers.trainer_callback.CallbackHandler
    call_event = handler.call_event
    script.monkeypatch.setattr(
        handler, "call_event", lambda self, name, *args, **kw: call_event(self, name, *args, **kw)
    )


def bypass_step_end(script):
    handler = transformers.trainer_callback.CallbackHandler
    script.rename(handler, "call_event", (handler, "on_step_end"))


def bypass_train_begin(script):
    handler = transformers.trainer_callback.CallbackHandler
    script.rename(handler, "call_event", (handler, "on_train_begin"))


def bypass_training_step(script):
    script.rename(script.module.Trainer, "training_step", (script.module.Trainer, script.epoch_loop))


def rename_variable(script):
    script.monkeypatch.setattr(trainer_adapter.patches, "LOOP_VARIABLES", ("name_that_the_loop_has_dropped",))


def bypass_advance(script):
    loop = script.pl.loops._TrainingEpochLoop
    script.rename(loop, "advance", (loop, "run"))


def remove_advance(script):
    bypass_advance(script)
    script.monkeypatch.delattr(script.pl.loops._TrainingEpochLoop, "advance")


def bypass_run_stage(script):
    script.rename(script.pl.Trainer, "_run_stage", (script.pl.Trainer, "_run"))


def bypass_batch_end(script):
    hook = 'call._call_lightning_module_hook(trainer, "on_train_batch_end", '
    script.rewrite(script.pl.loops._TrainingEpochLoop, "advance", hook, "trainer.lightning_module.on_train_batch_end(")


@pytest.mark.parametrize(
    ("script", "change", "reason"),
    [
        ("trainer", rename_parameter, "call_event has other parameters"),
        ("trainer", bypass_train_begin, "does not begin as expected"),
        ("trainer", bypass_step_end, "call_event for on_step_end"),
        ("trainer", bypass_training_step, "Trainer.training_step"),
        ("trainer", rename_variable, "does not begin as expected"),
        ("lightning", remove_advance, "advance does not exist"),
        ("lightning", bypass_advance, "_TrainingEpochLoop.advance"),
        ("lightning", bypass_run_stage, "Trainer._run_stage"),
        ("lightning", bypass_batch_end, "for on_train_batch_end"),
    ],
    indirect=["script"],
)
def test_changed_hook_leaves_the_frameworks_checkpoints(script, change, reason, capsys):
    change(script)
    script.fail()
    script.request_save(8)
    weights = script.attempt()
    assert script.steps == [6, 7, 8, 9, 10]
    assert [(saved["step"], saved["error"]) for saved in script.answers()] == [(8, "")]
    (stated,) = script.sent("protection")[-1]["states"]
    assert stated["resumes"] and not stated["jit"] and reason in stated["reason"]
    assert capsys.readouterr().err.count(f"repeats the steps since then; {stated['remedy']}") == 1
    assert weights == script.undisturbed()


@pytest.mark.parametrize(
    ("script", "change"), [("trainer", bypass_training_step), ("lightning", bypass_advance)], indirect=["script"]
)
def test_hook_that_changes_between_attempts_ends_the_replay(script, change):
    script.fail()
    change(script)
    with pytest.raises(RuntimeError, match="the next attempt uses the last ordinary checkpoint"):
        script.attempt()
    weights = script.attempt()
    assert script.steps == [6, 7, 8, 9, 10]
    assert weights == script.undisturbed()


@for_scripts("trainer")
def test_final_checkpoint_is_not_trained_further(script):
    rename_parameter(script)
    first, second = map(type(script).attempt, [script] * 2)  # from one line, which identifies the training
    assert first == second
    assert script.steps == []


@for_scripts("trainer")
def test_requested_checkpoint_can_resume_although_the_script_saves_only_models(script):
    script.request_save(3)
    script.attempt(save_only_model=True)
    assert [path.parent.name for path in script.folder.glob("out/*/optimizer.pt")] == ["checkpoint-3"]


@for_scripts("trainer", "lightning")
def test_failed_request_does_not_stop_training(script, monkeypatch):
    save = torch.save

    def save_to_full_disk(*args, **kwargs):
        if script.steps[-1] == 3:
            raise OSError("No space left on device")
        save(*args, **kwargs)

    monkeypatch.setattr(torch, "save", save_to_full_disk)
    script.request_save(3)
    weights = script.attempt()
    (saved,) = script.answers()
    assert "No space left" in saved["error"] and not saved["wrote"]
    assert weights == script.undisturbed()


@for_scripts("trainer", "lightning")
def test_progress_has_the_loss_that_the_framework_logs(script):
    script.attempt()
    reported = {fields["step"]: fields["loss"] for fields in script.sent("progress") if fields.get("step")}
    assert reported == {step: script.logged.get(step) for step in range(1, STEPS + 1)}


@for_scripts("lightning")
def test_nan_in_an_epochs_mean_does_not_mark_later_steps_as_diverged(script, monkeypatch):
    log = script.pl.LightningModule.log

    def log_mean(module, name, value):
        log(module, name, math.nan if module.global_step == 1 else value, on_step=False, on_epoch=True)

    monkeypatch.setattr(script.pl.LightningModule, "log", log_mean)
    script.attempt()
    reported = {fields["step"]: fields["loss"] for fields in script.sent("progress") if fields.get("step")}
    second_epoch = range(5, 9)
    assert [reported[step] for step in second_epoch] == [2 * script.logged[step] for step in second_epoch]


def test_snapshot_overlaps_the_passes_of_deepspeed():
    """Accelerate calls the engine's `step` within Trainer's `training_step`."""
    calls = []

    class Engine(torch.nn.Module):
        def step(self):
            calls.append("update")

    def training_step():
        calls.append("passes")
        trainer.model_wrapped.step()

    trainer = SimpleNamespace(model_wrapped=Engine(), accelerator=SimpleNamespace(sync_gradients=True))
    protector = SimpleNamespace(replaying=False, begin_update=lambda: calls.append("wait"))
    replay = TrainerReplay(None, trainer, SimpleNamespace(protector=protector))
    replay._updates_in_backward = True
    for _ in range(2):
        replay.forward_backward(training_step)
    assert calls == ["passes", "wait", "update"] * 2

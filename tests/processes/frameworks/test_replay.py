"""The replay leaves no trace in the declared state. In one process, against the framework without slurm-ft."""

import datetime
import itertools

import pytest

from tests.processes.frameworks import in_process, interruptions
from tests.processes.frameworks.in_process import for_scripts, torch
from tests.processes.frameworks.interruptions import Refused, kill, lose_all_ranks
from tests.processes.frameworks.script_variants import lightning_training, with_hook

from slurm_ft.run_folder.submission import Submission  # isort: skip
from slurm_ft.train import notices  # isort: skip
from slurm_ft.train.recovery.resume import Recovery  # isort: skip
from slurm_ft.train.state import fingerprint, tensor_bytes  # isort: skip
from slurm_ft.train.single_replica.state import rank_state  # isort: skip
from slurm_ft.train.state.errors import InvalidState  # isort: skip

pytestmark = pytest.mark.filterwarnings("ignore")
script = in_process.script
refusals_raise = interruptions.refusals_raise
BOTH = for_scripts("trainer", "lightning")


@pytest.fixture(autouse=True)
def as_in_a_large_model(monkeypatch):
    """The cheap samples of a large model miss most of its tensors."""
    monkeypatch.setattr(tensor_bytes, "spread", lambda tensors: tensors[:1])


@pytest.fixture
def dropout(monkeypatch):
    monkeypatch.setattr(in_process.Net, "noise", 0.5)


def optimizer_of(trainer):
    return trainer.optimizers[0] if hasattr(trainer, "optimizers") else trainer.optimizer


def initialize(callback, model, trainer):
    model.bias.data.fill_(1)


def shrink(callback, model, trainer):
    model.bias.data *= 0.9999  # less than a fingerprint shows


def reset_optimizer(callback, model, trainer):
    optimizer_of(trainer).state.clear()


@BOTH
@pytest.mark.parametrize(("moment", "hook"), [("train", initialize), ("epoch", shrink), ("epoch", reset_optimizer)])
@pytest.mark.parametrize(("fail", "first_step"), [(in_process.Script.fail, 8), (lose_all_ranks, 6)])
def test_what_a_repeated_hook_changes_is_loaded_again(script, dropout, moment, hook, fail, first_step):
    with_hook(script, moment, hook)
    fail(script)
    weights = script.attempt()
    assert script.steps == list(range(first_step, 11))
    assert weights == script.undisturbed()
    assert "the state was loaded again" in str(script.sent("note"))


@BOTH
def test_state_that_the_interrupted_step_has_changed_is_not_resumed(script, dropout):
    with_hook(script, "step", shrink)
    script.fail()
    with pytest.raises(RuntimeError, match=r"changes model.*bias outside of its update"):
        script.attempt()
    weights = script.attempt()
    assert script.steps[0] == 6
    assert weights == script.undisturbed()


@BOTH
def test_weights_that_the_next_epoch_has_changed_are_not_saved(script, dropout):
    with_hook(script, "epoch", shrink)
    script.actions[9] = kill
    with pytest.raises(InvalidState, match="changed parameters outside of the optimizer step"):
        script.attempt()
    assert script.attempt() == script.undisturbed()


@BOTH
def test_forced_resume_lets_a_start_hook_change_the_weights(script, monkeypatch):
    script.fail()
    monkeypatch.setattr(Submission, "force_resume", property(lambda _: True, lambda *_: None))
    seen = []
    with_hook(script, "train", initialize)
    with_hook(script, "step", lambda callback, model, trainer: seen.append(model.bias.item()))
    script.attempt()
    assert (script.steps, seen[:2]) == ([8, 9, 10], [1, 1])
    assert "as --force-resume allows" in notices._warnings["start_hook"]


@BOTH
@pytest.mark.parametrize(
    ("moment", "error", "message"),
    [("train", Refused, "has overwritten the restored weights"), ("epoch", RuntimeError, "cannot be loaded again")],
)
def test_training_does_not_go_on_if_the_second_load_fails(script, monkeypatch, moment, error, message):
    monkeypatch.setattr(Recovery, "reload", lambda recovery: None)
    with_hook(script, moment, initialize)
    script.fail()
    with pytest.raises(error, match=message):
        script.attempt()
    assert script.steps == []


class Plain:
    def train_dataloader(self):
        return torch.utils.data.DataLoader(in_process.DATA, 8)


class ShrinksLast(Plain):
    def on_train_epoch_end(self):
        self.net.bias.data *= 0.9


@for_scripts("lightning")
def test_checkpoint_that_follows_a_change_of_the_weights_is_not_replayed(script):
    script.train = lightning_training(script, ShrinksLast)
    lose_all_ranks(script)
    assert script.attempt() == script.undisturbed()


class SecondPhase(Plain):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.optimizers = [torch.optim.Adam(self.parameters(), 0.01)]


@for_scripts("lightning")
def test_replaced_optimizer_resumes_from_the_checkpoint(script):
    script.train = lightning_training(script, SecondPhase)
    script.fail()
    assert "has replaced an optimizer" in notices._warnings["jit_state"]
    weights = script.attempt()
    assert script.steps == list(range(5, 13))
    assert weights == script.undisturbed()


class NewOptimizerOfTheSameKind(Plain):
    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.trainer.optimizers = [torch.optim.SGD(self.parameters(), 0.01, momentum=0.9)]


@for_scripts("lightning")
@pytest.mark.parametrize("step", [5, 7, 9, 11])
def test_new_optimizer_of_the_same_kind_loses_no_update(script, dropout, step):
    script.train = lightning_training(script, NewOptimizerOfTheSameKind)
    script.actions[step] = kill
    assert script.attempt() is None
    weights = script.attempt()
    assert script.steps[0] == step
    assert weights == script.undisturbed()


@for_scripts("trainer")
def test_replaced_scheduler_resumes_from_the_checkpoint(script):
    def replace(callback, model, trainer):
        if trainer.state.global_step == 6:
            trainer.lr_scheduler = torch.optim.lr_scheduler.ExponentialLR(trainer.optimizer, 0.5)

    with_hook(script, "step", replace)
    script.fail()
    assert script.attempt() == script.undisturbed()


class Decays(Plain):
    scale = torch.tensor(1.0)

    def decay(self, *args):
        self.scale = self.scale * 0.9

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = {"scale": self.scale, "time": datetime.datetime.now()}

    def on_load_checkpoint(self, checkpoint):
        self.scale = checkpoint["own"]["scale"]


class DecaysByStep(Decays):
    on_train_batch_start = Decays.decay


class DecaysByEpoch(Decays):
    on_train_epoch_start = Decays.decay


class Logs(Plain):
    """Saves entries that change, and that it does not load. Its clock is too coarse to differ in two calls."""

    clock = itertools.count()
    time = "0"

    def on_before_backward(self, loss):
        Logs.time = str(next(self.clock))
        self.log("loss", loss)

    def on_save_checkpoint(self, checkpoint):
        checkpoint.update(time=Logs.time, loss=self.trainer.callback_metrics["loss"])


class SavesGenerator(Plain):
    def on_save_checkpoint(self, checkpoint):
        checkpoint["rng"] = torch.get_rng_state()

    def on_load_checkpoint(self, checkpoint):
        torch.set_rng_state(checkpoint["rng"])


class History(Plain):
    def __init__(self):
        super().__init__()
        self.history = []

    def on_train_batch_start(self, batch, index):
        self.history.append(index)
        self.scale = 1 / len(self.history)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["history"] = self.history

    def on_load_checkpoint(self, checkpoint):
        self.history = checkpoint.get("history")


class DefersLoad(Decays):
    on_train_batch_end = Decays.decay

    def on_load_checkpoint(self, checkpoint):
        self.pending = checkpoint["own"]["scale"]

    def on_train_epoch_start(self):
        self.scale = vars(self).pop("pending", self.scale)


class CannotSaveBeforeStart(DecaysByEpoch):
    def on_train_start(self):
        self.started = "today"

    def on_save_checkpoint(self, checkpoint):
        super().on_save_checkpoint(checkpoint)
        checkpoint["started"] = self.started


class RebuildsLayer(DecaysByStep):
    def on_load_checkpoint(self, checkpoint):
        super().on_load_checkpoint(checkpoint)
        self.net.bias = torch.nn.Parameter(torch.zeros(1))


class LargeBuffer(Plain):
    def setup(self, stage):
        self.register_buffer("queue", torch.ones(rank_state.MAX_BYTES))

    def on_train_batch_start(self, batch, index):
        self.queue[7] *= 0.9
        self.scale = self.queue[7].item()


@for_scripts("lightning")
@pytest.mark.parametrize(
    ("module_class", "reloads"),
    [
        (Plain, 0),
        (Decays, 0),
        (SavesGenerator, 0),
        (Logs, 0),
        (History, 0),
        (DefersLoad, 0),
        (DecaysByEpoch, 1),
        (CannotSaveBeforeStart, 1),
        (LargeBuffer, 1),
    ],
)
def test_module_loses_no_update(script, dropout, monkeypatch, module_class, reloads):
    calls = []
    reload = Recovery.reload
    monkeypatch.setattr(Recovery, "reload", lambda recovery: calls.append(reload(recovery)))
    script.train = lightning_training(script, module_class)
    script.fail()
    weights = script.attempt()
    assert (script.steps, len(calls)) == (list(range(8, 13)), reloads)
    assert weights == script.undisturbed()


@for_scripts("lightning")
@pytest.mark.parametrize(
    ("module_class", "saved", "failing"), [(DecaysByStep, 4, 8), (DecaysByStep, 6, 8), (DecaysByEpoch, 8, 9)]
)
def test_entry_that_runs_ahead_resumes_from_the_checkpoint(script, module_class, saved, failing):
    script.train = lightning_training(script, module_class)
    if saved % 4:  # within an epoch
        script.request_save(saved)
    script.actions[failing] = kill
    assert script.attempt() is None
    with pytest.raises(RuntimeError, match=r"changes own\.scale outside of its update"):
        script.attempt()
    weights = script.attempt()
    assert script.steps[0] == saved + 1
    assert weights == script.undisturbed()
    assert not script.sent("protection")[-1]["states"][0]["jit"]


@for_scripts("lightning")
def test_second_load_that_replaces_a_parameter_is_given_up(script):
    script.train = lightning_training(script, RebuildsLayer)
    script.request_save(6)
    lose_all_ranks(script)
    with pytest.raises(RuntimeError, match=r"net\.bias, which cannot be loaded again"):
        script.attempt()
    assert script.attempt() == script.undisturbed()


@BOTH
def test_epoch_hook_after_the_first_update_does_not_end_the_protection(script):
    with_hook(script, "epoch", shrink)
    script.actions[4] = kill
    assert script.attempt() is None
    script.fail()
    script.attempt()
    assert script.steps == [8, 9, 10]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(3, 2), (512, 512)])
def test_checksum_shows_any_change(dtype, shape):
    weight = torch.randn(shape, generator=torch.Generator().manual_seed(0)).to(dtype)
    one_bit = weight.clone()
    tensor_bytes.as_bytes(one_bit)[4] ^= 1
    variants = [weight, one_bit, -weight, weight / 2, weight[[1, 0, *range(2, len(weight))]]]
    assert len(set(map(fingerprint.checksum, variants))) == len(variants)
    assert fingerprint.checksum(weight.clone()) == fingerprint.checksum(weight)
    assert fingerprint.checksum(weight.flatten()[1:]) == fingerprint.checksum(weight.flatten()[1:].clone())

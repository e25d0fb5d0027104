"""Checkpoints that lack a part of the training state: the optimizer, or what callbacks change. In one process."""

import importlib
import os

import pytest

from tests.processes.frameworks import in_process
from tests.processes.frameworks.in_process import for_scripts, torch, transformers
from tests.processes.frameworks.interruptions import healed, lose_all_ranks
from tests.processes.frameworks.script_variants import Annealed, lightning_training

from slurm_ft.train.single_replica.adapters import checkpoint_files  # isort: skip
from slurm_ft.train.recovery import saver  # isort: skip

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore")]
script = in_process.script
ONLY_MODEL = {"save_only_model": True, "save_steps": 2}


def request_saves(script, *steps):
    for step in steps:
        script.actions[step] = lambda step=step: saver.local_saver().receive_request({"id": f"request-{step}"})


def saved_steps(script):
    return sorted(int(name.rpartition("-")[2]) for name in os.listdir(script.folder / "out"))


def lacking(script):
    return script.protectors[0].lacking


@pytest.mark.parametrize("name", ["optimizer.pt", "optimizer.bin", "optimizer_0", "global_step7"])
def test_trainer_checkpoint_needs_an_optimizer(tmp_path, name):
    (tmp_path / "trainer_state.json").write_text('{"global_step": 7}')
    torch.save({}, tmp_path / "scheduler.pt")
    assert checkpoint_files.trainer_step(tmp_path) is None
    torch.save({}, tmp_path / name) if "." in name else (tmp_path / name).mkdir()
    assert checkpoint_files.trainer_step(tmp_path) == 7


@for_scripts("trainer")
@pytest.mark.parametrize(("requested", "limit", "kept"), [(3, 1, [3, 6]), (4, 1, [4, 6]), (3, None, [2, 3, 4, 6])])
def test_weights_neither_resume_nor_displace_a_complete_checkpoint(script, monkeypatch, requested, limit, kept):
    options = ONLY_MODEL | {"save_total_limit": limit}
    request_saves(script, requested)
    lose_all_ranks(script, **options)
    assert saved_steps(script) == kept
    monkeypatch.setenv("SLURM_FT_SUBMISSION", "another")
    weights = script.attempt(resume=True, **options)
    assert (healed(script), lacking(script)) == ([("disk", requested)], [])
    assert weights == script.undisturbed()


@for_scripts("trainer")
@pytest.mark.parametrize(("only_model", "kept"), [(True, [8, 9, 10]), (False, [8, 10])])
def test_requested_checkpoints_take_no_place_in_the_rotation(script, only_model, kept):
    request_saves(script, 3, 5, 7, 9)
    script.attempt(save_only_model=only_model, save_steps=2, save_total_limit=2)
    assert saved_steps(script) == kept


def test_rotation_keeps_the_best_checkpoint(tmp_path):
    for step in range(1, 5):
        (tmp_path / f"checkpoint-{step}").mkdir()
    checkpoint_files.rotate(str(tmp_path), 1, str(tmp_path / "checkpoint-1"), str(tmp_path / "checkpoint-3"))
    assert sorted(os.listdir(tmp_path)) == ["checkpoint-1", "checkpoint-3", "checkpoint-4"]


@for_scripts("trainer")
def test_weights_are_not_paired_with_the_optimizer_of_an_earlier_run(script):
    script.out = "plain"
    with script.monkeypatch.context() as patch:
        patch.setenv("SLURM_FT_ADAPTERS", "0")
        script.attempt(learning_rate=0.5)
    lose_all_ranks(script, save_only_model=True)
    assert script.attempt(save_only_model=True) == script.undisturbed()


@for_scripts("trainer")
def test_new_run_starts_from_weights_as_trainer_does(script):
    start = str(script.folder / "out" / "checkpoint-4")
    with script.monkeypatch.context() as patch:
        patch.setenv("SLURM_FT_ADAPTERS", "0")
        script.attempt(**ONLY_MODEL)
        expected = script.attempt(resume=start)
    assert script.attempt(resume=start) == expected
    assert lacking(script) == ["the optimizer"]


@for_scripts("trainer")
@pytest.mark.parametrize(("interval", "expected"), [(5, ["the reference model"]), (6, [])])
def test_reference_model_is_named_once_it_has_been_synchronized(script, monkeypatch, interval, expected):
    monkeypatch.setattr(transformers.TrainingArguments, "sync_ref_model", True, raising=False)
    monkeypatch.setattr(transformers.TrainingArguments, "ref_model_sync_steps", interval, raising=False)
    monkeypatch.setattr(script.module.Trainer, "ref_model", torch.nn.Linear(4, 1), raising=False)
    lose_all_ranks(script)
    script.attempt()
    assert lacking(script) == expected


class OverwritesWithWeights:
    train_dataloader = Annealed.train_dataloader

    def on_train_batch_end(self, *_):
        if self.global_step in (6, 7):
            path = os.path.join(self.trainer.checkpoint_callback.dirpath, "own.ckpt")
            self.trainer.save_checkpoint(path, weights_only=self.global_step == 7)


@for_scripts("lightning")
def test_weights_at_the_path_of_a_complete_checkpoint_do_not_displace_it(script):
    script.train = lightning_training(script, OverwritesWithWeights)
    lose_all_ranks(script)
    assert "optimizer_states" not in torch.load(script.folder / "out" / "own.ckpt")
    weights = script.attempt()
    assert healed(script) == [("disk", 6)]
    assert weights == script.undisturbed()


class Shuffled(Annealed):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(in_process.DATA, 8, shuffle=True)


class Validated(Annealed):
    val_dataloader = Annealed.train_dataloader

    def validation_step(self, batch, index):
        self.log("val_loss", self.net(**batch)["loss"])


@for_scripts("lightning")
@pytest.mark.parametrize(
    ("module_class", "noise", "expected"),
    [(Validated, 0.0, []), (Annealed, 0.5, ["the RNG states"]), (Shuffled, 0.0, ["the order of the data"])],
)
def test_checkpoint_without_small_state_names_what_training_uses(script, monkeypatch, module_class, noise, expected):
    monkeypatch.setattr(in_process.Net, "noise", noise)
    script.train = lightning_training(script, module_class)
    lose_all_ranks(script, after=6)
    script.attempt()
    assert lacking(script) == expected


CALLBACKS = {
    "swa": lambda callbacks: callbacks.StochasticWeightAveraging(0.01, 2, annealing_epochs=3),
    "backbone": lambda callbacks: callbacks.BackboneFinetuning(1, train_bn=False),
    "pruning": lambda callbacks: callbacks.ModelPruning("l1_unstructured", amount=0.2),
    "masks": lambda callbacks: callbacks.ModelPruning(
        "random_unstructured",
        amount=0.2,
        use_global_unstructured=False,
        make_pruning_permanent=False,
        use_lottery_ticket_hypothesis=False,
    ),
}


def changing_training(script, callback, normalizes):
    """Returns a `train` of four epochs of four steps, with shuffling, dropout and a schedule."""

    class Module(script.pl.LightningModule):
        def __init__(self):
            super().__init__()
            norm = torch.nn.BatchNorm1d(4) if normalizes else torch.nn.Tanh()
            self.backbone = torch.nn.Sequential(torch.nn.Linear(4, 4), norm, torch.nn.Dropout())
            self.net = in_process.Net(4, 1)

        def training_step(self, batch, index):
            if not any(each.replaying for each in script.protectors):
                script.before_step(self.global_step + 1)
            return self.net(self.backbone(batch["x"]))["loss"]

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], 0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    def train(folder):
        callbacks = [CALLBACKS[callback](script.pl.callbacks), script.pl.callbacks.ModelCheckpoint(folder)]
        trainer = script.pl.Trainer(max_epochs=4, logger=False, callbacks=callbacks, enable_progress_bar=False)
        module = Module()
        trainer.fit(module, torch.utils.data.DataLoader(in_process.DATA, 8, shuffle=True))
        module.weight = torch.cat([tensor.flatten() for tensor in module.state_dict().values()])
        return module

    return train


@for_scripts("lightning")
@pytest.mark.parametrize(
    ("callback", "normalizes", "resumed"),
    [
        ("swa", False, [4, 6, 8, 12, 16]),
        ("swa", True, [4, 6, 8, 12, 17]),
        ("backbone", True, [4, 6, 8, 12, 16]),
        ("pruning", False, [6, 6, 12, 12]),
        ("masks", True, [6, 6, 12, 12]),
    ],
)
def test_changes_between_epochs_resume_exactly(script, callback, normalizes, resumed):
    """Failures follow the end of an epoch, requests within an epoch and at its last step, and the end of training."""
    script.train = changing_training(script, callback, normalizes)

    def kill():
        raise in_process.Killed

    script.actions = dict.fromkeys((5, 7, 10, 14), kill)
    request_saves(script, 6, 12)
    results = list(map(type(script).attempt, [script] * 6))
    assert [step for _, step in healed(script)] == resumed
    assert lacking(script) == []
    assert results == [None] * 4 + [script.undisturbed()] * 2


class ReadsOwnBatches:
    def train_dataloader(self):
        return torch.utils.data.DataLoader(in_process.DATA, 4)

    def training_step(self, dataloader_iter):
        self.before_step(self.global_step + 1)
        return sum(self.net(**next(dataloader_iter)[0])["loss"] for _ in range(2))


@for_scripts("lightning")
def test_step_that_reads_its_own_batches_resumes_within_an_epoch(script):
    module_class = type("Module", (ReadsOwnBatches,), {"before_step": staticmethod(script.before_step)})
    script.train = lightning_training(script, module_class)
    request_saves(script, 6)
    script.fail()
    weights = script.attempt()
    assert (healed(script), lacking(script)) == ([("disk", 6)], [])
    assert weights == script.undisturbed()


class DependsOnEpoch(Annealed):
    def on_train_epoch_start(self):
        self.scale = 1 / (1 + self.current_epoch)


@for_scripts("lightning")
def test_max_steps_adds_no_empty_epoch_to_a_checkpoint_without_small_state(script):
    script.train = lightning_training(script, DependsOnEpoch, max_steps=10)
    lose_all_ranks(script, after=6)
    assert script.attempt() == script.undisturbed()


class Averaged(Annealed):
    def configure_callbacks(self):
        return CALLBACKS["swa"](importlib.import_module("lightning.pytorch.callbacks"))


@for_scripts("lightning")
def test_last_checkpoint_without_small_state_ends_with_the_averaged_weights(script):
    script.train = lightning_training(script, Averaged)
    first, second = map(type(script).attempt, [script] * 2)
    assert script.steps == []
    assert second == first

"""Fingerprints, and what the adapters do when a resume differs from what was saved. In one process."""

import collections
import copy
import csv
import errno
import functools
import os
import shutil
import time
from types import SimpleNamespace

import pytest

from tests.processes.frameworks import in_process, interruptions
from tests.processes.frameworks.in_process import for_scripts, torch
from tests.processes.frameworks.interruptions import Refused, healed, kill, lose_all_ranks
from tests.processes.frameworks.script_variants import Annealed, lightning_training, with_hook

from slurm_ft.train import notices  # isort: skip
from slurm_ft.train.single_replica.adapters import script_attributes  # isort: skip
from slurm_ft.train.single_replica import opening  # isort: skip
from slurm_ft.train.state import datasets, fingerprint  # isort: skip
from slurm_ft.util import private  # isort: skip

refusals_raise = interruptions.refusals_raise  # the fixture

pytestmark = pytest.mark.filterwarnings("ignore")
script = in_process.script
WEIGHT = torch.randn(64, 32, generator=torch.Generator().manual_seed(0))


def of(*shards):
    return fingerprint.combine(fingerprint.of_rank({"model.0.weight": shard}) for shard in shards)


@pytest.mark.parametrize(
    "shards",
    [
        WEIGHT.chunk(3),
        [WEIGHT, WEIGHT],
        [torch.cat([WEIGHT.flatten(), torch.zeros(7)])],
        [WEIGHT.bfloat16()],
        [WEIGHT.half().float()],
    ],
)
def test_fingerprint_ignores_sharding_replication_padding_and_casts(shards):
    assert fingerprint.differences(of(WEIGHT), of(*shards)) == []


@pytest.mark.parametrize("scale", [1, 1e-12])
@pytest.mark.parametrize("change", [lambda w: w * 1.01, torch.zeros_like, lambda w: w[:32]])
def test_fingerprint_shows_other_values(change, scale):
    assert fingerprint.differences(of(WEIGHT * scale), of(change(WEIGHT * scale))) == ["model.0.weight"]


def test_description_shows_another_split_without_loading_an_example():
    class Rows(torch.utils.data.Dataset):
        def __len__(self):
            return 100

        def __getitem__(self, index):
            pytest.fail("loaded an example")

    def split(seed):
        return datasets.describe(
            torch.utils.data.random_split(Rows(), [80, 20], torch.Generator().manual_seed(seed))[0]
        )

    assert split(1) == split(1) != split(2)


def spoil(checkpoint):
    """Replaces the weights, as another run in the same directory would."""
    if checkpoint.is_dir():
        safetensors = pytest.importorskip("safetensors.torch")
        weights = safetensors.load_file(checkpoint / "model.safetensors")
        safetensors.save_file({name: value + 1 for name, value in weights.items()}, checkpoint / "model.safetensors")
    else:
        content = torch.load(checkpoint, weights_only=False)
        content["state_dict"]["net.weight"] += 1
        torch.save(content, checkpoint)


@for_scripts("trainer", "lightning")
def test_ordinary_checkpoint_restores_the_rng_states_and_is_not_written_again(script, monkeypatch):
    monkeypatch.setattr(in_process.Net, "noise", 0.5)
    lose_all_ranks(script)
    (checkpoint,) = (script.folder / "out").iterdir()
    os.utime(checkpoint / "optimizer.pt" if checkpoint.is_dir() else checkpoint, (1, 1))
    times = []
    script.actions[6] = lambda: times.extend(path.stat().st_mtime for path in [checkpoint, *checkpoint.glob("*")])
    weights = script.attempt()
    assert (script.steps, healed(script), min(times)) == ([6, 7, 8, 9, 10], [("disk", 5)], 1)
    assert weights == script.undisturbed()
    assert sorted(os.listdir(script.folder / "out")) == sorted(os.listdir(script.folder / "plain"))


@for_scripts("trainer", "lightning")
def test_only_checkpoint_with_other_weights_stops_the_run(script):
    lose_all_ranks(script)
    spoil(*(script.folder / "out").iterdir())
    with pytest.raises(Refused, match="differs from what this training saved there, in the weight"):
        script.attempt()
    assert script.steps == healed(script) == []


@for_scripts("trainer")
def test_checkpoint_with_other_weights_falls_back_to_an_older_one(script):
    lose_all_ranks(script, save_steps=3)
    spoil(script.folder / "out" / "checkpoint-6")
    with pytest.raises(RuntimeError, match="differs"):
        script.attempt(save_steps=3)
    weights = script.attempt(save_steps=3)
    assert healed(script) == [("disk", 3)] and weights == script.undisturbed()


@for_scripts("trainer", "lightning")
def test_other_data_stops_a_restart_but_not_a_resubmission(script, monkeypatch):
    script.fail()
    monkeypatch.setattr(in_process, "DATA", in_process.DATA[::-1])
    with pytest.raises(Refused, match="the training data has changed"):
        script.attempt()
    assert healed(script) == []
    monkeypatch.setenv("SLURM_FT_SUBMISSION", "another")
    script.attempt()
    assert script.steps == [8, 9, 10]


@for_scripts("trainer")
def test_restart_ignores_the_last_checkpoint_if_another_run_has_written_it(script):
    expected = script.undisturbed()
    lose_all_ranks(script)
    shutil.copytree(script.folder / "plain" / "checkpoint-10", script.folder / "out" / "checkpoint-10")
    spoil(script.folder / "out" / "checkpoint-10")
    assert script.attempt(resume=True) == expected


@for_scripts("trainer", "lightning")
def test_checkpoints_stay_in_the_first_dated_directory(script):
    script.out = "2026-01-02_10-00-00"
    script.fail()
    script.out = "2026-01-02_10-00-09"
    (script.folder / script.out).mkdir()
    (script.folder / script.out / "new.txt").touch()
    script.attempt()
    first = script.folder / "2026-01-02_10-00-00"
    assert script.steps == [8, 9, 10] and list(first.glob("*10*"))
    assert [path.name for path in (script.folder / script.out).iterdir()] == ["new.txt"]


@for_scripts("lightning")
@pytest.mark.parametrize("version", ["a", None])
def test_csv_log_has_each_step_once(script, version, monkeypatch):
    def logger():
        created = script.pl.loggers.CSVLogger(script.folder / "logs", version=version)
        created.log_hyperparams({"deletes": "the file before fit"})
        return {"logger": created, "log_every_n_steps": 1}

    lose_all_ranks(script, **logger())
    monkeypatch.setenv("SLURM_FT_ATTEMPT", "2")
    script.attempt(**logger())
    # A logger that has used its new number before `fit` keeps it. Its steps follow those of the first attempt.
    files = sorted(script.folder.glob("logs/lightning_logs/*/metrics.csv"))
    logs = [[int(row["step"]) for row in csv.DictReader(file.read_text().splitlines())] for file in files]
    assert logs == ([list(range(10))] if version else [list(range(7)), list(range(logs[1][0], 10))])
    assert logs[-1][0] <= 7


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(in_process.DATA)


class AnnealedOnStream(Annealed):
    def train_dataloader(self):
        return torch.utils.data.DataLoader(Stream(), 8)


class SplitsLate:
    def train_dataloader(self):
        return torch.utils.data.DataLoader(torch.utils.data.random_split(in_process.DATA, [24, 8])[0], 6)


@for_scripts("lightning")
@pytest.mark.parametrize("module_class", [Annealed, AnnealedOnStream, SplitsLate])
def test_checkpoint_of_an_epochs_end_resumes_exactly(script, module_class):
    script.train = lightning_training(script, module_class)
    lose_all_ranks(script, after=6)
    weights = script.attempt()
    assert script.steps == list(range(5, 13))
    assert weights == script.undisturbed()


class Counts(Annealed):
    seen = 0

    def on_train_batch_start(self, batch, index):
        self.seen += 1
        self.scale *= 1 + 1 / self.seen

    def on_save_checkpoint(self, checkpoint):
        checkpoint["own"] = self.scale, self.seen

    def on_load_checkpoint(self, checkpoint):
        self.scale, self.seen = checkpoint["own"]


class Curriculum:
    def train_dataloader(self):
        return torch.utils.data.DataLoader(in_process.DATA[self.current_epoch :][:24], 6)


@for_scripts("lightning")
@pytest.mark.parametrize(
    ("module_class", "options", "step"),
    [(Annealed, {}, 5), (Counts, {}, 5), (Counts, {}, 7), (Curriculum, {"reload_dataloaders_every_n_epochs": 2}, 7)],
)
def test_replay_advances_no_counter_and_moves_no_reload(script, module_class, options, step):
    script.train = lightning_training(script, module_class, **options)
    script.actions[step] = kill
    assert script.attempt() is None
    weights = script.attempt()
    assert script.steps == list(range(step, 13))
    assert weights == script.undisturbed()


@for_scripts("trainer", "lightning")
def test_scripts_own_checkpoint_is_timed_from_its_start(script, monkeypatch):
    writes = []
    save = torch.save
    monkeypatch.setattr(torch, "save", lambda *args, **kwargs: writes.append(time.monotonic()) or save(*args, **kwargs))
    script.attempt()
    assert script.sent("checkpoint")[0]["m"] < writes[0]


@for_scripts("trainer")
def test_training_that_has_only_checkpoints_publishes_its_size(script):
    (script.folder / "secret").mkdir(exist_ok=True)
    script.attempt(auto_find_batch_size=True)
    assert (script.folder / "secret" / "state_bytes").read_text() == str(3 * 5 * 4)


@for_scripts("trainer")
@pytest.mark.parametrize("asks", [True, False])
def test_checkpoint_that_a_full_run_folder_could_not_record_is_not_lost(script, monkeypatch, asks):
    def fill(*arguments, **options):
        raise OSError(errno.ENOSPC, "No space left on device")

    options = {"save_steps": 2, "save_total_limit": 1}
    with monkeypatch.context() as patch:
        script.actions[4] = lambda: patch.setattr(private, "write", fill)
        lose_all_ranks(script, after=6, **options)
    if asks:
        assert script.attempt(resume=True, **options) == script.undisturbed()
        assert healed(script) == [("disk", 6)]
    else:
        with pytest.raises(Refused, match="could not be recorded"):
            script.attempt(**options)
        assert os.listdir(script.folder / "out") == ["checkpoint-6"]


def test_counters_of_two_callbacks_of_one_class_stay_apart():
    first, second = SimpleNamespace(left=4), SimpleNamespace(left=7)
    counters = script_attributes.Counters([first, second])
    first.left, second.left = 1, 2
    state = counters.state_dict()
    first.left = second.left = 0
    counters.load_state_dict(state)
    assert (first.left, second.left) == (1, 2)


@for_scripts("trainer")
def test_resume_says_that_it_lacks_a_parameter_outside_the_model(script, monkeypatch):
    def create(trainer, *arguments, **options):
        trainer.optimizer = torch.optim.SGD([*trainer.model.parameters(), torch.nn.Parameter(torch.ones(1))], 0.1)
        return trainer.optimizer

    monkeypatch.setattr(script.module.Trainer, "create_optimizer", create)
    lose_all_ranks(script)
    script.attempt()
    assert "parameters that are not part of the model" in str(notices._warnings)


@for_scripts("lightning")
def test_resumed_training_says_that_its_best_checkpoint_is_gone(script, monkeypatch):
    class GetsWorse(Annealed):
        def on_train_epoch_end(self):
            self.log("score", float(self.current_epoch))

    monitoring = functools.partialmethod(script.pl.callbacks.ModelCheckpoint.__init__, monitor="score")
    monkeypatch.setattr(script.pl.callbacks.ModelCheckpoint, "__init__", monitoring)
    script.train = lightning_training(script, GetsWorse)
    script.fail()
    shutil.rmtree(script.folder / "out")
    script.attempt()
    assert "epoch=0-step=4.ckpt, no longer exists" in notices._warnings["best_missing"]


class UnreadableConfig(collections.UserDict):
    def __getitem__(self, key):
        raise LookupError("a mandatory value is missing")


@for_scripts("trainer", "lightning")
@pytest.mark.parametrize("is_copy", [True, False])
def test_resume_says_that_it_lacks_a_callbacks_copy_of_the_weights(script, is_copy):
    def remember(callback, model, trainer):
        callback.anchor = copy.deepcopy(model.state_dict()) if is_copy else model
        callback.config = UnreadableConfig(a=1)
        callback.images = torch.ones(100)

    with_hook(script, "train", remember)
    script.fail()
    script.attempt()
    assert ("lacks the tensors in Own.anchor" in str(notices._warnings)) == is_copy
    assert bool(healed(script)) != is_copy


def test_choices_of_a_search_identify_a_training_but_not_how_it_was_started():
    hparams = {"loss": "l1_loss", "net": "resnet50", "data": "/a", "trial": "k3xq7mzp", "init_from": "resume"}
    assert opening.choices(hparams, "") == {"loss": "l1_loss", "net": "resnet50"}

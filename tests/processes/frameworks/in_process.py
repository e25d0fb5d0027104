"""Trains with Trainer or Lightning in the test's process. Importing this skips a test file if either is missing."""

import importlib
import inspect
import signal
import textwrap
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch")
transformers = pytest.importorskip("transformers")
pytest.importorskip("lightning")

from slurm_ft.train import notices  # noqa: E402
from slurm_ft.train.recovery import saver, trigger  # noqa: E402
from slurm_ft.train.runtime import (  # noqa: E402
    automatic,
    progress,
    restoring,
)
from slurm_ft.train.runtime.monitors import protection  # noqa: E402
from slurm_ft.train.single_replica.adapters import lightning as lightning_adapter  # noqa: E402
from slurm_ft.train.single_replica.adapters import protector  # noqa: E402
from slurm_ft.train.single_replica.adapters import trainer as trainer_adapter  # noqa: E402

STEPS = 10
SAVE_EVERY = 5
FAILS_AFTER = 7
DATA = [{"x": row} for row in torch.randn(32, 4, generator=torch.Generator().manual_seed(0))]


class Killed(Exception):
    pass


class Script:
    """A training of four steps per epoch, run as the only rank of a run."""

    def __init__(self, monkeypatch, folder):
        self.monkeypatch = monkeypatch
        self.folder = folder
        self.packets = []
        self.actions = {}
        self.steps = []
        self.logged = {}
        self.attempts = 0
        self.out = "out"

    def before_step(self, step):
        self.actions.pop(step, int)()
        self.steps.append(step)

    def attempt(self, **options):
        """Runs the script as a new process would, and returns its weights, or None if it fails."""
        self.steps = []
        self.monkeypatch.setattr(saver, "_saver", None)
        self.monkeypatch.setattr(protection, "_reporter", protection.Reporter())
        self.monkeypatch.setattr(restoring, "_record", restoring.Record())
        self.monkeypatch.setattr(progress.step_completed, "subscribers", (protection._reporter.on_step,))
        self.attempts += 1
        self.monkeypatch.setenv("SLURM_FT_ATTEMPT", str(self.attempts))
        torch.manual_seed(0)
        try:
            return self.train(self.folder / self.out, **options).weight.tolist()
        except Killed:
            for write in trigger._writers:
                write(lambda: None, False)
            while protector._failed:
                protector._failed.pop().close()

    def undisturbed(self):
        with self.monkeypatch.context() as patch:
            patch.setenv("SLURM_FT_ADAPTERS", "0")
            torch.manual_seed(0)
            return self.train(self.folder / "plain").weight.tolist()

    def fail(self):
        def kill():
            raise Killed

        self.actions[FAILS_AFTER + 1] = kill
        assert self.attempt() is None

    def request_save(self, step):
        self.actions[step] = lambda: saver.local_saver().receive_request({"id": "request"})

    def sent(self, kind):
        return [fields for each, fields in self.packets if each == kind]

    def answers(self):
        return [packet for packet in self.sent("checkpoint") if packet["ended"] and not packet["own"]]

    def rewrite(self, owner, name, old, new):
        """Changes the source of a method, as a new release would."""
        method = inspect.unwrap(getattr(owner, name))
        source = textwrap.dedent(inspect.getsource(method))
        assert old in source
        source = source.replace("self.__setup", f"self._{owner.__name__}__setup")  # as Python does within a class
        defined = {}
        exec(source.replace(old, new), method.__globals__, defined)
        self.monkeypatch.setattr(owner, name, defined[name])

    def rename(self, owner, name, *callers):
        self.monkeypatch.setattr(owner, "renamed", getattr(owner, name), raising=False)
        for caller in callers:
            self.rewrite(*caller, f".{name}(", ".renamed(")


class Net(torch.nn.Linear):
    noise = 0.0

    def forward(self, x):
        return {"loss": super().forward(torch.nn.functional.dropout(x, self.noise)).square().mean()}


class TrainerScript(Script):
    def __init__(self, monkeypatch, folder):
        super().__init__(monkeypatch, folder)
        self.module = importlib.import_module("transformers.trainer")
        self.epoch_loop = "_run_epoch" if hasattr(self.module.Trainer, "_run_epoch") else "_inner_training_loop"
        monkeypatch.setattr(self.module.Trainer, "train", self.module.Trainer.train)
        trainer_adapter.install(self.module)

    def train(self, folder, resume=None, **options):
        script = self

        class Watch(transformers.TrainerCallback):
            def on_step_begin(self, args, state, control, **kwargs):
                if not any(each.replaying for each in script.protectors):
                    script.before_step(state.global_step + 1)

            def on_log(self, args, state, control, logs, **kwargs):
                if "loss" in logs:
                    script.logged[state.global_step] = logs["loss"]

        defaults = {"max_steps": STEPS, "save_steps": SAVE_EVERY, "logging_steps": 2, "learning_rate": 0.1}
        args = transformers.TrainingArguments(str(folder), use_cpu=True, report_to=[], **defaults | options)
        trainer = self.module.Trainer(Net(4, 1), args, train_dataset=DATA, callbacks=[Watch()])
        trainer.train(resume)
        return trainer.model


class LightningScript(Script):
    def __init__(self, monkeypatch, folder, package="lightning.pytorch"):
        super().__init__(monkeypatch, folder)
        pl = self.pl = importlib.import_module(package)
        monkeypatch.setattr(pl.Trainer, "fit", pl.Trainer.fit)
        monkeypatch.setattr(pl.strategies.Strategy, "setup_optimizers", pl.strategies.Strategy.setup_optimizers)
        lightning_adapter.install(pl)

    def train(self, folder, **options):
        script = self

        class Model(self.pl.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = Net(4, 1)

            def training_step(self, batch, index):
                loss = self.net(**batch)["loss"]
                if not any(each.replaying for each in script.protectors):
                    script.before_step(self.global_step + 1)
                    script.logged[self.global_step + 1] = (loss / 2).item()
                self.log("train_loss", loss / 2)
                return loss

            def configure_optimizers(self):
                return torch.optim.AdamW(self.parameters(), 0.1)

        checkpoints = self.pl.callbacks.ModelCheckpoint(folder, every_n_train_steps=SAVE_EVERY)
        options = {"logger": False, "enable_progress_bar": False} | options
        trainer = self.pl.Trainer(max_steps=STEPS, callbacks=checkpoints, **options)
        model = Model()
        trainer.fit(model, torch.utils.data.DataLoader(DATA, 8))
        return model.net


SCRIPTS = {
    "trainer": TrainerScript,
    "lightning": LightningScript,
    "pytorch_lightning": lambda *arguments: LightningScript(*arguments, "pytorch_lightning"),
}


@pytest.fixture
def script(request, monkeypatch, tmp_path):
    script = SCRIPTS[request.param](monkeypatch, tmp_path)
    channel = SimpleNamespace(send=lambda kind, **fields: script.packets.append((kind, fields)), flush=int)
    for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "SLURM_FT_KEEPER", "SLURM_FT_ADAPTERS", "SLURM_FT_SUBMISSION"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("SLURM_FT_JIT_DIR", str(tmp_path / "jit"))
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path))
    for owner, name, value in (
        (progress, "_channel", channel),
        (progress, "latest", {}),
        (progress, "COMMANDS", {}),
        (automatic, "replica_size", 1),
        (automatic, "script_keeps_state", False),
        (notices, "_warnings", {}),
    ):
        monkeypatch.setattr(owner, name, value)
    script.protectors = []
    open_protector = protector.open_protector

    def record(*arguments):
        opened = open_protector(*arguments)
        script.protectors = [opened] if opened else []
        return opened

    monkeypatch.setattr(protector, "open_protector", record)
    handler = signal.getsignal(signal.SIGTERM)
    yield script
    while protector._failed:
        protector._failed.pop().close()
    assert signal.getsignal(signal.SIGTERM) is handler


def for_scripts(*names):
    return pytest.mark.parametrize("script", names, indirect=True)

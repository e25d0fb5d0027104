"""Gives a script of in_process.py its own Lightning module or callback."""

from tests.processes.frameworks import in_process
from tests.processes.frameworks.in_process import torch


def lightning_training(script, module_class, **options):
    """Returns a `train` for the script, with a module that creates its own data loader."""

    def train(folder):
        class Module(module_class, script.pl.LightningModule):
            def __init__(self):
                super().__init__()
                self.net = in_process.Net(4, 1)

            def training_step(self, batch, index):
                if not any(each.replaying for each in script.protectors):
                    script.before_step(self.global_step + 1)
                return self.net(**batch)["loss"] * getattr(self, "scale", 1.0)

            training_step = getattr(module_class, "training_step", training_step)

            def configure_optimizers(self):
                return torch.optim.SGD(self.parameters(), 0.1)

        checkpoints = script.pl.callbacks.ModelCheckpoint(folder)
        module = Module()
        quiet = {"logger": False, "enable_progress_bar": False}
        script.pl.Trainer(max_epochs=3, callbacks=checkpoints, **quiet, **options).fit(module)
        return module.net

    return train


class Annealed:
    scale = 1.0

    def train_dataloader(self):
        return torch.utils.data.DataLoader(in_process.DATA, 8)

    def on_train_epoch_end(self):
        self.scale /= 2

    def on_save_checkpoint(self, checkpoint):
        checkpoint["scale"] = self.scale

    def on_load_checkpoint(self, checkpoint):
        self.scale = checkpoint["scale"]


def with_hook(script, moment, hook):
    """Gives the script a callback whose `hook(callback, model, trainer)` runs when a train, epoch or step begins."""
    is_trainer = isinstance(script, in_process.TrainerScript)
    owner = script.module.Trainer if is_trainer else script.pl.Trainer
    lightning_names = {"train": "on_train_start", "epoch": "on_train_epoch_start", "step": "on_train_batch_start"}
    create = owner.__init__

    def create_with_callback(trainer, *args, **kwargs):
        def run(callback, *args, **kwargs):
            hook(callback, trainer.model if is_trainer else trainer.lightning_module.net, trainer)

        create(trainer, *args, **kwargs)
        if is_trainer:
            own = type("Own", (in_process.transformers.TrainerCallback,), {f"on_{moment}_begin": run})
            trainer.callback_handler.callbacks.insert(0, own())
        else:
            trainer.callbacks.insert(0, type("Own", (script.pl.Callback,), {lightning_names[moment]: run})())

    script.monkeypatch.setattr(owner, "__init__", create_with_callback)

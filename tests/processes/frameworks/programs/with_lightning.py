import os
import signal
import sys

import lightning.pytorch as lightning
import torch
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

if os.environ.get("USE_PYTORCH_LIGHTNING"):
    import pytorch_lightning as lightning

import harness  # isort: skip (it patches torch, which would keep later imports out of the zygote)


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = harness.Net()

    def training_step(self, batch, index):
        harness.log("batch", at=[self.current_epoch, index], data=harness.digest([batch["input_ids"]]))
        self.log("train_loss", loss := self.net(**batch)["loss"], on_step=False, on_epoch=True)
        return loss

    def validation_step(self, batch, index):
        self.log("val_loss", self.net(**batch)["loss"], sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=1e-2)
        decay = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, self.trainer.estimated_stepping_batches)
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.9)
        return [optimizer], [{"scheduler": decay, "interval": "step"}, {"scheduler": plateau, "monitor": "val_loss"}]


class WithHooks(Model):
    """Has a frozen parameter that a hook updates, and state that only its checkpoint hooks know."""

    def __init__(self):
        super().__init__()
        self.average = torch.nn.Parameter(torch.zeros(harness.VOCABULARY), requires_grad=False)
        self.updates = 0

    def on_train_batch_end(self, outputs, batch, index):
        if index % 2:
            self.updates += 1
            self.average.data.lerp_(self.net.head.bias.data, 1 / self.updates)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["updates"] = self.updates

    def on_load_checkpoint(self, checkpoint):
        self.updates = checkpoint["updates"]


class Manual(Model):
    automatic_optimization = False

    def training_step(self, batch, index):
        self.zero_grad()
        self.manual_backward(super().training_step(batch, index))
        for optimizer in self.optimizers():
            optimizer.step()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.net.embed.parameters()), torch.optim.SGD(self.net.head.parameters(), 0.1, 0.9)


class Sharded(Model):
    def configure_model(self):
        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])


class ShardedWithHook(Sharded):
    def on_train_epoch_start(self):
        self.net.reshard()
        self.net.head.bias.data.mul_(0.9)
        self.trainer.optimizers[0].state.clear()


class ShardedWithStepHook(Sharded):
    def on_train_batch_start(self, batch, index):
        self.net.reshard()
        self.net.head.bias.data.mul_(0.9)


class StopsOnSigterm(lightning.Callback):
    def __init__(self):
        self.is_signaled = False
        self.has_stopped = False
        signal.signal(signal.SIGTERM, self.on_signal)

    def on_signal(self, *_):
        self.is_signaled = True
        harness.log("sigterm")

    def on_train_batch_end(self, trainer, *_):
        if trainer.strategy.reduce_boolean_decision(self.is_signaled, all=False):
            self.has_stopped = trainer.should_stop = True


def train(folder, kind="Model", ema=False, stateful=False, stream=False, augment=True, workers=0, **options):
    model = globals()[kind]()
    checkpoints = lightning.callbacks.ModelCheckpoint
    averaging = [lightning.callbacks.EMAWeightAveraging(decay=0.9)] if ema else []
    defaults = {
        "strategy": lightning.strategies.ModelParallelStrategy(harness.WORLD, 1) if "Sharded" in kind else "ddp",
        "devices": int(os.environ["LOCAL_WORLD_SIZE"]),
        "num_nodes": int(os.environ["GROUP_WORLD_SIZE"]),
        "max_steps": 14,
        "accumulate_grad_batches": harness.MICRO_BATCHES,
        "logger": False,
        "enable_progress_bar": False,
        "callbacks": [checkpoints(folder, every_n_train_steps=5), *averaging],
        "enable_model_summary": False,
    }
    if options.get("logger"):
        defaults |= {"default_root_dir": folder, "callbacks": checkpoints(monitor="val_loss", mode="max")}
    on_sigterm = StopsOnSigterm() if options.pop("handler", False) else None
    if on_sigterm:
        defaults["callbacks"].append(on_sigterm)
    trainer = lightning.Trainer(**defaults | options)
    harness.Training.done = lambda: trainer.global_step
    data = harness.Stream() if stream else harness.Data(augment=augment)
    loader = (StatefulDataLoader if stateful else DataLoader)(data, 2, shuffle=not stream, num_workers=workers)
    trainer.fit(model, loader, DataLoader(harness.Data(1), 2))
    if on_sigterm and on_sigterm.has_stopped:
        sys.exit()
    mean_loss = trainer.callback_metrics["train_loss"].item()
    return model, [
        mean_loss,
        trainer.global_step,
        trainer.current_epoch,
        sorted(file.name for file in folder.rglob("epoch*")),
    ]


if __name__ == "__main__":
    harness.main(train)

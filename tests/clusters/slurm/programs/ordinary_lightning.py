#!/usr/bin/env python
"""An ordinary Lightning script. With $KILL, its last rank dies once, after step 5."""

import os
import signal
from pathlib import Path

import lightning
import torch


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch):
        is_last_rank = self.global_rank == self.trainer.world_size - 1
        if "KILL" in os.environ and is_last_rank and self.global_step == 5 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.layer(batch).square().mean()

    def on_train_batch_end(self, *_):
        if self.global_rank == 0:
            with open("updates", "a") as file:
                print(self.global_step, file=file)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


def main():
    torch.manual_seed(0)
    model = Model()
    ranks_per_node = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=ranks_per_node,
        num_nodes=int(os.environ["WORLD_SIZE"]) // ranks_per_node,
        max_steps=8,
        logger=False,
        enable_checkpointing=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(64, 8), batch_size=2))
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    Path(f"weights.{trainer.global_rank}").write_bytes(weights)


if __name__ == "__main__":
    main()

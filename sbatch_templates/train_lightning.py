# An ordinary Lightning script. It does not import slurm-ft and never resumes. See `slurm-ft docs trainer`.
#
#     slurm-ft run --cluster local --run-dir runs/lightning --ranks-per-node 2 -- python train_lightning.py
#     slurm-ft inject runs/lightning --kind kill      # from another shell

import argparse
import os

import lightning
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(32, 256), nn.GELU(), nn.Dropout(0.1), nn.Linear(256, 1))

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        x, y = batch
        return nn.functional.mse_loss(self.layers(x), y)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=1e-3)


parser = argparse.ArgumentParser()
parser.add_argument("--epochs", type=int, default=100)
parser.add_argument("--output", default="output")
args = parser.parse_args()

# Replace these with your dataset and your model.
lightning.seed_everything(0)
inputs = torch.randn(4096, 32)
data = TensorDataset(inputs, inputs.sin().sum(1, keepdim=True))
model = Regression()

# devices and num_nodes must match the job. slurm-ft sets the same variables as torchrun.
devices = int(os.environ["LOCAL_WORLD_SIZE"])
num_nodes = int(os.environ["WORLD_SIZE"]) // devices
trainer = lightning.Trainer(
    strategy="ddp", devices=devices, num_nodes=num_nodes, max_epochs=args.epochs, default_root_dir=args.output
)
trainer.fit(model, DataLoader(data, batch_size=32, shuffle=True))
if trainer.is_global_zero:
    torch.save(model.state_dict(), f"{args.output}/model.pt")

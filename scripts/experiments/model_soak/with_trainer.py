"""A Trainer script that knows nothing of slurm-ft, with dropout, gradient accumulation, evaluations and checkpoints.

python with_trainer.py ddp|fsdp FOLDER PAUSE

Each step sleeps for PAUSE seconds, in several places, so that faults strike in all its phases. FSDP needs a GPU.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from records import EVALUATION_STEPS, GROUP_TIMEOUT, Recorder
from torch import nn
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments, set_seed

EXAMPLES = 204
LAYOUTS = {
    "ddp": {"use_cpu": True, "ddp_backend": "gloo", "ddp_find_unused_parameters": False},
    "fsdp": {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": "SHARDED_STATE_DICT"}},
}

trained: list[int] = []
"""The examples since the last update. As an attribute of the model, they would be part of the training state."""


class Network(nn.Module):
    def __init__(self, pause: float) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(16, 64), nn.Dropout(0.2), nn.GELU(), nn.Linear(64, 2))
        self.pause = pause

    def forward(self, number: torch.Tensor, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            trained.extend(number.cpu().tolist())
        time.sleep(self.pause / 4)
        return {"loss": (self.layers(inputs) - labels).square().mean()}


class Recording(TrainerCallback):
    def __init__(self, recorder: Recorder, pause: float) -> None:
        self._recorder = recorder
        self._pause = pause

    def on_optimizer_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, model: nn.Module, **_: Any
    ) -> None:
        time.sleep(self._pause / 4)
        if trained:  # a restart replays its last step without an update
            self._recorder.update(state.global_step + 1, model.parameters(), trained)
            trained.clear()

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:
        time.sleep(self._pause / 4)
        if state.global_step % EVALUATION_STEPS == 0:
            votes = torch.tensor(int(self._recorder.is_last(state.global_step)), device=args.device)
            dist.all_reduce(votes)
            if votes.item():
                control.should_training_stop = True


def main(layout: str, folder: str, pause: str) -> None:
    recorder = Recorder(Path(folder))
    set_seed(0)
    rows = [{"number": number, "inputs": torch.randn(16), "labels": torch.randn(2)} for number in range(EXAMPLES)]
    args = TrainingArguments(
        f"{folder}/output",
        max_steps=100_000,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=1e-3,
        eval_strategy="steps",
        eval_steps=EVALUATION_STEPS,
        save_steps=45,
        save_total_limit=2,
        report_to=[],
        ddp_timeout=GROUP_TIMEOUT,
        disable_tqdm=True,
        **LAYOUTS[layout],
    )
    callbacks = [Recording(recorder, float(pause))]
    Trainer(Network(float(pause)), args, train_dataset=rows, eval_dataset=rows[:16], callbacks=callbacks).train()


if __name__ == "__main__":
    main(*sys.argv[1:])

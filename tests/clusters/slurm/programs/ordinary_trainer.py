#!/usr/bin/env python
"""An ordinary Trainer script. With $KILL, its last rank dies once, after step 5. With KILL=stop, it freezes instead."""

import os
import signal
from pathlib import Path

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Recorder(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        is_last_rank = args.process_index == args.world_size - 1
        if "KILL" in os.environ and is_last_rank and state.global_step == 5 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(os.getpid(), signal.SIGSTOP if os.environ["KILL"] == "stop" else signal.SIGKILL)

    def on_optimizer_step(self, args, state, control, **kwargs):
        if state.is_world_process_zero:
            with open("updates", "a") as file:
                print(state.global_step + 1, file=file)


def main():
    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2))
    data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (64, 8)).tolist()]
    args = TrainingArguments(
        "out", max_steps=8, per_device_train_batch_size=2, save_strategy="no", use_cpu=True, report_to=[]
    )
    Trainer(model, args, train_dataset=data, callbacks=[Recorder()]).train()
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    Path(f"weights.{args.process_index}").write_bytes(weights)


if __name__ == "__main__":
    main()

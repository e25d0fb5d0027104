"""`trainer.py STEPS` is an ordinary Trainer script with a checkpoint every four steps. It writes `weights-RANK`."""

import hashlib
import sys
from pathlib import Path

import gate
import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Gate(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        gate.wait_for(state.global_step + 1)

    def on_step_end(self, args, state, control, **kwargs):
        gate.record(f"steps-{args.process_index}", state.global_step)


torch.manual_seed(0)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=1, n_head=2))
data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (256, 8)).tolist()]
args = TrainingArguments(
    "out",
    max_steps=int(sys.argv[1]),
    per_device_train_batch_size=2,
    save_steps=4,
    save_total_limit=2,
    use_cpu=True,
    report_to=[],
)
Trainer(model, args, train_dataset=data, callbacks=[Gate()]).train()
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
Path(f"weights-{args.process_index}").write_text(hashlib.sha256(weights).hexdigest())

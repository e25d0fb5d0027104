# An ordinary script for transformers' Trainer. It does not import slurm-ft, writes no checkpoints and never resumes.
# It trains a tiny GPT-2 on the bytes of Python's language reference. See `slurm-ft docs trainer`.
#
#     slurm-ft run --cluster local --run-dir runs/trainer --ranks-per-node 2 -- python train_trainer.py
#     slurm-ft inject runs/trainer --kind kill      # from another shell

import argparse
from pydoc_data.topics import topics

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

LENGTH = 64

parser = argparse.ArgumentParser()
parser.add_argument("--steps", type=int, default=1000)
parser.add_argument("--output", default="output")
args = parser.parse_args()

# Replace these with your dataset and your model.
tokens = list("\n".join(topics.values()).encode())
rows = [tokens[start : start + LENGTH] for start in range(0, len(tokens) - LENGTH, LENGTH)]
data = [{"input_ids": row, "labels": row} for row in rows]
set_seed(0)
config = GPT2Config(vocab_size=256, n_positions=LENGTH, n_embd=64, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
model = GPT2LMHeadModel(config)

training_args = TrainingArguments(
    args.output,
    max_steps=args.steps,
    learning_rate=1e-3,
    logging_steps=50,
    save_strategy="no",
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, training_args, train_dataset=data)
trainer.train()
trainer.save_model()

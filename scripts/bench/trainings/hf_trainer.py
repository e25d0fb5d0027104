"""A transformers Trainer script that knows nothing of slurm-ft. Every launcher runs it unchanged.

    python hf_trainer.py LOG SIZE PACE SAVE_STEPS

It resumes from its last checkpoint, and logs the start of each step in the format of log.py. Each forward pass sleeps
for PACE seconds in place of GPU work. The sleep is fixed, so any overhead adds to the step time.
"""

import json
import os
import sys
import time

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

SIZES = {"tiny": (32, 2), "small": (192, 12), "full": (576, 12)}
"""Width and number of layers: 59 thousand, 5.5 million and 48 million parameters."""
VOCABULARY = 1024
TOKENS = 8


def main(log: str, size: str, pace: float, save_steps: int) -> None:
    def begin_step(*_: object) -> None:
        step = trainer.state.global_step + 1
        rank = int(os.environ["RANK"])
        line = {"t": time.monotonic(), "pid": os.getpid(), "replica": rank, "what": "begin", "step": step}
        with open(log, "a") as file:
            file.write(json.dumps(line) + "\n")
        if step > save_steps:  # nothing is measured before the first checkpoint
            time.sleep(pace)

    torch.manual_seed(0)
    width, layers = SIZES[size]
    config = GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=TOKENS,
        n_embd=width,
        n_layer=layers,
        n_head=2,
        bos_token_id=0,
        eos_token_id=0,
    )
    model = GPT2LMHeadModel(config)
    model.register_forward_pre_hook(begin_step)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(VOCABULARY, (4096, TOKENS))]
    arguments = TrainingArguments(
        "out",
        use_cpu=True,
        max_steps=1_000_000,
        save_steps=save_steps,
        per_device_train_batch_size=1,
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
    )
    trainer = Trainer(model, arguments, train_dataset=data)
    trainer.train(resume_from_checkpoint=get_last_checkpoint("out") if os.path.isdir("out") else None)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], float(sys.argv[3]), int(sys.argv[4]))

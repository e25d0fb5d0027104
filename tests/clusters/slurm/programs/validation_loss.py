"""`validation_loss.py MODEL` prints the loss of an exported llama3_8b_tiny in transformers, on the data of two ranks.

It agrees with the run's last `validate` loss to about 0.001 if torchtitan has validated in bfloat16.
"""

import itertools
import sys

import torch
import transformers

from slurm_ft.train.config_registry import llama3_8b_tiny  # for the validation data only

model = transformers.AutoModelForCausalLM.from_pretrained(sys.argv[1])
config = llama3_8b_tiny()
losses = []
tokenizer = config.tokenizer.build(tokenizer_path=sys.argv[1])
for rank in range(2):
    loader = config.validator.dataloader.build(
        dp_world_size=2, dp_rank=rank, tokenizer=tokenizer, seq_len=config.training.seq_len, local_batch_size=1
    )
    for batch, labels in itertools.islice(loader, config.validator.steps):
        mask = torch.ones_like(labels)  # SDPA attends across the documents of a sequence
        logits = model(batch["input"], attention_mask=mask, position_ids=batch["positions"]).logits
        losses.append(torch.nn.functional.cross_entropy(logits[0], labels[0]).item())
print(sum(losses) / len(losses))

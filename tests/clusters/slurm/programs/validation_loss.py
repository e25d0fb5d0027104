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
tokenizer = config.tokenizer.build(tokenizer_path=sys.argv[1])
STEPS = 8


def sequences_of_0_3(**arguments):
    """SDPA attends across the documents of a sequence."""
    loader = config.validator.dataloader.build(seq_len=config.training.seq_len, local_batch_size=1, **arguments)
    for batch, labels in itertools.islice(loader, STEPS):
        yield batch["input"][0], batch["positions"][0], labels[0]


def documents(**arguments):
    length = config.training.num_tokens_per_microbatch_per_dp_rank
    loader = config.dataloader.build(max_context_length=length, num_tokens_per_microbatch=length, **arguments)
    for batch in itertools.islice(loader, STEPS):
        starts = (batch.positions[1:] == 0).nonzero().flatten() + 1
        parts = (tensor.tensor_split(starts) for tensor in (batch.input, batch.positions, batch.labels))
        yield from zip(*parts, strict=True)
    loader.close()


read = documents if config.validator is None else sequences_of_0_3
losses = []
for rank in range(2):
    for tokens, positions, labels in read(dp_world_size=2, dp_rank=rank, tokenizer=tokenizer):
        logits = model(tokens[None], attention_mask=torch.ones_like(tokens)[None], position_ids=positions[None]).logits
        losses.append(torch.nn.functional.cross_entropy(logits[0], labels, reduction="none")[labels >= 0])
print(torch.cat(losses).mean().item())

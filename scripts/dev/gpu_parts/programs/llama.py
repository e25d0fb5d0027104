"""A model in the shape of a Llama, and its data."""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import torch
from gpu_parts.sizes import Size
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

EXAMPLES = 1200
"""A multiple of every global batch."""
LEARNING_RATE = 1e-3
MAX_NORM = 1.0


class Block(nn.Module):
    def __init__(self, size: Size) -> None:
        super().__init__()
        self.size = size
        self.attention_norm = nn.RMSNorm(size.width)
        self.query = nn.Linear(size.width, size.width, bias=False)
        self.key = nn.Linear(size.width, size.width, bias=False)
        self.value = nn.Linear(size.width, size.width, bias=False)
        self.output = nn.Linear(size.width, size.width, bias=False)
        self.feed_forward_norm = nn.RMSNorm(size.width)
        self.gate = nn.Linear(size.width, size.hidden, bias=False)
        self.up = nn.Linear(size.width, size.hidden, bias=False)
        self.down = nn.Linear(size.hidden, size.width, bias=False)

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        if self.size.recomputes:
            return checkpoint(self._compute, hidden, use_reentrant=False)
        return self._compute(hidden)

    def _compute(self, hidden: torch.Tensor) -> torch.Tensor:
        normed = self.attention_norm(hidden)
        projections = (layer(normed) for layer in (self.query, self.key, self.value))
        heads = [each.unflatten(-1, (self.size.heads, -1)).transpose(1, 2) for each in projections]
        attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
        hidden = hidden + self.output(attended.transpose(1, 2).flatten(2))
        normed = self.feed_forward_norm(hidden)
        return hidden + self.down(functional.silu(self.gate(normed)) * self.up(normed))


class Llama(nn.Module):
    """Returns the loss of a batch of tokens."""

    def __init__(self, size: Size) -> None:
        super().__init__()
        self.embedding = nn.Embedding(size.vocabulary, size.width)
        self.blocks = nn.Sequential(*(Block(size) for _ in range(size.layers)))
        self.norm = nn.RMSNorm(size.width)
        self.head = nn.Linear(size.width, size.vocabulary, bias=False)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        logits = self.head(self.norm(self.blocks(self.embedding(tokens[:, :-1]))))
        return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


def build(size: Size, device: torch.device | str) -> Llama:
    """The initial weights depend on the kind of device."""
    torch.manual_seed(0)
    with torch.device(device):
        return Llama(size)


def examples(size: Size) -> torch.Tensor:
    return torch.randint(size.vocabulary, (EXAMPLES, size.length + 1), generator=torch.Generator().manual_seed(1))


def batch(data: torch.Tensor, number: int, rows: int) -> torch.Tensor:
    first = number * rows % len(data)
    return data[first : first + rows]


@torch.no_grad()
def fingerprint(model: nn.Module) -> float:
    """Returns a random projection of all weights, so that errors do not cancel out. With FSDP, this is a collective."""
    whole = (each.full_tensor() if isinstance(each, DTensor) else each for each in model.parameters())
    weights = torch.cat([each.flatten() for each in whole]).cpu()
    direction = torch.randn(len(weights), dtype=weights.dtype, generator=torch.Generator().manual_seed(2))
    return float(weights @ direction)


def plain_fingerprints(size: Size, global_batch: int) -> Iterator[float]:
    """Trains in float64 in this process, on its CPU. Yields the fingerprint after each step."""
    torch.set_num_threads(1)
    model = build(size, "cpu").double()
    optimizer = torch.optim.AdamW(model.parameters(), lr=LEARNING_RATE)
    data = examples(size)
    for step in itertools.count():
        model(batch(data, step, global_batch)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        optimizer.zero_grad()
        yield fingerprint(model)

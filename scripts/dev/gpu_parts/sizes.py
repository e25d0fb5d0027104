"""The sizes of the models, and of their batches."""

from __future__ import annotations

from typing import NamedTuple


class Size(NamedTuple):
    """A Llama, and the tokens of a timed step. With `recomputes`, its loop uses activation checkpointing."""

    layers: int
    width: int
    hidden: int
    heads: int
    vocabulary: int
    batch: int
    length: int
    recomputes: bool = False


SIZES = {
    "tiny": Size(layers=2, width=32, hidden=64, heads=2, vocabulary=64, batch=2, length=16),
    "small": Size(layers=2, width=64, hidden=128, heads=2, vocabulary=2048, batch=2, length=32, recomputes=True),
    "124m": Size(layers=12, width=768, hidden=2048, heads=12, vocabulary=25152, batch=16, length=1024),
    "1b": Size(layers=16, width=2048, hidden=7168, heads=16, vocabulary=8192, batch=10, length=4096, recomputes=True),
}
"""`tiny` trains in float64, so that its weights can be compared. `small` stands in for the others in a rehearsal.
`1b` is one GPU's share of Llama 3 8B on a node of eight."""

"""Accessors for private attributes of torchdata's StatefulDataLoader."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any


def iterate_from(loader: Any, state: Any) -> Iterator[Any]:
    """Loads a state into any loader, and returns an iterator that continues there.

    torchdata 0.11 resumes an IterableDataset without a state by reading its batches again, and counts them twice. So
    the position would double with each further resume, and a failed step is one.
    """
    loader.load_state_dict(state)
    expected = _batches_yielded(getattr(loader, "next_iter_state", None))  # a subclass may wrap its state
    batches: Any = iter(loader)
    is_torchdatas = expected is not None and hasattr(batches, "_num_yielded")
    excess = batches._num_yielded - expected if is_torchdatas else 0
    if excess > 0:
        batches._num_yielded -= excess
        if snapshot := getattr(batches, "_snapshot", None):  # with workers
            snapshot["_snapshot_step"] -= excess
    result: Iterator[Any] = batches
    return result


def _batches_yielded(state: Any) -> int | None:
    """Returns the position in a StatefulDataLoader's state, or None if there is no such state."""
    if not isinstance(state, Mapping):
        return None
    if "_steps_since_snapshot" in state:
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return state.get("_num_yielded")

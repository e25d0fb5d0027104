"""Accessors for private attributes of torchdata's StatefulDataLoader."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any


def correct_next_resume(loader: Any) -> None:
    """Makes a StatefulDataLoader that has loaded a state count from there. Any other loader stays as it is.

    torchdata 0.11 resumes an IterableDataset without a state by reading its batches again, and counts them twice. So
    the position would double with each further resume, and a failed step is one.
    """
    if getattr(loader, "next_iter_state", None):
        loader._get_iterator = partial(_resumed_iterator, loader)


def _resumed_iterator(loader: Any) -> Any:
    del loader._get_iterator
    expected = _batches_yielded(loader.next_iter_state)
    batches = loader._get_iterator()
    excess = batches._num_yielded - expected
    if excess > 0:
        batches._num_yielded = expected
        if snapshot := getattr(batches, "_snapshot", None):  # with workers
            snapshot["_snapshot_step"] -= excess
    return batches


def _batches_yielded(state: Mapping[str, Any]) -> int:
    if "_snapshot" in state:
        return int(state["_snapshot"]["_snapshot_step"] + state["_steps_since_snapshot"])
    return int(state.get("_num_yielded", 0))

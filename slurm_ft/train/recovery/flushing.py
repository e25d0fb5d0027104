"""Flushes a checkpoint that a script or a framework has written. It counts only once every rank has done so."""

from __future__ import annotations

from concurrent.futures import Future, wait

from slurm_ft.util import durable
from slurm_ft.util.threads import in_thread

PATIENCE = 5.0
"""Seconds that training waits for a flush that can continue in the background."""
FLUSHED_BY_TORCH = (".distcp",)
"""torch.distributed.checkpoint flushes its shards. Otherwise, every rank would open those of all others."""


def flush_checkpoint(path: str) -> None:
    """Flushes this node's part of a checkpoint to disk, or raises OSError. An object store needs no flush."""
    if path and "://" not in path:
        durable.flush_tree(path, FLUSHED_BY_TORCH)


def flush_briefly(path: str) -> Future[None]:
    """Runs `flush_checkpoint` in a thread, and waits for at most PATIENCE. The process waits for it before it exits."""
    flushed = in_thread("checkpoint-flush", lambda: flush_checkpoint(path), daemon=False)
    wait([flushed], PATIENCE)
    return flushed


def has_succeeded(flushed: Future[None]) -> bool:
    return flushed.done() and flushed.exception() is None

"""Flushes a checkpoint that a script or a framework has written. It counts only once every rank has done so."""

from __future__ import annotations

import threading
from concurrent.futures import Future, wait

from slurm_ft.util import durable

PATIENCE = 5.0
"""Seconds that training waits for a flush that can continue in the background."""
FLUSHED_BY_TORCH = (".distcp",)
"""torch.distributed.checkpoint flushes its shards. Otherwise, every rank would open those of all others."""


def flush_checkpoint(path: str) -> None:
    """Raises OSError if this node's part of the checkpoint may be lost. An object store needs no flush."""
    if path and "://" not in path:
        durable.flush_tree(path, FLUSHED_BY_TORCH)


def flush_briefly(path: str) -> Future[None]:
    """Runs `flush_checkpoint` in a thread, and waits for at most PATIENCE. The process waits for it before it exits."""
    flushed: Future[None] = Future()

    def run() -> None:
        try:
            flush_checkpoint(path)
        except Exception as failure:
            flushed.set_exception(failure)
        else:
            flushed.set_result(None)

    threading.Thread(target=run, name="checkpoint-flush", daemon=False).start()
    wait([flushed], PATIENCE)
    return flushed


def has_succeeded(flushed: Future[None]) -> bool:
    return flushed.done() and flushed.exception() is None

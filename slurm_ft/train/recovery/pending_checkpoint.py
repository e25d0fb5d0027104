"""Reports the start and the result of a checkpoint write to the agent.

The files are flushed before the result is reported, so a checkpoint counts only once every rank has flushed its part.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from typing import TYPE_CHECKING, Any

from slurm_ft.train.events import Publisher
from slurm_ft.train.runtime import managers, progress
from slurm_ft.util import durable
from slurm_ft.util.files import absolute
from slurm_ft.util.threads import in_thread

if TYPE_CHECKING:
    from typing import Unpack

    from slurm_ft.wire.rank_packets import CheckpointPart

MAX_ERROR_LENGTH = 2000
"""Error messages are cut to this many characters. They may contain a traceback from each rank."""

written: Publisher[Callable[[int], None]] = Publisher()
"""Gets the step of each checkpoint of which this rank has written its part, in any thread."""

FLUSH_PATIENCE = 5.0
"""Seconds that training waits for a flush that can continue in the background."""
FLUSHED_BY_TORCH = (".distcp",)
"""torch.distributed.checkpoint flushes its shards. Otherwise, every rank would open those of all others."""


class PendingCheckpoint:
    """This rank's part of a checkpoint that is being written. An `own` checkpoint was not requested.

    `writes` are the calls of `ReplicatedOptimizer.save` for it, by directory. The result of each says whether
    this replica was the writer. Only a `removable` checkpoint is subject to the controller's retention.
    """

    def __init__(self, id: str, step: int, own: bool, final: bool, removable: bool, all_ranks: bool = True) -> None:
        self.id = id
        self.step = step
        self.own = own
        self.final = final
        self.removable = removable
        self.writes: dict[str, Future[bool]] = {}
        self.flushed: Future[None] | None = None  # set if the caller has started to flush the files
        self.format = ""  # if set, retention deletes only the files of this format
        self.overwritten = False  # a state that is not finite has replaced what was at the path
        self.all_ranks = all_ranks  # False if only the ranks that accept requests take part
        self._sync_steps = managers.sync_steps()
        self._finished = False

    def use_titan_format(self) -> None:
        """Declares that the files have the format of titan/saves.py, which the controller's retention may delete."""
        self.removable = True
        self.format = "titan"

    def exempt_from_retention(self) -> None:
        self.removable = False

    def add_write(self, folder: str, write: Future[bool], final: bool, id: str) -> None:
        """Adds a call of `ReplicatedOptimizer.save`, and announces it if it is running. `id` may replace the ID."""
        if id:
            self.id = id
        self.writes[folder] = write
        self.final |= final
        if not write.done():
            self.announce(folder)

    def share_writes_of(self, other: PendingCheckpoint) -> None:
        self.writes = other.writes

    def update_from_script(self, step: int, final: bool, flushed: Future[None] | None) -> None:
        """Takes over what the script says about the checkpoint once it has written it."""
        self.step = int(step)
        self.flushed = flushed
        self.final = self.final or final

    def fail_as_overwritten(self, path: str, wrote: bool, error: str) -> None:
        """Reports that an unusable state has replaced what was at `path`."""
        self.overwritten = True
        self.finish(path, wrote, error)

    def announce(self, folder: str = "", began: float | None = None) -> None:
        """Reports that the write has begun, at the monotonic time `began` or now.

        The agent times the write from then on. The run allows for that before its time limit.
        """
        files = [folder] if folder else []
        self._send(ended=False, files=files, format=self.format, m=began or time.monotonic())

    def finish(
        self, path: str | os.PathLike[str] = "", wrote: bool = True, error: str = "", model: str | os.PathLike[str] = ""
    ) -> None:
        """Reports this rank's part, once and from any thread. `model` is the final model, if that is not at `path`.

        The files are flushed first. If `writes` or `flushed` are still running, the thread that completes the last one
        sends the report.
        """
        running = self._running_work()
        if running is not None:
            running.add_done_callback(lambda _: self.finish(path, wrote, error, model))
            return
        if self._finished:
            return
        self._finished = True
        for write in self.writes.values():
            failure = write.exception()
            if failure is None:
                wrote = wrote and write.result()
            else:
                wrote = False
                error = error or describe(failure)
        name = self._name(path) if wrote else ""
        if wrote and not error:
            try:
                self._flush(absolute(name), os.fspath(model))
            except Exception as cause:
                error = f"the files were not flushed to disk: {describe(cause)}"
            else:
                written.emit(self.step)
        self._send_end(name, wrote, error, os.fspath(model))

    def _running_work(self) -> Future[Any] | None:
        """Returns the first write or flush that has not ended, if any."""
        for future in [*self.writes.values(), self.flushed]:
            if future is not None and not future.done():
                return future
        return None

    def _name(self, path: str | os.PathLike[str]) -> str:
        """Returns `path`. If that is empty, the directory of the first write takes its place."""
        name = os.fspath(path)
        if not name and self.writes:
            return next(iter(self.writes))
        return name

    def _flush(self, path: str, model: str) -> None:
        """Makes the files survive the loss of this node. Raises an error if they may not."""
        if self.flushed is not None:
            self.flushed.result()
        elif self.format != "titan":  # each rank has flushed its own file
            flush_checkpoint(path)
        flush_checkpoint(model)

    def _send_end(self, name: str, wrote: bool, error: str, model: str) -> None:
        full = absolute(name)
        final_model = ""
        if self.final:
            final_model = absolute(model) or full
        self._send(
            ended=True,
            path=name,
            absolute_path=full if full != name else "",
            wrote=wrote,
            error=error[:MAX_ERROR_LENGTH],
            model=final_model,
            files=[full] if name and self.removable else [],
            format="dcp" if full in self.writes else self.format,
            overwritten=self.overwritten,
            sync_steps=self._sync_steps,
        )
        if channel := progress.channel():
            channel.flush()  # the process may be about to exit

    def _send(self, **fields: Unpack[CheckpointPart]) -> None:
        if channel := progress.channel():
            channel.send(
                "checkpoint",
                id=self.id,
                step=self.step,
                own=self.own,
                all_ranks=self.all_ranks,
                final=self.final,
                **fields,
            )


def describe(failure: BaseException) -> str:
    """Returns the type and the message. torch's CheckpointException hides its cause behind a long traceback."""
    dcp = sys.modules.get("torch.distributed.checkpoint.api")
    if dcp is not None and isinstance(failure, dcp.CheckpointException) and failure.failures:
        rank = min(failure.failures)
        cause, _ = failure.failures[rank]
        return f"{describe(cause)} (in rank {rank})"
    return f"{type(failure).__name__}: {failure}"


def flush_checkpoint(path: str) -> None:
    """Flushes this node's part of a checkpoint to disk, or raises OSError. An object store needs no flush."""
    if path and "://" not in path:
        durable.flush_tree(path, FLUSHED_BY_TORCH)


def flush_briefly(path: str) -> Future[None]:
    """Runs `flush_checkpoint` in a thread, and waits for at most FLUSH_PATIENCE. An exit waits until it is done."""
    flushed = in_thread("checkpoint-flush", lambda: flush_checkpoint(path), daemon=False)
    wait([flushed], FLUSH_PATIENCE)
    return flushed


def is_flushed(flushed: Future[None]) -> bool:
    return flushed.done() and flushed.exception() is None

"""Writes the final model of a loop over `optimizer.steps` that the script has left by `break` or `return`.

A generator cannot tell that from an exception, after which a collective may hang. So the write waits until the program
has succeeded in all ranks of the replica, and takes the state as it is then. In a training mesh, that is the end of
`as_rank`. Where no such end is seen, nothing is written, and the run needs another result (core/results.py).
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import sys
import traceback
from collections.abc import Callable, Iterator

import torch.distributed as dist

from slurm_ft import env
from slurm_ft.errors import EXIT_FAILED
from slurm_ft.train.patches import exits
from slurm_ft.train.patches.torch_internals import default_store
from slurm_ft.train.replicas.optimizer.step import Step
from slurm_ft.train.runtime import automatic, progress, refusal
from slurm_ft.train.runtime.communication.collectives import LONG_WAIT, ReplicaGroup
from slurm_ft.train.runtime.stopping import ending

HINT = "call optimizer.save(final=True) in all ranks before the `break` or `return`"


class _Ranks:
    """The ranks of the default process group, which the script may have destroyed by the time of its exit."""

    def __init__(self) -> None:
        self._store = dist.PrefixStore("slurm_ft/early_end", default_store())
        self._backend = dist.get_backend_config()
        self._rank = dist.get_rank()
        self._size = dist.get_world_size()

    def gather(self, step: int) -> list[int]:
        """Waits until all ranks have come here. One of them may still evaluate or export the model."""
        return ReplicaGroup(lambda: self._store, self._rank, self._size, LONG_WAIT).gather(step)

    @contextlib.contextmanager
    def process_group(self) -> Iterator[None]:
        """Provides a default process group. After an error, the process is about to end, and leaves it alone."""
        if dist.is_initialized():
            yield
            return
        dist.init_process_group(self._backend, store=self._store, rank=self._rank, world_size=self._size)
        yield
        dist.destroy_process_group()


class _OpenLoop:
    """A loop without a final save so far. It keeps the training state alive, because the script may not."""

    def __init__(self, sync: Step, save: Callable[[], None]) -> None:
        self._sync = sync
        self._save = save
        self._pid = os.getpid()
        self._ranks = _Ranks() if dist.is_initialized() else None

    def end(self) -> None:
        sync = self._sync
        if os.getpid() != self._pid or not sync.manager.syncs:  # a forked worker exits, or nothing was trained
            return
        if sync.is_concluded:
            sync.finish()
        progress.send("loop", has_left=True)
        if self._ranks is not None:
            steps = sorted(set(self._ranks.gather(sync.current_step())))
            if len(steps) > 1:
                refusal.refuse(
                    f"the ranks have left the loop at different steps, {steps[0]} and {steps[-1]}",
                    "`break` on a value that is equal in all ranks, unlike a rank's loss",
                )
        try:
            with self._ranks.process_group() if self._ranks else contextlib.nullcontext():
                self._save()
        except BaseException:  # torch's CheckpointException is no Exception
            print(f"slurm-ft: the final model was not written at the script's exit: {HINT}", file=sys.stderr)
            raise


_open: _OpenLoop | None = None
_has_failed = False


def watch(sync: Step, save: Callable[[], None]) -> None:
    """Calls `save` when the program has succeeded, unless `forget` or another loop comes first."""
    global _open, _has_failed
    _has_failed = False  # the script has caught an earlier exit
    if env.MESH_RANK not in os.environ:  # a default mesh may well call the function again, to train on
        _open = _OpenLoop(sync, save)
        _watch_exit()


def forget() -> None:
    global _open
    _open = None


@functools.cache
def _watch_exit() -> None:
    if progress.channel() is not None and automatic.has_hooks():
        ending.succeeded.subscribe(_on_success, first=True)
        ending.training_succeeded.subscribe(_on_success)
    else:
        atexit.register(_on_exit)


def _on_success() -> None:
    loop = _open
    forget()
    if loop is not None:
        loop.end()


def _on_sys_exit(code: object) -> None:
    global _has_failed
    _has_failed = code not in (None, 0)


# On import, because `sys.exit(main())` looks the function up before the loop begins.
exits.before_sys_exit(_on_sys_exit)


def _on_exit() -> None:
    """Ends the loop of a script that slurm-ft has not started. An exit handler is not told the exit code."""
    has_uncaught_exception = hasattr(sys, "last_value")
    if _has_failed or has_uncaught_exception:
        return
    try:
        _on_success()
    except BaseException:
        traceback.print_exc()
        os._exit(EXIT_FAILED)  # Python would ignore the error

"""Observes whether the program knows about replicas, while the run's layout is a guess (core/relaunch.py).

The rank reports once. If that shows the guess to be wrong, it waits: the agent then kills it for the relaunch, or lets
it continue because another rank has confirmed the layout. Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import inspect
import os
import sys
import threading
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.train.patches import torch as torch_patches
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic, progress
from slurm_ft.train.runtime.protection import WARM_UP_STEPS

REPLICA_VARIABLES = frozenset(
    {"REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "SLURM_FT_REPLICA", "SLURM_FT_MIN_REPLICAS", "TORCHFT_LIGHTHOUSE"}
)
FRAMEWORK_LOOPS = ("transformers.trainer", "lightning.pytorch.", "pytorch_lightning.")
_STANDARD_READERS = ("os", "collections.abc", "_collections_abc", environ_patches.__name__)

_observer: _Observer | None = None


def watch(channel: progress.Channel) -> None:
    """Starts to observe the program, if the agent asks for that."""
    global _observer
    check = os.environ.get("SLURM_FT_LAYOUT_CHECK")
    if not check:
        return
    started_as_one = check in ("default", "merged")
    observer = _observer = _Observer(channel, started_as_one, expects_torchft=check == "torchft")
    progress.COMMANDS["proceed"] = lambda command: observer.proceed.set()
    environ_patches.on_read(REPLICA_VARIABLES, observer.on_read)
    after_import("torch", lambda module: torch_patches.before_save(module, observer.before_checkpoint))
    after_import(
        "safetensors.torch", lambda module: torch_patches.before_safetensors_save(module, observer.before_checkpoint)
    )
    after_import("torch.optim.optimizer", observer.watch_optimizers)
    after_import("torchft.manager", lambda module: torchft_patches.before_manager_init(module, observer.on_torchft))


def before_success() -> None:
    """Checks a program that is about to exit with code 0. Its whole training may have passed for a warm-up."""
    if _observer is not None:
        _observer.before_success()


class _Observer:
    def __init__(self, channel: progress.Channel, started_as_one: bool, expects_torchft: bool) -> None:
        self._channel = channel
        self._started_as_one = started_as_one
        self._expects_torchft = expects_torchft
        self._pid = os.getpid()
        self._torch: Any = None
        self._steps = 0
        self._world_size = 1  # at the last step, because the program may destroy its group before it saves or exits
        self._has_read = False
        self._reported = False
        self.proceed = threading.Event()

    def watch_optimizers(self, module: ModuleType) -> None:
        """`module` is torch.optim.optimizer."""
        self._torch = module.torch
        module.register_optimizer_step_pre_hook(self._before_step)

    def on_torchft(self) -> None:
        self._report("torchft", wait=self._started_as_one)

    def before_checkpoint(self) -> None:
        if self._steps:
            self._on_training()

    def before_success(self) -> None:
        if self._steps and not self._started_as_one:  # a wrapper's helper must not confirm one replica
            self._on_training()

    def on_read(self) -> None:
        if self._reported or _is_own_read():
            return
        self._has_read = True
        if not self._started_as_one:
            self._report("aware", wait=False)
        elif "torchft" in sys.modules:  # the wrong world size could crash it before it gets to its Manager
            self.on_torchft()

    def _before_step(self, optimizer: Any, args: Any, kwargs: Any) -> None:
        if self._torch.compiler.is_compiling() or self._reported:  # keep this hook out of torch.compile's trace
            return
        self._steps += 1
        group = self._torch.distributed
        self._world_size = group.get_world_size() if group.is_available() and group.is_initialized() else 1
        if self._steps > WARM_UP_STEPS or not self._may_be_warming_up():
            self._on_training()

    def _may_be_warming_up(self) -> bool:
        """Returns whether a Manager may still follow. One replica can wait for that at no risk."""
        is_training = automatic.script_keeps_state or any(name.startswith(FRAMEWORK_LOOPS) for name in _callers())
        return not is_training and (self._started_as_one or self._expects_torchft or "torchft" in sys.modules)

    def _on_training(self) -> None:
        spans_replicas = not self._started_as_one and self._world_size > automatic.replica_size
        if self._has_read or spans_replicas:
            self._report("aware", wait=False)
        else:
            self._report("unaware", wait=not self._started_as_one)

    def _report(self, use: str, wait: bool) -> None:
        if self._reported or os.getpid() != self._pid:  # a forked child has no channel
            return
        self._reported = True
        self._channel.send("replica_use", use=use, waits=wait)
        if wait:
            self._channel.flush()
            self.proceed.wait()


def _callers() -> Iterator[str]:
    """Yields the module of each frame on the stack, from the innermost one that is not in this module."""
    frame = inspect.currentframe()
    while frame is not None:
        name = str(frame.f_globals.get("__name__"))
        if name != __name__:
            yield name
        frame = frame.f_back


def _is_own_read() -> bool:
    """Returns whether slurm-ft reads the variable, as its sampler does. That connects no replicas."""
    reader = next((name for name in _callers() if name not in _STANDARD_READERS), "")
    return reader.startswith(("slurm_ft.", "_slurm_ft")) and not reader.startswith("slurm_ft.train.titan")

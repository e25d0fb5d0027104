"""Observes whether the program knows about replicas, while the run's layout is a guess (core/relaunch.py).

The rank reports once. If that shows the guess to be wrong, it waits: the agent then kills it for the relaunch, or lets
it continue because another rank has confirmed the layout. Like hooks.py, this module needs only the standard library.

Several replicas become one if the program is about to make its first update without a torchft Manager, a read of a
replica variable, or a process group across the replicas. One replica becomes one per node if the program creates a
Manager, or reads such a variable after importing torchft. A relaunch does not count as a failure.

A program that may still create a Manager can warm up for 50 optimizer steps, or until it saves with torch or
safetensors, or finishes. A relaunch repeats these steps, but files that were written in another way remain. Trainer,
Lightning and `keep` are checked at their first step. A program that steps no torch optimizer, or does so only inside
`torch.compile`, keeps the guess.
"""

from __future__ import annotations

import os
import sys
import threading
from typing import Any

from slurm_ft.train.patches import environ as environ_patches
from slurm_ft.train.patches import observer
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import automatic, progress
from slurm_ft.train.runtime.monitors.warm_up import WARM_UP_STEPS
from slurm_ft.train.runtime.program import is_called_by, world_size
from slurm_ft.train.runtime.stopping import ending

REPLICA_VARIABLES = frozenset(
    {"REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "SLURM_FT_REPLICA", "SLURM_FT_MIN_REPLICAS", "TORCHFT_LIGHTHOUSE"}
)
FRAMEWORK_LOOPS = ("transformers.trainer", "lightning.pytorch.", "pytorch_lightning.")


def watch(channel: progress.Channel) -> None:
    """Starts to observe the program, if the agent asks for that."""
    check = os.environ.get("SLURM_FT_LAYOUT_CHECK")
    if not check:
        return
    started_as_one = check in ("default", "merged")
    use = _ReplicaUse(channel, started_as_one, expects_torchft=check == "torchft")
    progress.COMMANDS["proceed"] = lambda command: use.proceed.set()
    environ_patches.before_read.subscribe(use.before_read)
    observer.before_update.subscribe(use.before_update)
    observer.before_save.subscribe(use.before_save)
    ending.succeeded.subscribe(use.before_success)
    after_import("torchft.manager", lambda module: torchft_patches.before_manager_init(module, use.on_torchft))


class _ReplicaUse:
    """Reports the first sign of whether the program uses replicas: "torchft", "aware" or "unaware"."""

    def __init__(self, channel: progress.Channel, started_as_one: bool, expects_torchft: bool) -> None:
        self._channel = channel
        self._started_as_one = started_as_one
        self._expects_torchft = expects_torchft
        self._pid = os.getpid()
        self._steps = 0
        self._world_size = 1  # at the last step, because the program may destroy its group before it saves or exits
        self._has_read = False
        self._reported = False
        self.proceed = threading.Event()

    def on_torchft(self) -> None:
        self._report("torchft", wait=self._started_as_one)

    def before_save(self, file: Any, saved: Any) -> None:
        if self._steps:
            self._on_training()

    def before_success(self) -> None:
        """Decides at the end, because the whole training of a program may have passed for a warm-up."""
        if self._steps and not self._started_as_one:  # a wrapper's helper must not confirm one replica
            self._on_training()

    def before_read(self, name: str) -> None:
        if name not in REPLICA_VARIABLES:
            return
        if self._reported or _is_own_read():
            return
        self._has_read = True
        if not self._started_as_one:
            self._report("aware", wait=False)
        elif "torchft" in sys.modules:  # the wrong world size could crash it before it gets to its Manager
            self.on_torchft()

    def before_update(self, optimizer: Any, step: int) -> None:
        if self._reported:
            return
        self._steps = step
        self._world_size = world_size()
        if self._steps > WARM_UP_STEPS or not self._may_be_warming_up():
            self._on_training()

    def _may_be_warming_up(self) -> bool:
        """Returns whether a Manager may still follow. One replica can wait for that at no risk."""
        if automatic.script_keeps_state or is_called_by(FRAMEWORK_LOOPS):
            return False
        may_use_torchft = self._expects_torchft or "torchft" in sys.modules
        return self._started_as_one or may_use_torchft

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


def _is_own_read() -> bool:
    """Returns whether slurm-ft reads the variable, as its sampler does. That connects no replicas."""
    reader = str(environ_patches.find_caller().f_globals.get("__name__"))
    if reader.startswith("slurm_ft.train.titan"):  # here that is the program
        return False
    return reader.startswith(("slurm_ft.", "_slurm_ft"))

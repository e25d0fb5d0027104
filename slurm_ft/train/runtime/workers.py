"""Treats a rank's workers alike, whichever start method multiprocessing uses. Needs only the standard library."""

from __future__ import annotations

import faulthandler
import os
import signal
from types import FrameType

from slurm_ft import env
from slurm_ft.train.patches import spawning
from slurm_ft.train.patches import torch as torch_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime.progress import STACKS_SIGNAL


def watch() -> None:
    """Call this in the rank. A forked worker inherits all that it needs from there."""
    _shield_from_preemption()
    spawning.call_in_children(prepare_child)
    spawning.call_in_fork_server(prepare_fork_server)


def prepare_child() -> None:
    faulthandler.register(STACKS_SIGNAL, 2)
    _shield_from_preemption()
    if os.environ.get(env.SIGNALS_ALL):  # a forked worker has no thread but its own when it takes over the signal
        spawning.block_sigterm_until_run()


def prepare_fork_server() -> None:
    os.environ.pop("SLURM_FT_SOCKET", None)  # it runs the top level of the script, which must not report as the rank
    if os.environ.get(env.SIGNALS_ALL):
        # Without their server, the workers count as dead. It exits by itself after them and the rank.
        signal.signal(signal.SIGTERM, _outlive_preemption)
        os.register_at_fork(after_in_child=_restore_sigterm)


def _shield_from_preemption() -> None:
    if os.environ.get(env.SIGNALS_ALL):
        after_import("torch.utils.data._utils.signal_handling", torch_patches.shield_workers)


def _outlive_preemption(number: int, frame: FrameType | None) -> None:
    """Unlike SIG_IGN, a handler does not pass to the programs that the script starts."""


def _restore_sigterm() -> None:
    if signal.getsignal(signal.SIGTERM) is _outlive_preemption:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

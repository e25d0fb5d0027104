"""Connects torchft to the rank's agent. Needs only the standard library."""

from __future__ import annotations

import functools
import logging
from collections.abc import Mapping
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.replicas import group_setup, launch_order, nccl, survivors
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors.final_weights import FinalWeights
from slurm_ft.train.runtime.timeouts import default_timeouts

TORCHFT_LOGGERS = ("torchft.manager", "torchft.local_sgd")
ROUTINE_MESSAGES = (
    "should_commit=True",
    "Preparing fragment=",
    "Syncing fragment=",
    "resetting fr recording",
    "Unable to reset NCCL flight recorder",  # torch has no NCCL
)


def watch_torchft(channel: progress.Channel) -> None:
    """Reports torchft's quorums and commits to the agent, and lets the agent abort collectives with a lost replica."""
    progress.observe_torchft(channel)
    quiet_torchft_log()
    FinalWeights(channel).watch()
    progress.COMMANDS["abort"] = _on_abort
    after_import("torchft.process_group", group_setup.patch_store)
    after_import("torchft.process_group", torchft_patches.raise_after_abort)
    after_import("torchft.process_group", lambda module: nccl.install(module, survivors.configure_aborted))
    after_import("torchft.process_group", lambda module: group_setup.patch_gloo(module, survivors.configure_aborted))
    after_import("torchft.manager", lambda module: survivors.install(module, default_timeouts(), channel.send))
    after_import("torchft.manager", launch_order.install)


def _on_abort(command: Mapping[str, Any]) -> None:
    survivors.abort_member(str(command.get("member")), command.get("quorum_id"))


@functools.cache
def watch_own_manager() -> None:
    """Calls `watch_torchft` once in a rank without hooks, before its script creates one of slurm-ft's Managers."""
    if channel := progress.channel():
        watch_torchft(channel)


def is_shown(record: logging.LogRecord) -> bool:
    """A program that logs at the level DEBUG gets all messages."""
    if logging.getLogger(record.name).isEnabledFor(logging.DEBUG):
        return True
    text = record.getMessage()
    return not any(routine in text for routine in ROUTINE_MESSAGES)


def quiet_torchft_log() -> None:
    """Keeps torchft's routine messages out of a rank's log, whose last lines have to explain a failure."""
    for name in TORCHFT_LOGGERS:
        logging.getLogger(name).addFilter(is_shown)
    after_import("torchft.process_group", lambda module: torchft_patches.skip_sequence_numbers(module.dist))

"""Connects torchft to the rank's agent. Needs only the standard library."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.replicas import gloo, launch_order, nccl, quorum_store, survivors, torchft_log
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors.final_weights import FinalWeights
from slurm_ft.train.runtime.rank_info import default_timeouts


def watch_torchft(channel: progress.Channel) -> None:
    """Reports torchft's quorums and commits to the agent, and lets the agent abort collectives with a lost replica."""
    progress.observe_torchft(channel)
    torchft_log.install()
    FinalWeights(channel).watch()
    progress.COMMANDS["abort"] = _on_abort
    after_import("torchft.process_group", quorum_store.install)
    after_import("torchft.process_group", torchft_patches.raise_after_abort)
    after_import("torchft.process_group", lambda module: nccl.install(module, survivors.configure_aborted))
    after_import("torchft.process_group", lambda module: gloo.install(module, survivors.configure_aborted))
    after_import("torchft.manager", lambda module: survivors.install(module, default_timeouts(), channel.send))
    after_import("torchft.manager", launch_order.install)


def _on_abort(command: Mapping[str, Any]) -> None:
    survivors.abort_member(str(command.get("member")), command.get("quorum_id"))


@functools.cache
def watch_own_manager() -> None:
    """Calls `watch_torchft` once in a rank without hooks, before its script creates one of slurm-ft's Managers."""
    if channel := progress.channel():
        watch_torchft(channel)

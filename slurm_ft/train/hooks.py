"""Connects an unmodified training script to its agent, and applies the patches as the script imports their targets.

This module and its imports need only the standard library, so a program without torch does not pay for importing it.
"""

from __future__ import annotations

import faulthandler
import functools
import importlib
import os
import sys
from types import ModuleType
from typing import Any

from slurm_ft import optional
from slurm_ft.train.patches import observer
from slurm_ft.train.patches import torch as torch_patches
from slurm_ft.train.patches import torchft as torchft_patches
from slurm_ft.train.patches import torchtitan as titan_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.versions import has_old_torch
from slurm_ft.train.replicas.watching import watch_torchft
from slurm_ft.train.runtime import attachment, automatic, flight_records, frames, progress, workers
from slurm_ft.train.runtime.communication import connections, rendezvous
from slurm_ft.train.runtime.communication.address import state_address, url_host
from slurm_ft.train.runtime.guards import checkpoint_guard, mpi, replica_use, shared_files
from slurm_ft.train.runtime.monitors import protection, utilization, weights
from slurm_ft.train.runtime.monitors.weights import LoadTracker
from slurm_ft.train.runtime.stopping import holdings, nccl_errors
from slurm_ft.train.runtime.stopping.wrapped_training import WrappedProgram, WrappedTraining
from slurm_ft.train.world import wandb_runs

ADAPTERS = {"transformers.trainer": "trainer", "lightning.pytorch": "lightning", "pytorch_lightning": "lightning"}
"""The adapter for each framework's module."""


def install(channel: progress.Channel) -> None:
    """Installs all hooks in this rank."""
    automatic.note_replica_size()
    _announce(channel)
    watch_torchft(channel)
    replica_use.watch(channel)  # first, because a rank with the wrong layout must neither save nor succeed
    shared_files.watch()
    _watch_training(channel)
    _apply_patches()
    rendezvous.watch()
    protection.watch()
    holdings.watch()
    mpi.watch(channel)
    wandb_runs.watch()
    workers.watch()
    progress.COMMANDS["show_stacks"] = _show_stacks
    progress.COMMANDS["dump_flight_records"] = flight_records.on_request
    progress.COMMANDS["check_activity"] = _report_activity
    _substitute_torchft_classes()
    _adapt_frameworks()


def _show_stacks(command: Any) -> None:
    """Writes the stacks of a rank that may be healthy. Unlike with STACKS_SIGNAL, the GIL keeps them from changing."""
    if not command.get("announced"):
        os.write(2, b"slurm-ft: the training has not started yet; the stacks of this rank follow\n")
    faulthandler.dump_traceback(2, all_threads=True)


def _report_activity(command: Any) -> None:
    """Tells the agent what /proc does not show of a rank that starts, or has outlived its peers."""
    in_collective, python_seconds = frames.look_at_threads()
    tcp_bytes = connections.bytes_moved(connections.open_connections())
    progress.send("activity", in_collective=in_collective, python_seconds=python_seconds, tcp_bytes=tcp_bytes)


def _announce(channel: progress.Channel) -> None:
    """Tells the agent that this process has the hooks, and later that it is the one that trains."""
    wrapped = WrappedTraining(channel) if attachment.wrapped else None

    def claim() -> None:
        attachment.claim()
        channel.send("attached", trains=True)
        if wrapped is not None:
            wrapped.begin()

    channel.send("attached", wrapped=attachment.wrapped)
    channel.call_on_training(claim)
    if attachment.wrapped:
        WrappedProgram(channel).watch()


def _watch_training(channel: progress.Channel) -> None:
    """Reports optimizer steps, weight fingerprints, utilization and loaded checkpoints to the agent."""
    loads = LoadTracker()
    checkpoint_guard.watch(on_resume=loads.record_resume)
    observer.after_load.subscribe(loads.record)
    weights.WeightMonitor(channel.send, loads).watch()
    utilization.watch(channel.send)
    after_import("torch.nn.parallel.distributed", lambda module: torch_patches.on_ddp_created(module, weights.add_ddp))


def _apply_patches() -> None:
    def host() -> str:
        return url_host(state_address(os.environ))

    def peer_state(*parts: Any) -> Any:
        from slurm_ft.train.titan.state import TitanState

        return TitanState(*parts)

    after_import("torch.nn.parallel.distributed", torch_patches.patch_ddp_teardown)
    after_import("torch.distributed.distributed_c10d", nccl_errors.install)
    after_import("torch.distributed.rendezvous", torch_patches.patch_env_rendezvous)
    after_import("torch.distributed.rendezvous", torch_patches.patch_file_rendezvous)
    after_import(
        "torchft.checkpointing.http_transport", lambda module: torchft_patches.patch_http_address(module, host)
    )
    after_import("torchtitan.experiments.torchft.manager", titan_patches.patch_synchronous_quorum)
    after_import(
        "torchtitan.experiments.torchft.checkpoint", lambda module: titan_patches.patch_peer_state(module, peer_state)
    )


def _substitute_torchft_classes() -> None:
    """Makes torchft export slurm-ft's subclasses, whichever of the two packages the program imports first."""
    substitute = torchft_patches.substitute_classes
    after_import(
        "slurm_ft.train.replicas.manager", lambda module: substitute(module.Manager, module.DistributedDataParallel)
    )
    after_import("slurm_ft.train.replicas.local_sgd", lambda module: substitute(module.DiLoCo, module.LocalSGD))
    after_import("torchft", _import_ft)
    after_import("slurm_ft.train.replicas.healing.transport", _import_ft)
    after_import("torchft.local_sgd", _import_local_sgd)


@applying("subclasses")
def _import_ft(_: ModuleType) -> None:
    # `ft` needs the transport. If the transport is what imports torchft, its own hook calls this function again.
    transport = sys.modules.get("slurm_ft.train.replicas.healing.transport")
    if transport is None or hasattr(transport, "PeerTransport"):
        importlib.import_module("slurm_ft.train.replicas.manager")


@applying("subclasses")
def _import_local_sgd(_: ModuleType) -> None:
    importlib.import_module("slurm_ft.train.replicas.local_sgd")


def _adapt_frameworks() -> None:
    """Installs the adapter for Trainer or Lightning when the script imports that framework."""
    if automatic.enabled():
        after_import("transformers", _place_resume_marker)
        for module, adapter in ADAPTERS.items():
            after_import(module, functools.partial(_install_adapter, adapter))


def _place_resume_marker(_: ModuleType) -> None:
    if has_old_torch():
        return
    with applying("trainer"):
        optional.place_resume_marker()


def _install_adapter(adapter: str, framework: ModuleType) -> None:
    if has_old_torch():
        return
    with applying(adapter):  # only warns of an error, because the script may not train with the framework
        optional.install_adapter(adapter, framework)

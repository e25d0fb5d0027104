"""Runs in the ranks. Adds the passes, the reads and the RPCs to the timeline that the CUDA rig records for rank 0."""

from __future__ import annotations

import ctypes
import functools
import json
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch

from steps.replay import GPUS
from steps.timeline import RANKS, STEPS, WARM_UP

REAL_BUCKETS = 120
"""The gradients of the modelled rank fill this many of slurm-ft's buckets."""

_rig = ctypes.CDLL("libcudart.so.13")
_rig.rig_timeline_note.argtypes = ctypes.c_char_p, ctypes.c_void_p, ctypes.c_long, ctypes.c_char_p
_facts: dict[str, int] = {}


def is_stock() -> bool:
    return "SLURM_FT_SOCKET" not in os.environ


def note(kind: str, value: int = 0) -> None:
    _rig.rig_timeline_note(kind.encode(), torch.cuda.current_stream().cuda_stream, value, b"")


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    setattr(owner, name, wrapped)


def note_calls(owner: Any, name: str, before: str = "", after: str = "") -> None:
    def wrapper(original: Any, *args: Any, **kwargs: Any) -> Any:
        if before:
            note(before)
        result = original(*args, **kwargs)
        if after:
            note(after)
        return result

    wrap(owner, name, wrapper)


def place_rank() -> None:
    """Puts the ranks of torchrun on two nodes, as slurm-ft does with those of two replicas."""
    if is_stock():
        os.environ["NCCL_HOSTID"] = str(int(os.environ["RANK"]) // RANKS)


def observe(layers: Iterable[torch.nn.Module], parameters: Iterable[torch.Tensor], is_sharded: bool = True) -> None:
    """Call it once, before the first step."""

    def after_forward(module: Any, inputs: Any, output: torch.Tensor) -> None:
        output.register_hook(lambda _: note("backward"))

    for layer in layers:
        layer.register_forward_pre_hook(lambda *_: note("forward"))
        layer.register_forward_hook(after_forward)
    _facts["model_bytes"] = sum(parameter.numel() * parameter.element_size() for parameter in parameters)
    if not is_stock():
        _observe_slurm_ft(_facts["model_bytes"] // RANKS // REAL_BUCKETS, is_sharded)


def _observe_slurm_ft(bucket_bytes: int, is_sharded: bool) -> None:
    from slurm_ft.train.replicas import collectives, launch_order
    from slurm_ft.train.replicas.manager import Manager
    from slurm_ft.train.replicas.optimizer import gradients
    from slurm_ft.train.runtime.communication.collectives import ReplicaGroup

    # With DDP, the modelled rank sends its share of the gradients, and gathers all of them.
    gradients.BUCKET_BYTES = bucket_bytes if is_sharded else bucket_bytes * GPUS
    collectives.buckets.__defaults__ = (bucket_bytes if is_sharded else bucket_bytes * RANKS,)
    note_calls(ReplicaGroup, "_exchange", after="store")
    note_calls(Manager, "start_quorum", before="quorum request")
    note_calls(Manager, "wait_quorum", after="quorum wait")
    note_calls(launch_order, "matters", after="quorum wait")  # with NCCL, a request is awaited at once
    note_calls(Manager, "_after_vote", before="vote")


def begin_step(number: int) -> None:
    """`number` counts from 1."""
    is_recorder = os.environ["RANK"] == "0" and os.environ.get("REPLICA_GROUP_ID", "0") == "0"
    if not is_recorder:
        return
    if number == WARM_UP + 1:
        _rig.rig_timeline_start()
    note("step")
    if number == STEPS:
        file = Path(os.environ["STEP_TIMELINE"])
        file.write_text(json.dumps(_facts) + "\n")
        _rig.rig_timeline_save(bytes(file))

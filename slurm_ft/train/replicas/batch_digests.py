"""Reports digests of a few batches, by which the controller notices replicas that train the same data.

Gradients and losses would not show that: they differ with dropout and with a GPU's order of summation, and a replica
that starts late trains the same batches at other steps. So a digest covers the model's inputs in consecutive steps.
Random augmentation changes those too, so the labels from a DataLoader get a digest of their own.

Equal digests only cause a warning, unless they are *conclusive*. Those end a new run, so they must not match for
different data. They are taken only in a training's first steps, and cover all arguments of the model together with
the DataLoader's batch: replicas may pass the same coordinates or noise, and have different targets.

So the run is not ended for randomly augmented inputs, or for a model that is called inside a compiled function.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from collections import defaultdict
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.train.patches import observer
from slurm_ft.train.patches.model_inputs import NextForward, leaves_of, tensors_in
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.rank_info import RankInfo

OBSERVED_STEPS = 8
OBSERVED_RANKS = 2
"""Of each replica. With `seed + replica + rank`, one replica's rank 1 repeats the next one's rank 0."""
STEPS_PER_DIGEST = 4
MIN_DIFFERENT_LABELS = 4
"""Fewer steps or labels could be equal by chance."""
VALUES_PER_TENSOR = 4096
FIRST_SYNC_STEPS = 50
FIRST_INTERVALS = 2
"""Replicas seldom start at the same moment. One whose first commit comes after these has joined later."""


class BatchDigests:
    """Observes the steps after this rank's first commit, and after each commit with more replicas than ever."""

    def __init__(self) -> None:
        self._most_members = 0
        self._steps_left = 0
        self._step = 0
        self._first_steps_left = 0  # of those that follow this rank's first commit, if that was early
        self._forward = NextForward()
        self._history: defaultdict[str, list[str]] = defaultdict(list)

    def on_commit(self, members: int, sync_steps: int, has_intervals: bool = False) -> None:
        """Starts to observe the next steps, if this commit had more members than any before.

        `sync_steps` is the number of the training's commits so far. `has_intervals` stands for DiLoCo and LocalSGD.
        """
        if members <= self._most_members or os.environ.get(env.SAME_BATCHES) == "1":
            return
        is_early = sync_steps <= (FIRST_INTERVALS if has_intervals else FIRST_SYNC_STEPS)
        if is_early and not self._most_members:
            self._first_steps_left = OBSERVED_STEPS + 1
        self._most_members = members
        info = RankInfo.from_environ()
        is_observed = info.replicas > 1 and info.rank < OBSERVED_RANKS
        if is_observed and progress.channel():
            self._steps_left = OBSERVED_STEPS
            observer.before_update.subscribe(self._before_update)

    def stop(self) -> None:
        observer.before_update.unsubscribe(self._before_update)
        self._forward.stop()

    def _before_update(self, optimizer: Any, step: int) -> None:
        if step == self._step:  # another optimizer of the same step
            return
        self._step = step
        self._forward.stop()
        with contextlib.suppress(Exception):  # a batch can hold anything, and must still be trained
            self._report()
        self._forward = NextForward()
        self._first_steps_left = max(0, self._first_steps_left - 1)
        if self._steps_left:
            self._steps_left -= 1
            self._forward.start()
        else:
            self.stop()

    def _report(self) -> None:
        inputs = [tensor for tensor in tensors_in(self._forward.inputs) if tensor.numel() > 1]
        if not inputs:
            return
        parts = {"inputs": [_sample(tensor) for tensor in inputs]}
        for index, tensor in enumerate(tensors_in(self._forward.batch)):
            has_one_per_example = tensor.numel() == len(inputs[0])  # not if the script takes its share of the batch
            if has_one_per_example and len(tensor.unique()) >= MIN_DIFFERENT_LABELS:
                parts[f"labels {index}"] = [_sample(tensor)]
        digests = {part: self._add(part, values) for part, values in parts.items()}

        arguments = leaves_of(self._forward.inputs)
        if self._first_steps_left and all(map(_is_readable, arguments)):
            leaves = filter(_is_readable, arguments + leaves_of(self._forward.batch))
            whole = self._add("whole", [_sample(leaf) if isinstance(leaf, torch.Tensor) else leaf for leaf in leaves])
            if whole and digests["inputs"]:  # it goes first, so that no warning precedes the error
                progress.send("batch_digest", digest=f"whole {whole}", is_conclusive=True)
        for digest in filter(None, digests.values()):
            progress.send("batch_digest", digest=digest, is_conclusive=False)

    def _add(self, part: str, values: list[Any]) -> str | None:
        """Adds this step's values of one part of the batch. Returns the digest of its last few steps, if they differ.

        What repeats, such as a mask or positions, is not the data.
        """
        self._history[part].append(_digest(values))
        recent = self._history[part][-STEPS_PER_DIGEST:]
        return _digest(recent) if len(set(recent)) == STEPS_PER_DIGEST else None


def _is_readable(leaf: Any) -> bool:
    """Returns False for an object, such as a graph, whose data a digest would miss."""
    return leaf is None or type(leaf) in (torch.Tensor, bool, int, float, str)


def _sample(tensor: torch.Tensor) -> list[Any]:
    """Returns values from all over a tensor, whose beginning may be padding or a shared prompt."""
    stride = tensor.numel() // VALUES_PER_TENSOR | 1  # an even one may hit the same column of each row
    values: list[Any] = tensor.detach().flatten()[::stride].tolist()
    return values


def _digest(values: list[Any]) -> str:
    return hashlib.blake2b(repr(values).encode(), digest_size=8).hexdigest()

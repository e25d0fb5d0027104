"""Reports digests of a few batches, by which the controller notices replicas that train the same data.

Gradients and losses would not show that: they differ with dropout and with a GPU's order of summation, and a replica
that starts late trains the same batches at other steps. So a digest covers the model's inputs in consecutive steps.
Random augmentation changes those too, so the labels from a DataLoader get a digest of their own.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections import defaultdict
from typing import Any

import torch

from slurm_ft.train.patches import observer
from slurm_ft.train.patches.model_inputs import NextForward, tensors_in
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.rank_info import RankInfo

OBSERVED_STEPS = 8
OBSERVED_RANKS = 2
"""Of each replica. With `seed + replica + rank`, one replica's rank 1 repeats the next one's rank 0."""
STEPS_PER_DIGEST = 4
MIN_DIFFERENT_LABELS = 4
"""Fewer steps or labels could be equal by chance."""
VALUES_PER_TENSOR = 4096


class BatchDigests:
    """Observes the steps after this rank's first commit, and after each commit with more replicas than ever."""

    def __init__(self) -> None:
        self._most_members = 0
        self._steps_left = 0
        self._step = 0
        self._forward = NextForward()
        self._history: defaultdict[str, list[str]] = defaultdict(list)

    def on_commit(self, members: int) -> None:
        """Starts to observe the next steps, if this commit had more members than any before."""
        if members <= self._most_members:
            return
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
        if self._steps_left:
            self._steps_left -= 1
            self._forward.start()
        else:
            self.stop()

    def _report(self) -> None:
        inputs = [tensor for tensor in tensors_in(self._forward.inputs) if tensor.numel() > 1]
        if not inputs:
            return
        self._add("inputs", inputs)
        for index, tensor in enumerate(tensors_in(self._forward.batch)):
            has_one_per_example = tensor.numel() == len(inputs[0])  # not if the script takes its share of the batch
            if has_one_per_example and len(tensor.unique()) >= MIN_DIFFERENT_LABELS:
                self._add(f"labels {index}", [tensor])

    def _add(self, part: str, tensors: list[torch.Tensor]) -> None:
        """Adds this step's value of one part of the batch, and reports the digest of its last few steps."""
        values = [tensor.detach().flatten()[:VALUES_PER_TENSOR].tolist() for tensor in tensors]
        self._history[part].append(_digest(values))
        recent = self._history[part][-STEPS_PER_DIGEST:]
        if len(set(recent)) == STEPS_PER_DIGEST:  # what repeats, such as a mask or positions, is not the data
            progress.send("batch_digest", digest=_digest(recent))


def _digest(values: list[Any]) -> str:
    return hashlib.blake2b(repr(values).encode(), digest_size=8).hexdigest()

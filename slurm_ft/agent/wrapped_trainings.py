"""Notices a training that has died behind a wrapper which exits with code 0, as in `python train.py; echo done`."""

from __future__ import annotations

from collections import defaultdict

from slurm_ft.core.phases import AFTER_TRAINING, TRAIN
from slurm_ft.wire.protocol import Packet


class WrappedTrainings:
    """Follows the packets of one attempt. A process behind a wrapper says when it starts to train and when it succeeds.

    Only a rank's latest training counts, so a wrapper may retry. It may also ignore a failure after the training loop.
    A forked child's success ends only its own training, and its parent's success ends all.
    """

    def __init__(self) -> None:
        self._running: dict[int, set[int]] = defaultdict(set)  # by rank, the `child` of each training
        self._begun: set[int] = set()
        self._after_loop: set[int] = set()

    def observe(self, rank: int, packet: Packet) -> None:
        kind = packet.get("type")
        if kind == "wrapped_training" and packet.get("running"):
            self._begun.add(rank)
            self._running[rank].add(packet.get("child", 0))
            self._after_loop.discard(rank)
        elif kind == "wrapped_training" and packet.get("child"):
            self._running[rank].discard(packet["child"])
        elif kind == "wrapped_training":
            self._running[rank].clear()
        elif kind == "progress" and packet.get("phase") == AFTER_TRAINING:
            self._after_loop.add(rank)
        elif kind == "progress" and packet.get("phase") == TRAIN:
            self._after_loop.discard(rank)

    def has_begun(self, rank: int) -> bool:
        return rank in self._begun

    def has_died(self, rank: int) -> bool:
        """Returns whether the training of a rank was cut short, given that its process has exited."""
        return bool(self._running[rank]) and rank not in self._after_loop


class WrappedPrograms:
    """Follows the Python programs of a wrapper in which nothing has trained yet.

    The training is the last program that imports torch, so that one must succeed, whatever helpers follow it. Without
    such a program, a crash counts only if no program succeeds: nothing tells a helper from the main program.
    """

    def __init__(self) -> None:
        self._awaited: set[int] = set()  # the ranks whose last program with torch has not succeeded
        self._crashed: set[int] = set()
        self._succeeded: set[int] = set()

    def observe(self, rank: int, packet: Packet) -> None:
        if packet.get("type") != "wrapped_program":
            return
        has_succeeded = packet["state"] == "succeeded"
        if has_succeeded:
            self._succeeded.add(rank)
        elif packet["state"] == "crashed":
            self._crashed.add(rank)
        if packet["uses_torch"] and has_succeeded:
            self._awaited.discard(rank)
        elif packet["uses_torch"]:
            self._awaited.add(rank)

    def has_died(self, rank: int) -> bool:
        """Returns whether the program of a rank was cut short, given that its wrapper has exited."""
        return rank in self._awaited or rank in self._crashed - self._succeeded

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
    """Follows the Python programs of a wrapper in which nothing was seen to train.

    The main program is the one that comes nearest to a training, and a wrapper may tolerate the failure of the others.
    Of several that come equally near, one success is enough: nothing tells which of them is only a helper.
    """

    def __init__(self) -> None:
        self._reached: dict[int, int] = {}  # by rank, the highest stage of any program
        self._succeeded: dict[int, int] = {}  # the same for those that have succeeded

    def observe(self, rank: int, packet: Packet) -> None:
        if packet.get("type") == "wrapped_program":
            stages = self._succeeded if packet["succeeded"] else self._reached
            stages[rank] = max(packet["stage"], stages.get(rank, 0))

    def has_died(self, rank: int) -> bool:
        """Returns whether the main program of a rank was cut short, given that its wrapper has exited."""
        return self._reached.get(rank, -1) > self._succeeded.get(rank, -1)

"""Finds the states that storage and the living keepers have, without asking the controller or a rank."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence, Set
from typing import TYPE_CHECKING

from slurm_ft.run_folder import jit_files
from slurm_ft.train.recovery.last_save import last_save

if TYPE_CHECKING:
    from tests.simulations.virtual.keep_loop import KeepLoop


class Copies:
    """It ignores the states after the step `up_to` that are only in memory. One in storage counts as that step."""

    def __init__(self, loop: KeepLoop, up_to: float = math.inf) -> None:
        paths = loop.cluster.paths
        places = list(paths.jit.glob("*/*"))
        manifests = list(jit_files.read_manifests(places).values())
        stored = {piece for each in manifests for piece in jit_files.stored_pieces(places, each)}
        self._held: dict[str, set[str]] = {}  # the pieces of each node
        for keeper in loop.cluster.kernel.living("keeper"):
            if store := loop.hardware.stores.get(keeper.pid):
                inventory = store.inventory()
                manifests += inventory.manifests
                self._held[keeper.host] = set().union(*inventory.pieces.values())
        unstored = [(each.step, set(each.pieces()) - stored) for each in manifests]
        self._in_memory = [(step, pieces) for step, pieces in unstored if pieces and step <= up_to]
        checkpoint = last_save(paths.root)
        own = checkpoint.step if checkpoint else 0
        self.newest_stored = min(up_to, max([own, *(step for step, pieces in unstored if not pieces)]))
        """The step of the newest state in storage, including the script's own checkpoints, or 0."""

    def step_after(self, losses: Sequence[Set[str]], choose: Callable[[list[int]], int]) -> int:
        """Returns the step of a state that is complete after any one of these losses of nodes.

        `choose` takes one of those in memory. Storage counts if it has a newer one.
        """
        remains = [set().union(*(self._held[host] for host in self._held.keys() - lost)) for lost in losses]
        steps = [step for step, pieces in self._in_memory if all(pieces <= each for each in remains)]
        return max(self.newest_stored, choose(steps or [0]))

"""Lets a restarted replica run its first pass at its peers' step, before it has their tensors."""

from __future__ import annotations

from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.state.shards import State


class Preview:
    """A peer's step, data position and small state. They are undone before the quorum, which may heal nothing.

    The step is the last one that the peer has completed, so a loop never ends before it has the weights.
    """

    def __init__(self, state: ReplicatedState, summary: State) -> None:
        self._state = state
        self._summary = summary
        self.step: int = summary["step"]
        self.data: State = summary["data"]
        self.moments = summary["moments"]
        self.shown = False
        self._own: State = {"extra": {}, "groups": []}

    def show(self) -> None:
        """Applies the small state to the entries that the script has added to `extra` so far."""
        self.shown = True
        names = (self._summary["extra"].keys() & self._state.extra.keys()) - self._own["extra"].keys()
        if not names:
            return
        own = self._state.small_state()
        names &= own["extra"].keys()
        self._own["extra"] |= {name: own["extra"][name] for name in names}
        if not self._own["groups"]:  # later, they are the peer's already
            self._own["groups"] = own["groups"]
        extra = {name: self._summary["extra"][name] for name in names}
        self._state.load_partial(self._summary | {"extra": extra})

    def undo(self) -> None:
        """Restores the values that `show` has replaced."""
        self._state.load_partial(self._own)
        self._own = {"extra": {}, "groups": []}

"""Lets a restarted replica run its first pass at its peers' step, before it is healed.

That pass compiles the model while the peers train on. A script may also evaluate or export the model at the top of its
loop, so `optimizer.steps` first fetches a copy of the weights of that step (healing/catch_up/offers.py).

One peer pauses at the end of a step to copy the trained weights to host memory, which delays the recovery by up to a
step.
"""

from __future__ import annotations

import torch

from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup
from slurm_ft.train.state.codec import deserialize, serialize
from slurm_ft.train.state.shards import State
from slurm_ft.train.state.training_state import TrainingState

SUMMARY = "<summary>"
"""The name of the encoded summary among the tensors of a copy."""
Tensors = dict[str, torch.Tensor]


def shown_tensors(state: ReplicatedState) -> Tensors:
    """Returns this rank's shards of the model, and of the modules in `extra`, such as a weight average."""
    [weights] = state.weights()
    tensors = {f"model.{name}": tensor for name, tensor in weights.items()}
    for key, part in state.extra.items():
        if isinstance(part, torch.nn.Module):
            [weights] = TrainingState([part], []).weights()
            tensors |= {f"extra.{key}.{name}": tensor for name, tensor in weights.items()}
    return tensors


def peer_copy(state: ReplicatedState, summary: State) -> Tensors:
    """Returns what a joining peer previews. That peer's script has loaded the frozen weights itself."""
    parameters = state.parameters(state.model)
    frozen = {f"model.{name}" for name, parameter in parameters.items() if not parameter.requires_grad}
    tensors = {name: tensor for name, tensor in shown_tensors(state).items() if name not in frozen}
    return tensors | {SUMMARY: torch.frombuffer(bytearray(serialize(summary).encode()), dtype=torch.uint8)}


class Preview:
    """A peer's step, data position and small state, and maybe its `weights`.

    They are undone before the quorum, which may heal nothing.

    The step is one that the peer has begun, so a loop never ends before the heal.
    """

    def __init__(self, state: ReplicatedState, summary: State, weights: Tensors | None = None) -> None:
        self._state = state
        self._weights = weights or {}  # the peer's, or while those are shown, this rank's own
        self._has_swapped = False
        self._summary = summary
        self.step: int = summary["step"]
        self.data: State = summary["data"]
        self.moments = summary["moments"]
        self.shown = False
        self._own: State = {"extra": {}, "groups": []}

    @staticmethod
    def of_copy(state: ReplicatedState, copy: Tensors, ranks: ReplicaGroup) -> Preview:
        """Returns the preview of a `peer_copy`. All ranks take the summary of the first."""
        encoded = bytes(copy.pop(SUMMARY).tolist()).decode()
        return Preview(state, deserialize(ranks.broadcast(lambda: encoded), "summary"), copy)

    def withhold(self) -> None:
        """Keeps the script from seeing this preview. Its `moments` still prepare the heal."""
        self.step = 0

    def show(self) -> None:
        """Applies the weights, and the small state of the entries that the script has added to `extra` so far."""
        self.shown = True
        if not self._has_swapped:
            self._swap_weights()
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
        if self._has_swapped:
            self._swap_weights()

    @torch.no_grad()  # type: ignore[untyped-decorator]
    def _swap_weights(self) -> None:
        """Exchanges the live tensors with those in host memory, one at a time.

        The next call has the reverse order, so that it also restores a tensor with several names.
        """
        self._has_swapped = not self._has_swapped
        if not self._weights:
            return
        live = shown_tensors(self._state)
        swapped = {}
        while self._weights:
            name, values = self._weights.popitem()
            if name in live and live[name].shape == values.shape:  # the script may add or resize some later
                swapped[name] = live[name].to("cpu", copy=True)
                live[name].copy_(values)
        self._weights = swapped

"""The ranks' small state at the end of a training step, which the record of an ordinary checkpoint holds (disk.py).

With it, that checkpoint resumes as a just-in-time checkpoint does: its tensors come from the framework, and the rest
from here. That is valid only if the weights have not changed between the end of the step and the checkpoint.
"""

from __future__ import annotations

from typing import Any

import torch

from slurm_ft.train.single_replica.jit.store import CommittedState, JitStore
from slurm_ft.train.single_replica.state import rank_state
from slurm_ft.train.state import tensor_bytes
from slurm_ft.train.state.codec import UnsupportedValue
from slurm_ft.train.state.tensor_layout import digest
from slurm_ft.train.state.training_state import RNG, TrainingState

Packed = dict[str, Any]


class StepState:
    """Follows the training steps in one rank. It uses what `jit` captures anyway, if there is one."""

    def __init__(self, sources: TrainingState, jit: JitStore | None) -> None:
        self._sources = sources
        self._jit = jit
        self._state = rank_state.RankState(sources)
        self._digest = digest(sources.signatures())
        self._parameters = [[*sources.parameters(module).values()] for module in sources.modules]
        self._samples_all = False
        self._marked: CommittedState | None = None

    @property
    def _sampled(self) -> list[torch.Tensor]:
        return [each for own in self._parameters for each in (own if self._samples_all else tensor_bytes.spread(own))]

    def choose_sample(self, of_all: bool) -> None:
        """Comes between an update and its commit. Sampling all parameters is too costly for each step."""
        self._samples_all = of_all
        if self._jit is not None:
            self._jit.samples_all = of_all

    def mark(self, step: int, stage: int) -> None:
        """Follows each commit of the state."""
        self._marked = None
        if self._jit is None or self._jit.last_commit() is None:
            self._marked = CommittedState(step, stage, self._state.start_capture(self._sampled), 0, {})

    def sample(self) -> bytes:
        """Returns a few bytes of the parameters as they are now."""
        return tensor_bytes.sample(self._sampled)

    def has_weights_changed(self) -> bool | None:
        """Returns whether they have since the last `mark`, or None if it has captured nothing or ended an epoch."""
        return None if self._marked is None or self._samples_all else self._marked.sample != self.sample()

    def pack(self, step: int) -> Packed | None:
        """Returns this rank's state at `step`, or None if the training has moved on from there."""
        commit = self._marked
        if commit is None:
            commit = self._jit.last_commit(check_weights=True) if self._jit else None
        elif commit.sample != self.sample():
            return None
        if commit is None or commit.step != step or rank_state.ERROR in commit.own:
            return None
        orders = self._jit.gradient_orders if self._jit else []
        return {"digest": self._digest, "stage": commit.stage, "items": commit.own, "orders": orders}

    def record(self, step: int) -> dict[str, Any] | None:
        """Returns the fields of a snapshot's record for the end of `step`, which has passed. See `pack`."""
        packed = self.pack(step)
        return None if packed is None else self._record(packed["items"])

    def capture_record(self) -> dict[str, Any]:
        """Returns those fields for the state as it is now. Raises UnsupportedValue."""
        items = self._state.start_capture().result().items
        if rank_state.ERROR in items:
            raise UnsupportedValue(items[rank_state.ERROR].decode())
        return self._record(items)

    def _record(self, items: rank_state.Items) -> dict[str, Any]:
        try:
            deferred = self._sources.deferred_state()
            is_packed = isinstance(deferred.get("framework"), tuple)
            packed = {"framework": deferred.pop("framework")} if is_packed else {}
            rest = deferred, self._state.large(items)
            return {"step_end": items, "rest": tensor_bytes.pack(*tensor_bytes.split(rest)), **packed}
        except Exception as error:  # raised by the script's own hooks, for example
            raise UnsupportedValue(f"the training state cannot be serialized ({error!r})") from error

    def fits(self, packed: Packed) -> bool:
        """Returns False if the user has changed the model or the callbacks since."""
        own = self._state.start_capture().result().items
        # The checkpoint itself has the modules' state, if the record does not.
        needed = {name for name in own if not rank_state.is_of_module(name)}
        return bool(packed["digest"] == self._digest) and needed <= {RNG, *packed["items"], *packed.get("omitted", ())}

    def restore(self, packed: Packed) -> None:
        """A collective."""
        if self._jit is not None:
            self._jit.replay_gradient_orders(packed["orders"])
        self._state.restore(packed["items"])


def load_record(sources: TrainingState, record: dict[str, Any]) -> None:
    """Loads what a snapshot or a live state has besides its tensors."""
    if "sources" in record:  # live state, or a snapshot that an earlier release has stored
        sources.load_record(record["sources"])
        return
    if names := rank_state.extra_names(record["step_end"]) ^ sources.extra.keys():
        raise ValueError(f"the kept state and `extra` differ in these names: {', '.join(sorted(names))}")
    deferred, large = tensor_bytes.unpack(record["rest"])
    if "framework" in record:
        deferred["framework"] = record["framework"]
    sources.load_deferred_state(deferred)
    state = rank_state.RankState(sources)
    state.load_large(large)
    state.restore(record["step_end"])

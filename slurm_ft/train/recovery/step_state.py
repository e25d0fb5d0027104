"""The ranks' small state at the end of a training step, which the record of an ordinary checkpoint holds (disk.py).

With it, that checkpoint resumes as a just-in-time checkpoint does: its tensors come from the framework, and the rest
from here. That is valid only if the weights have not changed between the end of the step and the checkpoint.
"""

from __future__ import annotations

from typing import Any

from slurm_ft.train.recovery.jit.store import Commit, JitStore
from slurm_ft.train.state import rank_state, tensor_bytes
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
        self._sampled = [
            p for module in sources.modules for p in tensor_bytes.spread([*sources.parameters(module).values()])
        ]
        self._marked: Commit | None = None

    def mark(self, step: int, stage: int) -> None:
        """Follows each commit of the state."""
        self._marked = None
        if self._jit is None or self._jit.last_commit() is None:
            self._marked = Commit(step, stage, self._state.start_capture(self._sampled), 0, {})

    def pack(self, step: int) -> Packed | None:
        """Returns this rank's state at `step`, or None if the training has moved on from there."""
        commit = self._marked
        if commit is None:
            commit = self._jit.last_commit(check_weights=True) if self._jit else None
        elif commit.sample != tensor_bytes.sample(self._sampled):
            return None
        if commit is None or commit.step != step or rank_state.ERROR in commit.own:
            return None
        orders = self._jit.gradient_orders if self._jit else []
        return {"digest": self._digest, "stage": commit.stage, "items": commit.own, "orders": orders}

    def record(self, step: int) -> dict[str, Any] | None:
        """Returns the fields of a snapshot's record for the end of `step`, which has passed. See `pack`."""
        packed = self.pack(step)
        if packed is None:
            return None
        rest = self._sources.deferred_state(), self._state.large(packed["items"])
        return {"step_end": packed["items"], "rest": tensor_bytes.pack(*tensor_bytes.split(rest))}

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
    if "sources" in record:
        sources.load_record(record["sources"])
        return
    deferred, large = tensor_bytes.unpack(record["rest"])
    sources.load_deferred_state(deferred)
    state = rank_state.RankState(sources)
    state.load_large(large)
    state.restore(record["step_end"])

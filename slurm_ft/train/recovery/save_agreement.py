"""Makes the ranks of a replica answer a checkpoint request in the same training step, or all refuse it.

A request reaches the ranks at different times. So only rank 0 acts on it, and proposes a step to the others through
the replica's store (runtime/communication/step_agreement.py). A rank without such a store decides alone.

They refuse if a rank's state has NaN or infinity. That check uses torch only if the program has imported it.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable
from typing import Any

from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD, AgreedStep, agree_on_step, has_key


class SaveAgreement:
    """One rank's side of the agreement. `connect_store` returns the replica's store, or None if there is none yet.

    Attributes:
        polls: How often the rank has checked for a request. The caller increments it once per training step. The
            ranks agree on this count, because only rank 0 may know the training step.
    """

    def __init__(self, rank: int, ranks: int, connect_store: Callable[[], Any]) -> None:
        self._rank = rank
        self._ranks = ranks
        self._connect_store = connect_store
        self._store: Any = None
        self.polls = 0
        self._completed = 0  # the number of earlier agreements
        self._target: AgreedStep | None = None  # until its step is reached

    def connect(self) -> bool:
        """Connects to the store if that is still needed. Returns whether this rank agrees with others."""
        if self._ranks > 1 and self._store is None:
            self._store = self._connect_store()
        return self._store is not None

    @property
    def is_deciding(self) -> bool:
        """Whether it is up to this rank to accept the next request."""
        return self._rank == 0 and self._target is None

    def agreed_request(self, own_request: str | None) -> str | None:
        """Returns the ID of the request that all ranks answer in this training step, if any."""
        if self._store is None:
            return own_request
        if self._target is None:
            self._target = self._agree(own_request)
        if self._target is None or self.polls < self._target.step:
            return None
        request = self._target.request
        self._target = None
        self._completed += 1
        return request

    def _agree(self, own_request: str | None) -> AgreedStep | None:
        """Proposes `own_request` in rank 0, and looks for that proposal in the other ranks."""
        key = f"slurm_ft/save/{self._completed}"
        try:
            if self._rank > 0:
                return agree_on_step(self._store, key, self.polls)
            if own_request:
                return agree_on_step(self._store, key, self.polls, proposal=own_request)
        except RuntimeError:  # rank 0 has finished and closed the store
            pass
        return None

    def share_nonfinite(self) -> None:
        """Tells the other ranks, STEPS_AHEAD steps in advance, if this rank's loss and state are not finite."""
        if self._store is None or loss_is_finite():
            return
        if state_is_nonfinite():
            with contextlib.suppress(RuntimeError):
                self._store.set(f"slurm_ft/nonfinite/{self.polls + STEPS_AHEAD}", "1")

    def replica_is_nonfinite(self) -> bool:
        """Returns whether the state of any rank has NaN or infinity.

        All ranks get the same result, because one that skipped a collective save would block the others.
        """
        if self._store is None:
            return state_is_nonfinite()
        try:
            return has_key(self._store, f"slurm_ft/nonfinite/{self.polls}")
        except RuntimeError:
            return False


def loss_is_finite() -> bool:
    """Returns whether the last reported loss is finite. That is also the case if there is none."""
    loss = progress.latest.get("loss")
    return not isinstance(loss, float) or math.isfinite(loss)


def state_is_nonfinite() -> bool:
    """Returns whether the optimizers' parameters contain NaN or infinity. Without an optimizer, checks the loss."""
    optimizers = list(observer.counter.optimizers.values())
    if optimizers:
        from slurm_ft.train.state.finite import all_finite

        with contextlib.suppress(RuntimeError, TypeError):  # tensor subclasses may lack the operators
            groups = [group for optimizer in optimizers for group in optimizer.param_groups]
            trained = [parameter for group in groups for parameter in group["params"] if parameter.requires_grad]
            return not all_finite(trained)
    return not loss_is_finite()

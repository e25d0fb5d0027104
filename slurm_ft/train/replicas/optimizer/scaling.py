"""Makes the script's GradScaler part of the replicated state, without the script registering it."""

from __future__ import annotations

from typing import Any

from slurm_ft.train.state.shards import State


class LossScale:
    """The state of the script's GradScaler.

    The GradScaler is known only once it scales a loss, so a loaded state is pending until then.
    """

    def __init__(self) -> None:
        self.scaler: Any = None
        self._pending: State = {}

    def before_scale(self, scaler: Any) -> None:
        """Records the GradScaler that is about to scale a loss, and gives it the pending state."""
        self.scaler = scaler
        if self._pending:
            self.load_state_dict(self._pending)

    def ignore_next_update(self) -> None:
        """Makes the next loss use the current scale again, even if the script updates the GradScaler before."""
        self._pending = self.state_dict()

    def state_dict(self) -> State:
        if self._pending:
            return self._pending
        return self.scaler.state_dict() if self.scaler else {}

    def load_state_dict(self, state: State) -> None:
        self._pending = state
        if self.scaler and state:
            self.scaler.load_state_dict(state)
            self._pending = {}

    def explains_overflow(self, everywhere: bool) -> bool:
        """Returns whether the loss scale caused an overflow, which occurred `everywhere` or only in some replicas.

        A faulty node drives the scale down to 1, and still overflows when its peers do not.
        """
        if self.scaler is None:
            return False
        return bool(everywhere or self.scaler.get_scale() > 1)

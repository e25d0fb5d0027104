"""Makes the script's GradScaler part of the replicated state, without the script registering it."""

from __future__ import annotations

from typing import Any

from slurm_ft.train.state.shards import State


class LossScale:
    """The GradScaler is known only once it scales a loss, so a loaded state waits for that."""

    def __init__(self) -> None:
        self.scaler: Any = None
        self._pending: State = {}

    def before_scale(self, scaler: Any) -> None:
        self.scaler = scaler
        if self._pending:
            self.load_state_dict(self._pending)

    def ignore_next_update(self) -> None:
        self._pending = self.state_dict()

    def state_dict(self) -> State:
        return self._pending or (self.scaler.state_dict() if self.scaler else {})

    def load_state_dict(self, state: State) -> None:
        self._pending = state
        if self.scaler and state:
            self.scaler.load_state_dict(state)
            self._pending = {}

    def explains_overflow(self, everywhere: bool) -> bool:
        """Returns whether the loss scale caused the overflow. A faulty node drives the scale down to 1, and
        still overflows when its peers do not."""
        return self.scaler is not None and (everywhere or self.scaler.get_scale() > 1)

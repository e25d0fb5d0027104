"""Notices a loss that rises far above its recent level, and stays there.

The *level* is the median of the last WINDOW reported losses, and their *spread* is the distance from their 10th to
their 90th percentile. A loss is *high* if it exceeds the level by SPREADS spreads and by SHARE of the level's
magnitude, or is NaN. STAY high losses in a row are a rise, and as many others in a row end it. The level stands still
meanwhile.

A loss of exactly 0 is ignored, because programs report that while they have none. A slow drift moves the level along,
and is no rise.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Mapping
from typing import Any

from slurm_ft.core.rollback_state import LossRise

WINDOW = 100
STAY = 20
"""Also the fewest losses that have a level."""
SPREADS = 3.0
SHARE = 0.25


class LossWatch:
    """Follows the losses of one replica. With DiLoCo, a bad batch reaches its peers only at the next sync step.

    Attributes:
        safe_step: No rise that has yet to be found can concern a checkpoint up to this step. None without a level.
    """

    def __init__(self) -> None:
        self._window: deque[tuple[int, float]] = deque(maxlen=WINDOW)
        self._high: list[tuple[int, float]] = []
        self._normal_in_a_row = 0  # during a rise
        self._last_step = -1
        self.safe_step: int | None = None

    @property
    def last_normal_step(self) -> int:
        return self._window[-1][0] if self._window else -1

    @property
    def is_rising(self) -> bool:
        return bool(self._high)

    def add(self, step: int, loss: float, rise: LossRise | None) -> LossRise | None:
        """Takes the loss of a step. `rise` is the one that was open before it. Returns the one that is open now."""
        if step <= self._last_step or loss == 0:
            return rise
        self._last_step = step
        if rise is None:
            return self._judge(step, loss)
        self._high = [] if loss <= rise.limit else [(step, loss)]
        self._normal_in_a_row = 0 if self._high else self._normal_in_a_row + 1
        if self._normal_in_a_row < STAY:
            return rise
        self._normal_in_a_row = 0
        self.safe_step = step - 1
        return None

    def _judge(self, step: int, loss: float) -> LossRise | None:
        if len(self._window) < STAY:
            self._accept(step, loss)
            return None
        level, limit = self._level_and_limit()
        if loss <= limit:
            self._accept(step, loss)
            return None
        self._high.append((step, loss))
        if len(self._high) < STAY:
            return None
        self._high = self._high[-1:]
        assert self.safe_step is not None
        return LossRise(self.safe_step + 1, step, level, limit, loss)

    def rise_to_nan(self, first: int, last: int) -> LossRise:
        """Returns the rise for a model that has had no finite gradient from step `first` to step `last`."""
        last_update = max(first - 1, 1)
        if self.safe_step is None:
            return LossRise(last_update, last, math.nan, math.inf, math.nan)
        level, limit = self._level_and_limit()
        return LossRise(min(self.safe_step + 1, last_update), last, level, limit, math.nan)

    def _level_and_limit(self) -> tuple[float, float]:
        ordered = sorted(loss for _, loss in self._window)
        low, level, high = (ordered[len(ordered) * tenths // 10] for tenths in (1, 5, 9))
        return level, level + max(SPREADS * (high - low), SHARE * abs(level))

    def _accept(self, step: int, loss: float) -> None:
        """High losses that have not lasted belong to the noise."""
        self._window.extend(each for each in (*self._high, (step, loss)) if math.isfinite(each[1]))
        self._high = []
        if len(self._window) >= STAY:
            self.safe_step = step - 1

    def restart_at(self, step: int) -> None:
        """Takes the first step after a restart, or of another training. Steps that have a loss are not judged again."""
        if self._window and step <= self._window[0][0]:
            self.forget()

    def go_back(self, step: int) -> None:
        """Continues after the checkpoint of `step`, with the level that the loss had there."""
        earlier = [each for each in self._window if each[0] <= step]
        self.forget()
        self._window.extend(earlier)
        self._last_step = step
        if len(earlier) >= STAY:
            self.safe_step = step

    def forget(self) -> None:
        """Learns the level anew."""
        self._window.clear()
        self._high = []
        self._normal_in_a_row = 0
        self._last_step = -1
        self.safe_step = None

    def to_json(self) -> dict[str, Any]:
        """Returns what the next controller needs. It judges the high losses anew."""
        return {"window": [(step, float(f"{loss:.6g}")) for step, loss in self._window], "safe_step": self.safe_step}

    def load(self, data: Mapping[str, Any]) -> None:
        self._window.extend((step, loss) for step, loss in data["window"])
        self._last_step = self.last_normal_step
        self.safe_step = data["safe_step"]

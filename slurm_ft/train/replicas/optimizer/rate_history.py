"""Notices a learning rate schedule that starts over after a resume.

That happens if the script counts its steps in a variable of its own, or has a scheduler that is neither from torch nor
in `extra`. All replicas are then equally wrong, so no comparison between them shows it. But the resumed steps repeat
the rates with which the training began.
"""

from __future__ import annotations

from slurm_ft.train.state.shards import State

OPENING_STEPS = 3
"""They follow step 0. A script that sets the rate after each update begins a resume with the checkpoint's rate."""
CAUSE = "the learning rate schedule has started over after the resume at step {}"
HINT = (
    "compute it from the step that optimizer.steps() yields, and not from a counter of your own, or put the scheduler "
    "into optimizer.extra. The checkpoint is unchanged. If a new cycle of the schedule begins there, add "
    "--force-resume"
)


class RateHistory:
    """The learning rates of a training's first steps, and of its latest. Checkpoints of earlier releases have none."""

    def __init__(self) -> None:
        self._opening: list[float] = []
        self._latest: list[float] = []
        self._is_cyclic = False  # the opening has come again without a resume
        self._resumed_at: int | None = None

    def state_dict(self) -> State:
        return {"opening": self._opening, "latest": self._latest, "is_cyclic": self._is_cyclic}

    def load_state_dict(self, state: State) -> None:
        self._opening = state.get("opening", [])
        self._latest = state.get("latest", [])
        self._is_cyclic = state.get("is_cyclic", False)
        self._resumed_at = None

    def watch_resume(self, step: int) -> None:
        if step > OPENING_STEPS:  # or the opening itself would pass for its repetition
            self._resumed_at = step

    def add(self, step: int, rate: float) -> int | None:
        """Records the rate of an update. Returns the step of the resume if the schedule has started over there."""
        self._latest = [*self._latest[-OPENING_STEPS - 1 :], rate]
        if step == len(self._opening) + 1 <= OPENING_STEPS:
            self._opening = [*self._opening, rate]
            return None
        repeats_opening = len(self._opening) == OPENING_STEPS and self._latest[-OPENING_STEPS:] == self._opening
        is_constant = len(set(self._latest)) == 1
        if not repeats_opening or is_constant or self._is_cyclic:
            return None
        self._is_cyclic = True
        first_step = step + 1 - OPENING_STEPS
        return self._resumed_at if self._resumed_at in (first_step - 1, first_step) else None

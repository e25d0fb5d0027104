"""Adopts torch's schedulers that are built on the wrapped optimizers, so that the script need not put them in `extra`.

A scheduler is known by its class and its order of creation. A script may create it after it has loaded a checkpoint,
or bring it to the checkpoint's step by itself. So a loaded state waits until the training begins, and then goes only
to a scheduler that is behind.
"""

from __future__ import annotations

import copy
import weakref
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.schedulers import nested_schedulers, observe_schedulers
from slurm_ft.train.replicas.optimizer import json_values
from slurm_ft.train.state.shards import State, Stateful

SCHEDULED_OPTIONS = ("lr", "momentum", "betas")
"""The options of a group that torch's schedulers overwrite when they are created."""

_created: list[weakref.ref[LRScheduler]] = []
"""This process's schedulers, oldest first."""

OPENING_STEPS = 3
"""They follow step 0. A script that sets the rate after each update begins a resume with the checkpoint's rate."""
STARTED_OVER = "the learning rate schedule has started over after the resume at step {}"
STARTED_OVER_HINT = (
    "compute it from the step that optimizer.steps() yields, and not from a counter of your own, or put the scheduler "
    "into optimizer.extra. The checkpoint is unchanged. If a new cycle of the schedule begins there, add "
    "--force-resume"
)


def _on_creation(scheduler: LRScheduler) -> None:
    living = [reference for reference in _created if reference() is not None]
    _created[:] = [*living, weakref.ref(scheduler)]


# On import, because a script may create its schedulers before the ReplicatedOptimizer, and their order names them.
observe_schedulers(_on_creation)


class AdoptedScheduler:
    """A scheduler whose state is a JSON value. Its functions and other objects stay as the script has made them."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._scheduler = scheduler
        self._uses_attributes = False  # because its own `state_dict` fails
        self.optimizer = scheduler.optimizer

    def state_dict(self) -> Any:
        return json_values.encode(self._own_state())

    def load_state_dict(self, state: Any) -> None:
        own = self._own_state()
        if state == json_values.encode(own):
            return
        load = vars(self._scheduler).update if self._uses_attributes else self._scheduler.load_state_dict
        load(json_values.decode(state, own))

    def is_up_to(self, state: Any) -> bool:
        """Returns whether the script has advanced the scheduler at least as far as `state`."""
        own = self._own_state()
        position = _position(own)
        return position > 0 and position >= _position(json_values.decode(state, own))

    def has_advanced(self) -> bool:
        schedulers = [self._scheduler, *nested_schedulers(self._scheduler)]
        return any(_position(vars(scheduler)) > 0 for scheduler in schedulers)

    def _own_state(self) -> State:
        try:
            return dict(self._scheduler.state_dict())
        except Exception:  # as with a built-in function in LambdaLR, which is no reason to fail a healthy training
            self._uses_attributes = True
            return dict(vars(self._scheduler))


class Schedulers:
    """The adopted schedulers of one ReplicatedOptimizer.

    `groups` returns the parameter groups of its optimizers, and `declared` the objects in its `extra`.
    """

    def __init__(self, groups: Callable[[], list[State]], declared: Callable[[], Collection[Stateful]]) -> None:
        self._groups = groups
        self._declared = declared
        self._is_training = False
        self._waiting: State = {}  # the loaded states that no scheduler has got yet, by name
        self._states_at_load: State = {}  # of the schedulers that existed then
        self._options_at_load: list[State] = []
        self._lacks_states = False  # the checkpoint is from a release that did not store them

    def adopted(self) -> dict[str, AdoptedScheduler]:
        """Returns the schedulers that are neither in `extra` nor part of another scheduler, by name."""
        living = [scheduler for reference in _created[:] if (scheduler := reference()) is not None]
        excluded = {id(inner) for scheduler in living for inner in nested_schedulers(scheduler)}
        excluded |= {id(part) for part in self._declared()}
        groups = self._groups()
        counts = Counter[str]()
        adopted = {}
        for scheduler in living:
            first_group = _first_group(scheduler, groups)
            if first_group is None or id(scheduler) in excluded:
                continue
            kind = f"{type(scheduler).__name__}.{first_group}"
            adopted[f"<scheduler>.{kind}.{counts[kind]}"] = AdoptedScheduler(scheduler)
            counts[kind] += 1
        return adopted

    def state_dict(self) -> State:
        return self._live_states() | self._waiting

    def _live_states(self) -> State:
        return {name: scheduler.state_dict() for name, scheduler in self.adopted().items()}

    def load_state_dict(self, states: State | None) -> None:
        """Loads the states, or keeps them for `restore` if the training has not begun. Load the optimizers first."""
        if self._is_training:
            for name, scheduler in self.adopted().items():
                if states and name in states:
                    scheduler.load_state_dict(states[name])
            return
        self._lacks_states = states is None
        self._states_at_load = self._live_states()
        self._waiting = {name: new for name, new in (states or {}).items() if new != self._states_at_load.get(name)}
        scheduled = [{key: group[key] for key in SCHEDULED_OPTIONS if key in group} for group in self._groups()]
        self._options_at_load = copy.deepcopy(scheduled)

    def restore(self) -> list[State]:
        """Gives the waiting states to the schedulers that exist by now.

        Returns the options that the groups must get back, because a scheduler has overwritten the loaded ones.
        """
        if not self._waiting:
            return []
        has_overwritten = False
        for name, scheduler in self.adopted().items():
            state = self._waiting.pop(name, None)
            if state is None or scheduler.is_up_to(state):
                continue
            has_overwritten |= scheduler.state_dict() != self._states_at_load.get(name)
            scheduler.load_state_dict(state)
        return self._options_at_load if has_overwritten else []

    def begin_training(self) -> None:
        """Drops the states that still wait: a scheduler that is created from now on begins a new stage."""
        if self._lacks_states and not all(scheduler.has_advanced() for scheduler in self.adopted().values()):
            warn("scheduler", "the checkpoint has no state of the script's scheduler, so its schedule starts over")
        self._lacks_states = False
        self._waiting = {}
        self._is_training = True


def _position(state: State) -> float:
    return float(state.get("last_epoch") or 0)


def _first_group(scheduler: LRScheduler, groups: list[State]) -> int | None:
    """Returns the index of the first of `groups` that a scheduler controls, through whichever wrapper."""
    optimizer = getattr(scheduler, "optimizer", None)
    controlled = {id(group) for group in getattr(optimizer, "param_groups", ())}
    return next((index for index, group in enumerate(groups) if id(group) in controlled), None)


class RateHistory:
    """The learning rates of a training's first steps, and of its latest. Checkpoints of earlier releases have none.

    They show a schedule that starts over after a resume. That happens if the script counts its steps in a variable of
    its own, or has a scheduler that is neither from torch nor in `extra`. All replicas are then equally wrong, so no
    comparison between them shows it. But the resumed steps repeat the rates with which the training began.
    """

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

"""Lets a plain dict be an entry of `extra`."""

from __future__ import annotations

from typing import TypeGuard

from slurm_ft.train.state.shards import State


def is_plain_dict(part: object) -> TypeGuard[State]:
    return isinstance(part, dict) and not hasattr(part, "state_dict")


class Values:
    """Gives a dict the methods that `extra` needs. A restore changes it in place, because the script refers to it."""

    def __init__(self, values: State) -> None:
        self._values = values

    def has_counter(self) -> bool:
        return any(type(value) is int for value in self._values.values())

    def state_dict(self) -> State:
        return dict(self._values)

    def load_state_dict(self, state_dict: State) -> None:
        self._values.update(state_dict)

"""Planners for torch.distributed.checkpoint that keep each rank's own values.

torch takes everything but DTensors for replicated, and stores the copy of any one rank. That loses the state of an
optimizer that shards it by hand, for example. Here the first rank that has a key stores its value under that key. Any
other rank whose value differs stores it under `rank_<r>_of_<n>.<key>`.
"""

from __future__ import annotations

import hashlib
import pickle
import re
from collections.abc import Collection, Mapping
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.default_planner import create_default_local_load_plan

from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.codec import SCALARS
from slurm_ft.train.state.shards import State
from slurm_ft.train.state.tensor_bytes import is_plain

_OWN_KEY = re.compile(r"rank_\d+_of_(?P<ranks>\d+)\.(?P<key>.*)", re.DOTALL)


class SavePlanner(dcp.DefaultSavePlanner):  # type: ignore[misc]
    """Saves the values that differ between ranks under a key of each rank's own."""

    def set_up_planner(self, state_dict: State, storage_meta: Any = None, is_coordinator: bool = False) -> None:
        super().set_up_planner(state_dict, storage_meta, is_coordinator)
        for key in _differing_keys(self.state_dict):
            own = _own_key(key)
            self.state_dict[own] = self.state_dict.pop(key)
            # The path from which torch's converters rebuild the nested dictionary.
            self.mappings[own] = (own.partition(".")[0], *self.mappings.pop(key))


class LoadPlanner(dcp.DefaultLoadPlanner):  # type: ignore[misc]
    """Loads this rank's own values. With another number of ranks, each gets the first rank's values.

    Attributes:
        requested: The keys that the caller has asked for.
    """

    requested: frozenset[str] = frozenset()

    def set_up_planner(self, state_dict: State, metadata: Any = None, is_coordinator: bool = False) -> None:
        super().set_up_planner(state_dict, metadata, is_coordinator)
        self.requested = frozenset(self.state_dict)
        for key in self.requested:
            own = _own_key(key)
            if own in self.metadata.state_dict_metadata:
                self.state_dict[own] = self.state_dict.pop(key)
                self.mappings[own] = self.mappings.pop(key)

    def create_local_plan(self) -> dcp.LoadPlan:
        """Plans the reads under the renamed keys.

        The base class would take the unread keys for the format of torch 2.3, and go back to the original ones.
        """
        return create_default_local_load_plan(self.state_dict, self.metadata, strict=not self.allow_partial_load)


def for_other_ranks(stored: Collection[str]) -> tuple[int, list[str]]:
    """Returns how many ranks have written a checkpoint, and the keys that differ among them.

    Returns no keys if this replica has as many ranks, so that each finds its own values.
    """
    size = collectives.replica().size
    matches = []
    for key in stored:
        match = _OWN_KEY.fullmatch(key)
        if match and int(match["ranks"]) != size:
            matches.append(match)
    if not matches:
        return size, []
    return int(matches[0]["ranks"]), sorted({match["key"] for match in matches})


def own_metadata(stored: Mapping[str, Any], key: str) -> Any:
    """Returns the metadata of the value that this rank loads for `key`, or None if the checkpoint lacks it."""
    return stored.get(_own_key(key), stored.get(key))


def _own_key(key: str) -> str:
    ranks = collectives.replica()
    return f"rank_{ranks.rank}_of_{ranks.size}.{key}"


def _differing_keys(values: State) -> list[str]:
    """Returns the keys whose value here differs from that of the first rank that has them. This is a collective."""
    ranks = collectives.replica()
    if ranks.size == 1:
        return []
    digests = {key: _digest(value) for key, value in values.items() if not _is_left_to_torch(value)}
    return ranks.reduce(digests, _compare)[ranks.rank]


def _compare(digests_by_rank: list[dict[str, bytes]]) -> list[list[str]]:
    """Returns for each rank the keys whose digest differs from that of the first rank that has the key."""
    first: dict[str, bytes] = {}
    differing_by_rank = []
    for digests in digests_by_rank:
        first = digests | first
        differing_by_rank.append([key for key, digest in digests.items() if digest != first[key]])
    return differing_by_rank


def _is_left_to_torch(value: Any) -> bool:
    """Returns whether this is a tensor subclass such as DTensor, which says itself which part of it a rank holds."""
    return isinstance(value, torch.Tensor) and not _is_readable(value)


def _is_readable(tensor: torch.Tensor) -> bool:
    return type(tensor) in (torch.Tensor, torch.nn.Parameter) and is_plain(tensor) and not tensor.is_meta


def _digest(value: Any) -> bytes:
    return hashlib.blake2b(repr(_comparable(value)).encode(), digest_size=8).digest()


def _comparable(value: Any) -> Any:
    """Returns plain data. A pickle of the whole value would also depend on addresses, and on shared objects."""
    if isinstance(value, SCALARS):
        return value
    if isinstance(value, torch.Tensor) and _is_readable(value):
        return str(value.dtype), tuple(value.shape), fingerprint.checksum(value)
    if isinstance(value, Mapping):
        return [(_comparable(key), _comparable(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return [_comparable(item) for item in value]
    if isinstance(value, set | frozenset):
        return sorted(repr(_comparable(item)) for item in value)
    return hashlib.blake2b(pickle.dumps(value)).digest()

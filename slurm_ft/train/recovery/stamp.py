"""What a checkpoint of `titan` or ReplicatedOptimizer says about itself, so that its resume can be verified.

Both write a `Stamp` into the checkpoint, and compare it with the live tensors after loading, before the first update.
Tensors are named after their parameter, so the comparison holds across wrappers and sharding. Only names that both
sides have are compared: a user may load a checkpoint into another model or optimizer on purpose.

The fingerprint covers all parameters, frozen or not, and the optimizer's state, but not buffers or `extra`.
The stamp also describes the data and the settings:

- For `titan`: the dataset's name, the built-in loader's text and seed, the steps, the batch shape, and the optimizer's
  rate, betas, epsilon and weight decay.
- For `optimizer.save`: the length, seed and order of a GlobalBatchLoader or StepSampler, and a sample of the loader's
  rows, unless the script has several. It also covers weights that the model's `state_dict` omits.

If a tensor differs, `titan` tries the next older checkpoint, except with `load_step` or `exclude_from_loading`.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Iterable, Mapping

import torch

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import conditions
from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.runtime.communication.collectives import ReplicaGroup
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.state import fingerprint
from slurm_ft.train.state.dtensor import DTensor
from slurm_ft.train.state.fingerprint import Fingerprint
from slurm_ft.train.world import identity

KEY = "slurm_ft_stamp"
"""The key of the stamp's JSON text in a checkpoint."""
Tensors = Mapping[str, torch.Tensor]
RankPart = tuple[Fingerprint, dict[str, tuple[int, ...]]]
"""A rank's fingerprint, and the `_shard_index` of each of its tensors."""


def named_tensors(
    names: Mapping[torch.Tensor, str], optimizers: Mapping[str, Iterable[torch.optim.Optimizer]]
) -> dict[str, torch.Tensor]:
    """Returns the parameters in `names`, frozen or not, and their state in each kind of optimizer."""
    tensors = {f"model.0.{name}": parameter for parameter, name in names.items()}
    for kind, of_kind in optimizers.items():
        for optimizer in of_kind:
            for parameter, name in names.items():
                state = optimizer.state.get(parameter, {})
                tensors |= {f"optimizer.{kind}.state.{name}.{key}": v for key, v in state.items() if torch.is_tensor(v)}
    return tensors


@dataclasses.dataclass(frozen=True)
class Stamp:
    """The fingerprint of a replica's tensors, the conditions of its training, and the submission that wrote them."""

    tensors: Fingerprint
    conditions: dict[str, str]
    origin: str

    @staticmethod
    def take(tensors: Tensors, current: Conditions, ranks: ReplicaGroup, keeps_one_copy: bool) -> Stamp:
        """Returns the same stamp in all ranks, with the conditions of rank 0. This is a collective.

        With `keeps_one_copy`, the format stores a replicated tensor only once. If its copies have drifted apart, as
        through `max_norm` of an embedding, it is unknown which one that is, and the tensor is left out.
        """
        shards = {name: _shard_index(tensor) for name, tensor in tensors.items()}

        def combine(gathered: list[RankPart]) -> Stamp:
            total = fingerprint.combine(values for values, _ in gathered)
            if keeps_one_copy:
                for name in _drifted_copies(gathered):
                    total.pop(name, None)
            return Stamp(total, conditions=dict(current), origin=_origin() or "")

        return ranks.reduce((fingerprint.of_rank(tensors), shards), combine)

    def to_json(self) -> str:
        return json.dumps(vars(self))

    @staticmethod
    def from_json(text: str, path: str) -> Stamp | None:
        """Returns None, with a warning, for the empty text of a checkpoint that has no stamp."""
        if not text:
            warn("unverified", f"the checkpoint {path} has no fingerprint, so the resumed state is unverified")
            return None
        fields = json.loads(text)
        return Stamp(fields["tensors"], fields["conditions"], fields["origin"])

    def differences(self, tensors: Tensors, ranks: ReplicaGroup) -> list[str]:
        """Returns the names of the tensors that differ from the saved ones. A collective."""
        loaded = ranks.reduce(fingerprint.of_rank(tensors), fingerprint.combine)
        common = [name for name in self.tensors if name in loaded]
        return fingerprint.differences({n: self.tensors[n] for n in common}, {n: loaded[n] for n in common})

    def changes(self, now: Conditions) -> list[str]:
        return identity.changes(self.conditions, now)

    def require_no(self, changes: list[str], path: str) -> None:
        """Stops an automatic restart of the submission that wrote this stamp if there are `changes`."""
        is_automatic = self.origin == _origin() and RankInfo.from_environ().is_restart
        conditions.require_no(changes, path, is_automatic)


def describe_mismatch(names: list[str], path: str) -> str:
    return f"after loading {path}, {fingerprint.describe(names)} did not match the checkpoint's fingerprint"


def _drifted_copies(ranks: Iterable[RankPart]) -> set[str]:
    """Returns the names of the tensors of which two ranks hold the same part, but with different values."""
    first_copies: dict[tuple[str, tuple[int, ...]], list[int]] = {}
    drifted = set()
    for values, indices in ranks:
        for name, value in values.items():
            first = first_copies.setdefault((name, indices[name]), value)
            if value != first:
                drifted.add(name)
    return drifted


def _origin() -> str | None:
    """Returns what identifies this submission and its size, if there is a submission.

    The size counts, because a requeue with another size may rightly derive other settings from it.
    """
    submission = os.environ.get(env.SUBMISSION)
    if not submission:
        return None
    info = RankInfo.from_environ()
    return f"{submission} {info.replicas}x{info.ranks}"


def _shard_index(tensor: torch.Tensor) -> tuple[int, ...]:
    """Returns a value that is equal in the ranks that hold copies of the same part of a tensor."""
    if not isinstance(tensor, DTensor):
        return ()
    coordinates = zip(tensor.device_mesh.get_coordinate() or (), tensor.placements, strict=False)
    return tuple(index for index, placement in coordinates if not placement.is_replicate())

"""Averages a script's own numbers over the replicas. They travel with the gradients, so a failure needs no handling."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable, Mapping

import torch

from slurm_ft.errors import UsageError


class Metrics:
    """This rank's values of the current step.

    Attributes:
        means: The result of the last committed step that had a value for each name. It is updated in place.
    """

    def __init__(self) -> None:
        self.means: dict[str, float] = {}
        self._values: dict[str, list[float | torch.Tensor]] = {}

    def add(self, values: Mapping[str, float | torch.Tensor]) -> None:
        """Records one value for each name. Tensors stay on their device, so that the backward pass need not wait."""
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and value.numel() != 1:
                raise UsageError(f"the metric {name} has {value.numel()} elements", "pass one number, such as its mean")
            kept = value.detach().clone() if isinstance(value, torch.Tensor) else float(value)
            self._values.setdefault(name, []).append(kept)
            self.means.setdefault(name, math.nan)

    def discard(self) -> None:
        self._values = {}

    def encode(self) -> bytes:
        """Returns this rank's sum and count for each name, or b"" if it has no values."""
        totals = {name: [sum(map(float, values)), len(values)] for name, values in self._values.items()}
        return json.dumps(totals).encode() if totals else b""

    def publish(self, parts: Iterable[bytes]) -> None:
        """Updates `means` from the results of `encode` in all replicas of a committed step."""
        sums: dict[str, float] = {}
        counts = Counter[str]()
        for part in filter(None, parts):
            for name, (total, count) in json.loads(part).items():
                sums[name] = sums.get(name, 0.0) + total
                counts[name] += count
        self.means.update({name: total / counts[name] for name, total in sums.items()})
        self.discard()

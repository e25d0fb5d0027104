"""Finds the user whose records would distort the site's failure rate, be they invented or from a fragile program."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import NamedTuple

MAX_DISTORTION = 2.0
"""The factor by which one user may change the rate of all."""
SIGNIFICANT = 5.4
"""The log-likelihood ratio that two samples with the same rate exceed with a probability of 0.1%."""


class FailureSample(NamedTuple):
    """A number of failures in a number of node-seconds."""

    failures: int
    seconds: float

    @property
    def rate(self) -> float:
        return self.failures / max(self.seconds, 1.0)

    @property
    def fit(self) -> float:
        """The Poisson log-likelihood at the sample's own rate, without the terms that cancel in a ratio."""
        return self.failures * math.log(self.rate) if self.failures else 0.0

    def without(self, other: FailureSample) -> FailureSample:
        return FailureSample(self.failures - other.failures, self.seconds - other.seconds)


def find_outlier(samples: Mapping[int, FailureSample], trusted: int) -> int | None:
    """Returns the user who differs most from all others, if that is neither chance nor harmless.

    It is never the user `trusted`. Between two other users alone, nobody can tell who is right.
    """
    if len(samples) < (2 if trusted in samples else 3):
        return None
    total = FailureSample(
        failures=sum(sample.failures for sample in samples.values()),
        seconds=sum(sample.seconds for sample in samples.values()),
    )
    differences = {}
    for user, sample in samples.items():
        others = total.without(sample)
        difference = sample.fit + others.fit - total.fit
        is_harmless = others.rate / MAX_DISTORTION <= total.rate <= others.rate * MAX_DISTORTION
        if user != trusted and difference > SIGNIFICANT and not is_harmless:
            differences[user] = difference
    return max(differences, key=differences.__getitem__, default=None)

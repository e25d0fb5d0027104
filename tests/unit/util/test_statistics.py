"""The averages agree with the standard library's."""

import statistics

import pytest

from slurm_ft.util.statistics import mean, median, median_low


@pytest.mark.parametrize("values", [[3], [4, 1], [9.5, 1.0, 2.0], [7, 1, 100, 2], [2.0, 2.0, 0.5, 8.0, 3.0]])
def test_averages(values: list[float]) -> None:
    assert mean(iter(values)) == pytest.approx(statistics.mean(values))
    assert median(iter(values)) == statistics.median(values)
    assert median_low(iter(values)) == statistics.median_low(values)

"""Tests the assignment of a job step's CPUs to ranks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.core.spec import HostSpec, ReplicaSpec, RunSpec, parse_cpus
from slurm_ft.errors import SpecError
from slurm_ft.node.affinity import gpu_numbers, rank_cpus, split_cpus
from slurm_ft.settings import config

LUMI = parse_cpus(config.profile("lumi-g").values["gpu_cpus"])
FRONTIER = parse_cpus(config.profile("frontier").values["gpu_cpus"])
GIVEN = [cpu for cpu in range(64) if cpu % 8]  # low-noise mode: the first core of each L3 region is the system's


@pytest.mark.parametrize("cpus_of_gpu", [LUMI, FRONTIER], ids=["lumi-g", "frontier"])
def test_mi250x_ranks_get_the_l3_region_near_their_gpu(cpus_of_gpu: list[frozenset[int]]) -> None:
    result = rank_cpus(GIVEN, list(range(8)), cpus_of_gpu, list(range(8)))
    assert [min(cpus) for cpus in result] == [49, 57, 17, 25, 1, 9, 33, 41]
    assert all(len(cpus) == 7 for cpus in result)
    assert frozenset().union(*result) == frozenset(GIVEN)


def test_all_available_hardware_threads_are_used() -> None:
    everything = list(range(128))
    assert rank_cpus(everything, [0], FRONTIER, list(range(8)))[0] == {*range(48, 56), *range(112, 120)}


def test_ranks_that_share_a_gpu_share_its_cpus() -> None:
    result = rank_cpus(list(range(8)), [0, 1, 0, 1], parse_cpus("0-3 4-7"), [0, 1])
    assert result == [{0, 1}, {4, 5}, {2, 3}, {6, 7}]


def test_gpu_subset_uses_its_own_cpus() -> None:
    assert rank_cpus(GIVEN, [0, 1], LUMI, [4, 5]) == [set(range(1, 8)), set(range(9, 16))]


@pytest.mark.parametrize(
    ("given_cpus", "devices", "cpus_of_gpu", "numbers"),
    [
        (range(8), [0, 1], [], [0, 1]),  # no site setting
        (range(8), [0, 1], parse_cpus("0-3 4-7"), None),  # unknown physical GPUs
        (range(4), [0, 1], parse_cpus("0-3 4-7"), [0, 1]),  # the second GPU's CPUs were not given to the step
        (range(5), [0, 1], parse_cpus("4-7 4-7"), [0, 1]),  # two ranks would share one CPU
        (range(8), [0, 5], parse_cpus("0-3 4-7"), [0, 1]),  # a device that the site does not know
        (range(8), [0, 1], parse_cpus("0-3 4-7"), [0, 7]),
    ],
)
def test_unknown_topology_leaves_ranks_unbound(given_cpus, devices, cpus_of_gpu, numbers) -> None:  # type: ignore[no-untyped-def]
    result = rank_cpus(list(given_cpus), devices, cpus_of_gpu, numbers)
    assert result == [set(given_cpus)] * 2


def test_ranks_without_gpus_get_whole_cores():
    assert rank_cpus(range(8), [None, None], [], core_of=lambda cpu: cpu % 4) == [{0, 1, 4, 5}, {2, 3, 6, 7}]


@given(st.sets(st.integers(0, 127), min_size=1), st.integers(1, 16), st.permutations(range(8)))
def test_every_rank_gets_available_cpus(cpus: set[int], ranks: int, order: list[int]) -> None:
    result = rank_cpus(sorted(cpus), [rank % 8 for rank in range(ranks)], FRONTIER, order)
    assert len(result) == ranks
    assert all(share and share <= cpus for share in result)


@pytest.mark.parametrize(
    ("mask", "on_host", "mapped", "numbers"),
    [
        (None, 8, 8, list(range(8))),  # no mask: all are seen
        (None, 4, 8, None),
        (("0", "1", "2", "3"), 8, 8, [0, 1, 2, 3]),  # no GPU is hidden, so the mask has physical numbers
        (("0", "1"), 2, 8, None),  # renumbered by cgroups
        (("6", "7"), 2, 8, [6, 7]),  # too high to have been counted from 0
        (("GPU-5a", "GPU-5b"), 2, 2, [0, 1]),
        (("GPU-5a",), 2, 2, None),
    ],
)
def test_physical_gpu_numbers(mask, on_host, mapped, numbers) -> None:  # type: ignore[no-untyped-def]
    assert gpu_numbers(mask, on_host, mapped) == numbers


def test_invalid_host_settings_are_rejected() -> None:
    wrong = HostSpec(gpu_cpus="0-7 9-8", srun_args=("--gpu-bind", "none"), spare_check=-1.0)
    with pytest.raises(SpecError) as caught:
        RunSpec("x", ReplicaSpec(("true",)), host=wrong).validate()
    problems = [what for what, _ in caught.value.problems]
    assert problems == ["--gpu-cpus: `9-8` is not a list of CPUs", "srun_args contains `none`", "spare_check is -1"]


def test_cpu_groups_are_contiguous() -> None:
    assert split_cpus([7, 0, 1, 2, 5], 2) == [{0, 1, 2}, {5, 7}]


@given(st.sets(st.integers(0, 300), min_size=1), st.integers(1, 16))
def test_cpu_split_is_even_and_complete(cpus: set[int], parts: int) -> None:
    shares = split_cpus(sorted(cpus), parts)
    assert len(shares) == parts
    assert frozenset().union(*shares) == cpus
    if len(cpus) < parts:
        assert all(share == cpus for share in shares)
    else:
        assert sum(map(len, shares)) == len(cpus)
        assert max(map(len, shares)) - min(map(len, shares)) <= 1

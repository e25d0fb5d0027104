"""The list of faults and the plan of a campaign."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.control.campaign import PlannedFault, choose_target, schedule_faults
from slurm_ft.errors import UsageError
from slurm_ft.faults.kinds import DEFAULT_FAULTS, FAULTS, Target, parse_fault

KINDS = st.sampled_from([name for name in FAULTS if name != "exit"] + ["exit:3"])
FRACTION = st.floats(0, 1, exclude_max=True)
PLANNED = st.builds(PlannedFault, st.just(1.0), KINDS, FRACTION, FRACTION)


@pytest.mark.parametrize(
    ("kind", "hint"), [("kil", "`kill`"), ("exit", "`exit`"), ("exit:256", ""), ("", ""), ("gil_deadlock", "`gil-d")]
)
def test_unknown_kind_is_rejected_with_a_suggestion(kind: str, hint: str) -> None:
    with pytest.raises(UsageError) as caught:
        parse_fault(kind)
    assert hint in caught.value.hint


def test_default_faults_cover_all_targets() -> None:
    assert {parse_fault(kind)[0].target for kind in DEFAULT_FAULTS} == set(Target)


@given(st.integers(), st.floats(0.5, 100), st.floats(0, 1000))
def test_schedule_is_deterministic_and_within_the_duration(seed: int, every: float, duration: float) -> None:
    first = list(schedule_faults(seed, DEFAULT_FAULTS, every, duration))
    assert first == list(schedule_faults(seed, DEFAULT_FAULTS, every, duration))
    times = [fault.at for fault in first]
    assert times == sorted(times)
    assert all(0 < t <= duration for t in times)
    assert duration / (1.5 * every) - 1 <= len(times) <= duration / (0.5 * every)


@given(PLANNED, st.sets(st.integers(0, 9), max_size=1))
def test_last_healthy_replica_is_never_chosen(fault: PlannedFault, healthy: set[int]) -> None:
    chosen = choose_target(fault, sorted(healthy), ranks=2, hosts=1)
    assert (chosen is None) == (parse_fault(fault.kind)[0].target is not Target.RUN)


@given(PLANNED, st.sets(st.integers(0, 9), min_size=2), st.integers(1, 4), st.integers(1, 4))
def test_target_is_a_valid_rank_of_a_healthy_replica(
    fault: PlannedFault, healthy: set[int], hosts: int, ranks_per_host: int
) -> None:
    chosen = choose_target(fault, sorted(healthy), ranks=hosts * ranks_per_host, hosts=hosts)
    assert chosen is not None
    replica, rank = chosen
    target = parse_fault(fault.kind)[0].target
    assert target is Target.RUN or replica in healthy
    assert 0 <= rank < hosts * ranks_per_host
    if target is Target.HOST:
        assert rank % ranks_per_host == 0

"""Derived timeouts are in order for every policy, and overrides that break the order cause a warning."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.core import timeouts
from slurm_ft.core.spec import Lighthouse, Policy
from slurm_ft.train.replicas import survivors

IN_A_JOB = Policy()
NAMES = ["heartbeat", "join", "connect", "collective", "manager", "hang", "quorum", "orphan"]


def test_the_default_policy_is_in_order() -> None:
    ordered = timeouts.hierarchy(IN_A_JOB)
    assert [timeout.name for timeout in ordered] == NAMES
    assert [timeout.seconds for timeout in ordered] == [1, 22, 10, 60, 90, 300, 3900, 900]
    assert timeouts.order_warnings(ordered) == []


@given(hang=st.floats(30, 1e5), launch=st.floats(1, 1e4))
def test_derived_timeouts_are_in_order(hang: float, launch: float) -> None:
    policy = Policy(hang_after=hang, launch_timeout=launch, orphan_timeout=1e9, lighthouse=Lighthouse(100, 900))
    ordered = timeouts.hierarchy(policy)
    assert timeouts.order_warnings(ordered) == []
    assert all(value == int(value) for value in timeouts.torchft_defaults(policy).values()), "torchft wants integers"


def test_disabling_hang_detection_keeps_the_other_timeouts() -> None:
    ordered = timeouts.hierarchy(replace(IN_A_JOB, hang_after=0))
    assert [timeout.name for timeout in ordered] == [name for name in NAMES if name != "hang"]
    assert timeouts.order_warnings(ordered) == []


WRONG = {
    # A vote that times out before the process group kills healthy ranks.
    "process group": ({"process_group": 150, "timeout": 90}, "collective (the process group's timeout) is 150 s"),
    # All are too long, so hang detection fires before torchft can recover.
    "manager": (
        {"timeout": 2400, "quorum_timeout": 4800, "connect_timeout": 1500},
        "connect (connect_timeout) is 1500",
    ),
    # torchft's own defaults.
    "torchft": ({"process_group": 60, "timeout": 60, "quorum_timeout": 60}, "the first must be shorter"),
    "quorum": ({"quorum_timeout": 60}, "a healthy rank times out while it waits for a hung or restarting peer"),
}


@pytest.mark.parametrize("name", WRONG)
def test_warning_names_the_override_and_its_consequence(name: str) -> None:
    own, expected = WRONG[name]
    warnings = timeouts.order_warnings(timeouts.hierarchy(IN_A_JOB, own))
    assert any(expected in warning for warning in warnings), warnings


@given(own=st.dictionaries(st.sampled_from(sorted(timeouts.torchft_defaults(IN_A_JOB))), st.floats(0.1, 1e4)))
def test_there_is_no_warning_exactly_when_the_order_is_kept(own: dict[str, float]) -> None:
    seconds = [timeout.seconds for timeout in timeouts.hierarchy(IN_A_JOB, own) if timeout.name in timeouts.ORDER]
    assert (timeouts.order_warnings(timeouts.hierarchy(IN_A_JOB, own)) == []) == (seconds == sorted(set(seconds)))


def test_encoded_defaults_round_trip_and_cover_the_variables() -> None:
    defaults = timeouts.torchft_defaults(IN_A_JOB)
    assert json.loads(timeouts.encode(defaults)) == defaults

    assert set(survivors.TIMEOUT_VARIABLES) < set(defaults)


@given(hosts=st.integers(1, 5000), start=st.floats(1e9, 2e9), late=st.floats(0.0, 0.05))
def test_heartbeats_are_aligned_and_keep_their_interval(hosts: int, start: float, late: float) -> None:
    every = timeouts.heartbeat_interval(hosts)
    now = start
    moments = set[float]()
    for index in range(0, hosts, max(1, hosts // 50)):
        now = start + timeouts.until_heartbeat(start, every, index)
        moments.add(round(now / timeouts.HEARTBEAT_TICK, 3) % 1)
        again = timeouts.until_heartbeat(now + late, every, index)
        assert every - timeouts.EARLY_TOLERANCE <= again + late <= every + timeouts.EARLY_TOLERANCE
    assert moments == {0.0}

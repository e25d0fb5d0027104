"""Probing lost nodes until they return as spares."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.controller.services import spares
from slurm_ft.controller.services.spares import probe_argv
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.state import LostHost
from slurm_ft.core.transitions import fold
from slurm_ft.launch.base import JobAllocation


def test_probes_back_off_exponentially() -> None:
    lost = {"a": 100.0}
    assert spares.due(lost, {}, 100.0 + spares.FIRST_PROBE_DELAY - 0.1) == []
    assert spares.due(lost, {}, 100.0 + spares.FIRST_PROBE_DELAY) == ["a"]
    assert spares.due(lost, {"a": (1, 110.0)}, 129.9) == []
    assert spares.due(lost, {"a": (1, 110.0)}, 130.0) == ["a"]
    assert spares.due(lost, {"a": (40, 110.0)}, 110.0 + spares.MAX_BACKOFF) == ["a"]


def test_new_loss_resets_the_backoff() -> None:
    assert spares.due({"a": 500.0}, {"a": (9, 400.0)}, 500.0 + spares.FIRST_PROBE_DELAY) == ["a"]


@given(times=st.integers(0, 10_000))
def test_backoff_stays_within_its_limits(times: int) -> None:
    assert spares.FIRST_PROBE_DELAY <= spares._next_probe_time(0.0, (times, 0.0)) <= spares.MAX_BACKOFF


def test_replaced_node_becomes_a_spare_when_it_returns() -> None:
    start = Event(1.0, Kind.RUN_STARTED, None, {"replicas": [["a"]], "ranks_per_host": 1, "spares": ["s"]})
    events = [
        start,
        Event(2.0, Kind.STEP_LAUNCHED, 0, {"step": 1, "pid": 9}),
        Event(3.0, Kind.AGENT_LOST, 0, {"step": 1, "host": "a", "what": "the agent on a is silent"}),
        Event(4.0, Kind.STEP_EXITED, 0, {"step": 1}),
        Event(5.0, Kind.HOST_REPLACED, 0, {"bad": "a", "spare": "s"}),
    ]
    state = fold(events)
    assert (state.lost, state.spares) == ({"a": LostHost(5.0, "the agent on a is silent")}, ())
    state = fold([*events, Event(6.0, Kind.HOST_RETURNED, None, {"host": "a"})])
    assert (state.lost, state.spares) == ({}, ("a",))
    assert fold([*events, Event(6.0, Kind.HOST_RETURNED, None, {"host": "b"})]).spares == ()


def test_reachable_node_with_repeated_failures_stays_lost() -> None:
    """Otherwise a program that fails everywhere would never run out of spares."""
    state = fold(
        [
            Event(1.0, Kind.RUN_STARTED, None, {"replicas": [["a"]], "ranks_per_host": 1, "spares": ["s"]}),
            Event(2.0, Kind.STEP_LAUNCHED, 0, {"step": 1, "pid": 9}),
            Event(2.5, Kind.AGENT_JOINED, 0, {"step": 1, "index": 0, "port": 20000}),
            Event(3.0, Kind.STEP_EXITED, 0, {"step": 1, "what": "it crashed"}),
            Event(5.0, Kind.HOST_REPLACED, 0, {"bad": "a", "spare": "s"}),
        ]
    )
    assert state.lost["a"].away is False


def test_probe_names_the_job_and_node_and_has_a_time_limit() -> None:
    argv = probe_argv(JobAllocation("7", 4), "node3")
    assert argv[0] == "srun" and {"--jobid=7", "--nodelist=node3", "--time=1", "--overlap"} < set(argv)
    assert probe_argv(None, "node3")[-2] == "-c"

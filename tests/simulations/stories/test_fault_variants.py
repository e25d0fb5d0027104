"""Variants of faults that depend on a timeout or on hitting a short window, with the real controller in simulated time.

tests/processes/local and tests/clusters/slurm have one test with real processes for each fault.
"""

import pytest

from slurm_ft.core.events import Kind
from tests.simulations.simulation import START, Simulation

FAULT_AT = 90.0

pytestmark = pytest.mark.parametrize("seed", range(6))


def simulation(seed, fault):
    run = Simulation(seed, longest=400.0, plan=[(FAULT_AT, fault, 0)])
    run.last_step = round(300.0 / run.interval)
    run.flaky.clear()
    return run


def test_a_frozen_agent_is_replaced_after_the_agent_timeout(seed):
    run = simulation(seed, "freeze")
    assert run.run() == 0
    (lost,) = run.logged(Kind.AGENT_LOST)
    assert lost.replica == 0 and "no heartbeat" in lost.data["what"]
    assert lost.t - (START + FAULT_AT) == pytest.approx(run.policy.agent_timeout, abs=2.0)
    assert [event.replica for event in run.logged(Kind.PROGRESSED) if event.data["attempt"] > 1] == [0]


def test_the_next_controller_finishes_clearing_ranks(seed):
    run = simulation(seed, "rank")
    run.crash_after = Kind.CLEARING
    assert run.run() == 0
    assert run.logged(Kind.CLEARING)[0].t < run.logged(Kind.ADOPTED)[0].t
    restarts = [event for event in run.logged(Kind.RANKS_STARTED) if event.data["attempt"] > 1]
    assert [(event.replica, event.data["rung"]) for event in restarts] == [(0, "in place")]


def test_the_next_controller_finishes_a_stop_without_waiting_for_a_timeout(seed):
    run = simulation(seed, "stop")
    run.crash_after = Kind.STEP_ENDING
    assert run.run() == 143
    assert run.logged(Kind.RUN_ENDED)[0].t - run.logged(Kind.STEP_ENDING)[0].t < 5.0

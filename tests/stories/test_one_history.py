"""Replicas have one history and one final model. tests/virtual/replicas/judge.py checks every run."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from tests.virtual.cluster import seed_offset
from tests.virtual.faults import Strike
from tests.virtual.replicas.search import Plan, draw, play
from tests.virtual.replicas.training import OUTAGE_TIMEOUT, Delay, Script

pytestmark = pytest.mark.tier("ci")

STEPS = 20
"""Enough for all replicas to have joined long before the end."""


def finishes(*strikes, exempted=(), **script):
    """Returns the cluster of a run that has written the right model."""
    training = play(1, Plan(Script(steps=STEPS, **script), list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    assert training.code == 0
    assert training.judge.exempted == set(exempted)
    return training.cluster


def writers(cluster):
    return [event.replica for event in cluster.events(Kind.CHECKPOINT_ENDED, final=True, complete=True)]


@pytest.mark.parametrize("seed", range(20))
def test_random_faults(seed):
    play(seed, draw(seed + seed_offset()))


@pytest.mark.parametrize("step", [STEPS - 2, STEPS])
def test_restarted_replicas_wait_for_the_one_that_evaluates(step):
    cluster = finishes(Strike("kill peers", "is delayed"), save_every=7, delays=(Delay(2, step, 14.0, "eval"),))
    assert cluster.events(Kind.HELD_BACK, 2)


def test_a_holder_stops_counting_after_the_outage_timeout():
    evaluation = Delay(2, STEPS - 2, 2 * OUTAGE_TIMEOUT, "eval")
    finishes(Strike("kill peers", "is delayed"), delays=(evaluation,), exempted=["outage_timeout"])


def test_a_replica_that_is_late_for_the_last_step_does_not_repeat_it():
    cluster = finishes(delays=(Delay(0, STEPS - 1, 7.0),))
    assert writers(cluster) == [1]


@pytest.mark.parametrize("kind", ["kill rank", "kill node", "freeze rank"])
def test_the_next_replica_replaces_a_lost_writer(kind):
    cluster = finishes(Strike(kind, "writes the final model", seconds=100.0))
    assert writers(cluster) in ([1], [2])


def test_the_turn_is_kept_for_the_first_replica():
    cluster = finishes(Strike("freeze rank", f"votes on step {STEPS}", host="node0", seconds=0.5))
    assert writers(cluster) == [0]

"""The rule for a loss that rises and stays high."""

import math
import random

import pytest

from slurm_ft.core.loss_watch import LossWatch


def follow(losses, watch=None, first_step=1):
    """Returns the steps at which a rise begins or ends, each with what is open then."""
    watch = watch or LossWatch()
    rise = None
    changes = []
    for step, loss in enumerate(losses, first_step):
        after = watch.add(step, loss, rise)
        if after != rise:
            changes.append((step, after and (after.first, after.last)))
        rise = after
    return changes


@pytest.mark.parametrize(("level", "high"), [(2.0, 2.6), (2.0, math.nan), (2.0, math.inf), (-0.9, -0.6), (1e-6, 1e13)])
def test_a_rise_is_found_after_twenty_reports_and_names_the_last_normal_step(level, high):
    assert follow([level] * 50 + [high] * 30) == [(70, (50, 70))]


@pytest.mark.parametrize(
    "losses",
    [
        [2.0] * 50 + [2.4] * 50,
        [2.0] * 50 + ([1e6] * 19 + [2.0] * 200) * 3,
        [1.0] + [10.0 - step / 20 for step in range(100)],
        [0.0] * 500 + [3.0] * 100,
        [1.001**step for step in range(5000)],
        random.Random(0).choices([0.01, 0.1, 1.0, 10.0], k=20_000),
    ],
    ids=["small", "spikes", "start", "zeros", "drift", "noise"],
)
def test_no_rise(losses):
    assert follow(losses) == []


def test_a_rise_ends_after_twenty_normal_reports_in_a_row():
    losses = [2.0] * 50 + [9.0] * 200 + [2.0] * 19 + [9.0] + [2.0] * 25
    assert follow(losses) == [(70, (50, 70)), (290, None)]


def test_a_successor_has_the_level_and_the_last_normal_step():
    watch = LossWatch()
    follow([2.0] * 50 + [9.0] * 10, watch)
    successor = LossWatch()
    successor.load(watch.to_json())
    assert follow([9.0] * 20, successor, first_step=61) == [(80, (50, 80))]


def test_a_second_training_has_a_level_of_its_own():
    watch = LossWatch()
    follow([0.1] * 60, watch)
    watch.restart_at(1)
    assert follow([2.0] * 200, watch) == []


def test_after_a_rollback_the_same_steps_are_judged_again():
    watch = LossWatch()
    follow([2.0] * 50 + [9.0] * 20, watch)
    watch.go_back(40)
    assert follow([2.0] * 5 + [9.0] * 20, watch, first_step=41) == [(65, (45, 65))]

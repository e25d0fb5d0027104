"""Which learning rates after a resume count as a schedule that has started over."""

import json

import pytest

pytest.importorskip("torch")

from slurm_ft.train.replicas.optimizer.schedulers import RateHistory

RESUMED_AT = 20
SCHEDULES = {
    "warm-up": lambda step: min(step + 1, 30) / 30,
    "decay": lambda step: 0.1 ** (step // 10),
    "constant": lambda step: 0.1,
    "cyclic": lambda step: 1 + step % 10,
}


def verdicts(before, after):
    history = RateHistory()
    assert not any(history.add(step, before(step)) for step in range(RESUMED_AT))
    resumed = RateHistory()
    resumed.load_state_dict(json.loads(json.dumps(history.state_dict())))
    resumed.watch_resume(RESUMED_AT)
    return {resumed.add(step, after(step)) for step in range(RESUMED_AT, 60)} - {None}


@pytest.mark.parametrize("name", SCHEDULES)
def test_a_schedule_that_continues_passes(name):
    assert not verdicts(SCHEDULES[name], SCHEDULES[name])


@pytest.mark.parametrize("name", ["warm-up", "decay"])
def test_a_schedule_that_starts_over_is_noticed(name):
    schedule = SCHEDULES[name]
    assert verdicts(schedule, lambda step: schedule(step - RESUMED_AT)) == {RESUMED_AT}


def test_so_is_a_schedule_that_sets_the_rate_after_each_update():
    def after(step):
        return SCHEDULES["warm-up"](step if step == RESUMED_AT else step - RESUMED_AT)

    assert verdicts(SCHEDULES["warm-up"], after) == {RESUMED_AT}


def test_a_checkpoint_without_a_history_is_never_refused():
    history = RateHistory()
    history.load_state_dict({})
    history.watch_resume(RESUMED_AT)
    assert not any(history.add(RESUMED_AT + step, SCHEDULES["warm-up"](step)) for step in range(9))

"""When a rank describes its protection, and when that description is final."""

import itertools
from types import SimpleNamespace

import pytest

from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.monitors import protection, warm_up


@pytest.fixture
def rank(monkeypatch):
    reporter = protection.Reporter()
    sent = []
    clock = SimpleNamespace(now=0.0)
    channel = SimpleNamespace(send=lambda kind, **fields: sent.append(fields))
    monkeypatch.setattr(progress, "channel", lambda: channel)
    monkeypatch.setattr(warm_up, "time", SimpleNamespace(monotonic=lambda: clock.now))
    monkeypatch.setattr(warm_up, "sys", SimpleNamespace(modules={}))  # other tests import torchft
    steps = itertools.count(1)

    def step(count, seconds=0.0):
        for _ in range(count):
            clock.now += seconds
            reporter.before_update(None, next(steps))
        return [(fields["states"][0]["jit"], fields["settled"]) for fields in sent]

    return SimpleNamespace(reporter=reporter, step=step)


def test_front_end_after_a_warm_up_is_not_preceded_by_a_verdict(rank):
    assert rank.step(warm_up.WARM_UP_STEPS) == [(False, False)]
    rank.reporter.update("kept", jit=True)
    assert rank.step(100) == [(False, False), (True, False), (True, True)]


@pytest.mark.parametrize(("steps", "seconds"), [(warm_up.WARM_UP_STEPS + 2, 0.0), (9, 30.0)])
def test_warm_up_ends(rank, steps, seconds):
    assert rank.step(steps - 1, seconds)[-1] == (False, False)
    assert rank.step(1, seconds)[-1] == (False, True)


def test_only_changes_that_last_until_a_step_are_sent(rank):
    rank.reporter.update("kept", jit=True)
    before = rank.step(10)
    rank.reporter.update("kept", jit=False)
    rank.reporter.update("kept", jit=True)
    assert rank.step(10) == before
    rank.reporter.update("kept", jit=False)
    assert rank.step(1) == [*before, (False, True)]


def test_later_training_does_not_inherit_the_protection(rank):
    rank.reporter.update("adapter", jit=True)
    rank.step(10)
    rank.reporter.withdraw("adapter")
    assert rank.step(10)[-1] == (False, False)


def test_trials_of_a_tuner_do_not_count(rank):
    assert eval("step(200)", {"__name__": "lightning.pytorch.tuner.lr_finder", "step": rank.step}) == []

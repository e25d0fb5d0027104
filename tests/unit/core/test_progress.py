"""Progress tracking and sampling."""

from __future__ import annotations

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.loss_curve import LossCurve
from slurm_ft.core.progress import RunProgress

T0 = 1_700_000_000.0


def test_a_sample_is_recorded_every_few_seconds_and_once_more_at_the_end() -> None:
    training = RunProgress()
    training.started(0, 1)
    recorded = []
    for second in range(12):
        training.progress(0, {"step": second, "loss": 1.0, "tokens": second}, float(second))
        recorded.append(training.sample(0, float(second), 5.0))
    assert [sample["step"] for sample in recorded if sample] == [0, 5, 10]
    last = training.sample(0, 31.5)
    assert last == {"attempt": 1, "step": 11, "loss": 1.0, "tokens": 11, "age": 20.5}
    assert training.sample(0, 100.0) is None


def test_sample_from_a_commit_has_an_age() -> None:
    """The time between the last commit and the detection of a hang must not count as training."""
    training = RunProgress()
    training.started(0, 1)
    training.commit(0, {"committed": True, "step": 1, "train_step": 5, "attempt": 1}, 10.0)
    sample = training.sample(0, 30.0)
    assert sample is not None and sample["age"] == 20.0


def test_a_program_that_reports_no_steps_is_not_sampled() -> None:
    training = RunProgress()
    training.progress(0, {"step": None, "loss": None})
    assert training.sample(0, 1.0) is None


def test_commits_are_counted_when_they_succeed() -> None:
    training = RunProgress()
    for step, committed in ((8, True), (9, False), (9, True)):
        training.commit(0, {"committed": committed, "step": step, "train_step": 3, "loss": 0.5})
    progress = training.of(0)
    assert (len(progress.committed), progress.step, progress.loss) == (2, 3, 0.5)


@pytest.mark.parametrize(
    ("steps", "count"),
    [
        ([0, 1, 2, 3, 1, 2, 3], 4),  # rolled back to a checkpoint
        ([0, 1, 7, 8, 2, 3, 9], 7),  # healed, rolled back with all replicas, and healed again
        ([5, 3, 4, 5, 6], 4),
    ],
)
def test_step_committed_again_after_a_rollback_counts_once(steps: list[int], count: int) -> None:
    training = RunProgress()
    for step in steps:
        training.commit(0, {"committed": True, "step": step})
    assert len(training.of(0).committed) == count == len(set(steps))


def test_new_attempt_keeps_the_step_and_resets_the_torchft_id() -> None:
    training = RunProgress()
    training.progress(0, {"step": 3, "loss": 0.5})
    training.of(0).member = "replica_0"
    training.started(0, 2)
    progress = training.of(0)
    assert (progress.attempt, progress.step, progress.member) == (2, 3, None)


def test_loss_curve_has_bounded_size() -> None:
    curve = LossCurve()
    for step in range(0, 3_000_000, 100):
        curve.observe(Event(T0 + step, Kind.PROGRESS, 0, {"step": step, "loss": 5.0 - step / 1e6}))
    assert len(curve.bins) <= curve.MAX_BINS
    points = curve.points(100)
    assert len(points) <= 101
    assert all(loss == pytest.approx(5.0 - step / 1e6) for step, loss in points)


@pytest.mark.parametrize(("attempt", "points"), [(1, [(1, 7.0)]), (2, [(1, 5.0), (2, 2.0)])])
def test_loss_curve_starts_anew_with_another_training_but_not_with_a_restart(attempt, points):
    curve = LossCurve()
    for number, step, loss in ((1, 1, 3.0), (1, 2, 2.0), (attempt, 1, 7.0)):
        curve.observe(Event(T0, Kind.PROGRESS, 0, {"attempt": number, "step": step, "loss": loss}))
    assert curve.points(100) == points


def test_loss_curve_survives_the_last_report_of_a_slower_rank():
    curve = LossCurve()
    for step in (1, 94, 93):
        curve.observe(Event(T0, Kind.PROGRESS, 0, {"attempt": 1, "step": step, "loss": 1.0}))
    assert [step for step, _ in curve.points(100)] == [1, 93, 94]

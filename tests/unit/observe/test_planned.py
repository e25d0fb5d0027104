"""Stops, time limits and moves have a figure of their own, and are no cost of failures."""

from dataclasses import replace

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.metrics import RunMetrics
from slurm_ft.observe.render import page
from tests.support.histories import T0, History, write_run

BASES = ["commits", "progress", "time"]


def train(history, basis, start, steps, attempt, replica=0):
    """Adds an attempt that takes a second for each of `steps`, from `start` on."""
    history.at(start, Kind.PROGRESSED, replica, attempt=attempt, saved=T0 + 9)
    if basis == "progress":
        history.at(start, Kind.PROGRESS, replica, attempt=attempt, step=steps[0] - 1)
    for t, step in enumerate(steps, start + 1):
        if basis == "commits":
            history.commit(t, replica, step, attempt)
        elif basis == "progress":
            history.at(t, Kind.PROGRESS, replica, attempt=attempt, step=step)
    return history


def first_job(basis, code=143, records_end=True, **stop):
    """Trains steps 1 to 10, of which the last 2 are not saved, and takes a second to stop."""
    history = train(History(1).launch(0.1, 0).ranks(0.5, 0), basis, 1, range(1, 11), 1)
    history.at(11, Kind.STOP_REQUESTED, why="a stop", code=code, **stop)
    history.at(12, Kind.STEP_ENDING, 0, step=1, then="STOPPED", why="a stop")
    return history.ended(12, code, "a stop") if records_end else history


def second_job(basis):
    """Takes 5 s to start, and trains steps 9 to 20."""
    return train(History(1).launch(0.1, 0).ranks(0.5, 0, 2), basis, 5, range(9, 21), 2).at(17, Kind.NOTE, what="")


def joined(first, second):
    return first.sorted() + [replace(event, t=event.t + 1000) for event in second.sorted()]


def costs(events):
    goodput = measure(Ledger(events))
    return pytest.approx((goodput.planned, goodput.lost + goodput.away, goodput.waiting), abs=1e-3)


@pytest.mark.parametrize("basis", BASES)
@pytest.mark.parametrize(("code", "records_end"), [(143, True), (75, True), (143, False)])
def test_stop_costs_its_end_the_next_start_and_the_repeated_steps(basis, code, records_end):
    assert costs(joined(first_job(basis, code, records_end), second_job(basis))) == (1 + 5 + 2, 0, 0)


@pytest.mark.parametrize("basis", BASES)
def test_stop_that_a_failure_has_forced_is_a_cost_of_failures(basis):
    first = first_job(basis, 75, giving_up=True).killed(11.5, 0, age=0.0)
    assert costs(joined(first, second_job(basis))) == (0, 8, 0)


@pytest.mark.parametrize("basis", ["commits", "progress"])
def test_failure_in_the_start_after_a_stop_costs_the_time_from_then_on(basis):
    second = History(1).launch(0.1, 0).ranks(0.5, 0, 2).killed(2, 0, 2, age=0.0).cleared(3, 0, 2)
    train(second.ranks(4, 0, 3, "in place"), basis, 5, range(9, 21), 3)
    assert costs(joined(first_job(basis), second)) == (1 + 2 + 2, 3, 0)


@pytest.mark.parametrize("basis", ["commits", "progress"])
def test_stop_does_not_take_over_the_cost_of_an_earlier_failure(basis):
    history = train(History(1).launch(0.1, 0).ranks(0.5, 0), basis, 1, range(1, 11), 1)
    history.killed(11, 0, age=0.0).cleared(12, 0).ranks(13, 0, 2, "in place")
    train(history, basis, 14, range(7, 21), 2).at(28, Kind.STOP_REQUESTED, why="a stop", code=143).ended(29, 143)
    assert costs(history.sorted()) == (1, 3 + 4, 0)


def test_replica_that_starts_late_is_no_cost_of_failures():
    history = History(2)
    for replica, start in enumerate((1, 4)):
        train(history.launch(0.1, replica).ranks(0.5, replica), "commits", start, range(start, 11), 1, replica)
    assert costs(history.sorted()) == (0, 0, 3)


def test_all_views_tell_planned_restarts_from_failures(tmp_path):
    paths = write_run(tmp_path / "run", joined(first_job("commits"), second_job("commits").done(17, 0, 2).ended(18)))
    computed = report.of_run(paths)
    text = "\n".join(report.lines(computed))
    assert "planned restarts cost 28.6 % of the time, and failures 0.0 %" in text
    assert "updates lost: 2" in text
    html = page.of_run(paths)
    assert "What did planned restarts cost?</h2><strong>28.6 %" in html
    assert "What did failures cost?" not in html and "What failed last?" not in html
    in_metrics = {each.labels["part"]: each.value for each in RunMetrics(paths).read(T0)["slurm_ft_replica_seconds"]}
    for parts in (in_metrics, report.to_json(computed)["goodput"]):
        assert (parts["planned"], parts["lost"], parts["away"]) == pytest.approx((8, 0, 0))

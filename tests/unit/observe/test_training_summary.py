"""Tests the summary with which the views begin: step of total, ETA, loss and lost updates."""

from dataclasses import replace

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe import report, training
from slurm_ft.observe.advice import HOW_TO_KEEP_STEPS
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.render import page
from slurm_ft.observe.status import from_ledger
from slurm_ft.observe.summary import exit_summary, recovery_lines
from tests.support.histories import T0, History, failed_run, healed_run, write_run


def summary(history):
    ledger = Ledger(history.sorted())
    return training.summarize(ledger, from_ledger(ledger, ledger.last))


def sample(history, t, step, attempt=1, **more):
    facts = {"total_steps": 100, "first_step": 1, "stride": 1} | more
    return history.at(t, Kind.PROGRESS, 0, attempt=attempt, step=step, loss=2.5, **facts)


def trained(**more):
    """Reaches step 30 at 2 s per step, after a first step that compiles for five minutes."""
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0)
    for t, step in ((1, 1), (300, 10), (320, 20), (340, 30)):
        sample(history, t, step, **more)
    return history


def restarted(history, t=341, attempt=2):
    return history.killed(t, 0, attempt - 1).cleared(t + 1, 0, attempt - 1).ranks(t + 2, 0, attempt, "in place")


def resumed(history, step, attempt=2):
    if step is not None:
        history.at(400, Kind.PHASE, 0, attempt=attempt, rank=0, phase="healed", source="disk", source_step=step)
    return history.progressed(401, 0, attempt)


def test_run_without_failures_shows_no_cost(tmp_path):
    assert training.lines(summary(trained())) == ["training step 30 of 100, ETA 2 min 20 s, loss 2.5000"]
    text = "\n".join(report.lines(report.compute(Ledger(trained().sorted()))))
    assert "training step 30 of 100" in text
    assert "lost" not in text and "goodput" not in text
    paths = write_run(tmp_path, trained().sorted())
    html = page.content(page.compute(paths, Ledger(trained().sorted()), 0, trained().sorted()[-1].t))
    assert "training step 30 of 100, ETA" in html
    assert "cost" not in html and "Goodput" not in html


def test_job_log_has_the_same_line_and_downtime_is_not_step_time():
    history = sample(resumed(restarted(trained()), 20), 402, 21, attempt=2, first_step=21)
    expected = "training step 21 of 100, ETA 2 min 38 s, loss 2.5000, updates lost: 10"
    assert training.lines(summary(history)) == [expected]
    formatter = EventFormatter()
    assert [formatter.line(event) for event in history.sorted()][-1].endswith(expected)


def test_unverified_resume_leaves_the_lost_updates_unknown():
    history = restarted(trained()).at(400, Kind.PHASE, 0, attempt=2, phase="resumed", source="disk", source_step=None)
    sample(resumed(history, None), 402, 21, attempt=2, first_step=21)
    assert training.lines(summary(history))[0].endswith("updates lost: unknown")


def node_lost():
    return trained().at(341, Kind.AGENT_LOST, 0, step=1, index=0, host="node1").ranks(350, 0, 2)


def after_one_step():
    history = sample(resumed(restarted(trained()), 30), 402, 31, 2, first_step=31, stride=None)
    return restarted(history, 403, 3).at(406, Kind.PHASE, 0, attempt=3, phase="healed", source="disk", source_step=31)


def second_node_lost():
    history = sample(resumed(restarted(trained()), 30), 402, 35, 2, first_step=31)
    history.at(403, Kind.AGENT_LOST, 0, step=1, index=0, host="node1").ranks(405, 0, 3)
    return history.at(406, Kind.PHASE, 0, attempt=3, phase="healed", source="disk", source_step=35)


CASES = {
    "failed again after one step": (lambda: after_one_step().progressed(407, 0, 3), "0"),
    "one of two restarts observed": (second_node_lost, "0 in 1 restart, otherwise unknown"),
    "not resumed yet": (lambda: trained().killed(341, 0), "unknown"),
    "resumed at the same step": (lambda: resumed(restarted(trained()), 30), "0"),
    "its own checkpoint": (lambda: sample(resumed(restarted(trained()), None), 402, 28, 2, first_step=26), "5"),
    "no steps reported": (lambda: resumed(restarted(trained()), None), "unknown"),
    "every tenth step reported": (lambda: resumed(restarted(trained(stride=10)), 20), "at least 10"),
    "last reports lost": (lambda: resumed(node_lost(), 30), "unknown"),
    "failed again while starting": (lambda: resumed(restarted(restarted(trained()), 350, 3), 20, 3), "10"),
}


@pytest.mark.parametrize("case", CASES)
def test_lost_updates_are_observed_or_unknown(case):
    history, expected = CASES[case]
    result = summary(history())
    assert result.lost.describe() == f"updates lost: {expected}"
    assert training.to_json(result)["updates_lost"] == (int(expected) if expected.isdigit() else None)


def test_rollback_of_all_torchft_replicas_counts_once():
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).joins(1, replica).progressed(2, replica)
        for step in range(1, 11):
            history.commit(2 + step, replica, step)
        history.killed(13, replica).cleared(14, replica).ranks(15, replica, 2).joins(16, replica, 2)
        history.commit(20, replica, 7, attempt=2)
    assert summary(history).lost == (4, True, 0)
    assert "updates lost: 4" in training.lines(summary(history))[0]


def test_relaunch_with_another_layout_is_startup_and_no_failure():
    history = History(2).launch(0.1, 0).launch(0.1, 1).ranks(0.5, 0).ranks(0.5, 1)
    one_replica = {**history.events[0].data, "replicas": [["node1", "node2"]], "relaunched": True}
    history.at(20, Kind.RUN_STARTED, **one_replica).launch(21, 0, 2).ranks(22, 0, 2).progressed(40, 0, 2)
    sample(history, 40, 1, attempt=2)

    result = report.compute(Ledger(history.sorted()))
    assert training.lines(result.training) == ["training step 1 of 100, loss 2.5000"]
    assert not result.was_interrupted
    assert result.goodput.startup == 40
    job_log = list(map(EventFormatter().line, history.sorted()))
    assert "   20.0s  run titan in job 4711 relaunched on 2 nodes" in job_log


def test_report_of_an_active_run_is_as_recent_as_status(tmp_path):
    state = {"t": T0 + 380, "replicas": [{"id": 0, "state": "TRAINING", "attempt": 1, "step": 50, "loss": 1.5}]}
    result = report.of_run(write_run(tmp_path, trained().sorted(), state))
    assert training.lines(result.training) == ["training step 50 of 100, ETA 1 min 40 s, loss 1.5000"]


def silent_loop_restarted(resumed_at):
    """A loop with keep() that reports no steps fails after 60 s, and saves step 26 just in time."""
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0).killed(61, 0, age=0.0)
    history.at(61.5, Kind.JIT_ENDED, 0, attempt=1, complete=True, step=26).cleared(62, 0).ranks(63, 0, 2, "in place")
    history.at(64, Kind.PHASE, 0, attempt=2, rank=0, phase="healed", source="jit", source_step=resumed_at)
    return history.progressed(65, 0, 2)


@pytest.mark.parametrize(("resumed_at", "seconds_lost"), [(26, 0), (10, 60)])
def test_time_before_a_just_in_time_checkpoint_is_not_lost(resumed_at, seconds_lost):
    goodput = report.compute(Ledger(silent_loop_restarted(resumed_at).sorted())).goodput
    assert goodput.lost == pytest.approx(seconds_lost, abs=0.1)


def test_optimizer_steps_since_a_restart_are_not_the_training_step(tmp_path):
    def leading_step(history, attempt):
        state = {"t": T0 + 70, "replicas": [{"id": 0, "state": "TRAINING", "attempt": attempt, "step": 14}]}
        return report.of_run(write_run(tmp_path / str(attempt), history.sorted(), state)).training.step

    assert leading_step(History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0), 1) == 14
    assert leading_step(silent_loop_restarted(26), 2) is None


def test_report_of_a_finished_run_has_the_counted_optimizer_steps(tmp_path):
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0).done(9, 0).ended(10)
    state = {"t": T0 + 11, "replicas": [{"id": 0, "state": "DONE", "attempt": 1, "step": 40}]}
    assert report.of_run(write_run(tmp_path, history.sorted(), state)).training.step == 40


@pytest.mark.parametrize(("of_run", "of_script"), [(3, 1), (1, 3)])
def test_peers_that_need_all_replicas_have_not_kept_training(of_run, of_script):
    start, *events, end = healed_run()
    start = replace(start, data={**start.data, "min_replicas": of_run})
    member = Event(T0, Kind.MEMBER, 0, {"attempt": 1, "id": "replica_0", "min_replica_size": of_script})
    [line] = recovery_lines(Ledger([start, *events, member, end]))
    assert line.startswith("1 failure: replica 2 recovered in 3.7 s (details")


def test_replicas_end_with_a_conclusion_and_one_count_of_lost_work(tmp_path):
    assert exit_summary(write_run(tmp_path, healed_run()), 0) == [
        "1 failure: replica 2 recovered in 3.7 s, while the other replicas kept training (details: `slurm-ft report`)",
        "trained 57 of 60 planned replica batches (95.0 %), 58368 of 61440 tokens",
        "  missing because a replica was absent or a step failed: 3",
    ]
    assert recovery_lines(Ledger(failed_run()))[0].startswith("2 failures: 0 recovered")
    progress = Event(T0 + 40, Kind.PROGRESS, 0, {"attempt": 1, "step": 20})
    *_, line = map(EventFormatter().line, [*healed_run()[:-1], progress])
    assert line.endswith("training step 20")


@pytest.mark.parametrize("is_done", [False, True])
def test_views_end_with_the_statement_of_protection(tmp_path, is_done):
    statement = "protection: 1 rank trains one model."
    history = trained().at(2, Kind.PROTECTION, lines=[statement])
    paths = write_run(tmp_path, (history.ended(400) if is_done else history).sorted())
    status = CliRunner().invoke(cli, ["status", str(paths.root)]).stdout
    assert "DONE" in status and statement not in status if is_done else status.splitlines()[-1] == statement
    assert report.lines(report.of_run(paths))[-1] == statement
    html = page.of_run(paths)
    assert html.index(statement) > html.index("Is the run healthy?")


@pytest.mark.parametrize(("code", "is_known"), [(0, True), (143, True), (None, False)])
def test_job_that_is_refused_at_its_start_loses_no_update(code, is_known):
    history = History(1).launch(0.1, 0).ranks(0.5, 0).joins(0.6, 0).progressed(1, 0).commit(2, 0, 0)
    if code is not None:
        history.ended(3, code)
    history.at(10, Kind.RUN_STARTED, **history.events[0].data | {"job_id": "4712"})
    history.at(10.1, Kind.NOTE, text="resuming from the checkpoint of step 1", resume=True)
    history.launch(11, 0, 2).ranks(12, 0, 2).killed(13, 0, 2).ended(14, 93)

    result = report.compute(Ledger(history.sorted()))
    assert result.training.lost.is_none == is_known
    assert "at the start of job 4712:" in report.lines(result)


@pytest.mark.parametrize(
    ("source", "first_step", "protected", "is_advised"),
    [("none", None, False, True), (None, 1, False, True), (None, 21, False, False), ("none", 1, True, False)],
)
def test_start_from_scratch_gets_advice_unless_the_run_is_protected(source, first_step, protected, is_advised):
    history = restarted(trained().at(2, Kind.PROTECTION, protected=protected))
    history.at(344, Kind.PROGRESSED, 0, attempt=2, source=source)
    sample(history, 400, 40, attempt=2, first_step=first_step)
    assert (HOW_TO_KEEP_STEPS in report.compute(Ledger(history.sorted())).advice) == is_advised

"""The account of a run: what has reached the model, and what failures have cost."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.metrics import RunMetrics
from slurm_ft.observe.participation import participants
from slurm_ft.observe.render.page import failure_cost
from slurm_ft.observe.summary import data_lines
from slurm_ft.observe.work import Skipped, Work
from tests.support.histories import T0, History, long_run, write_run


def history(exact, again=False, skipped_step=None, retries=None):
    """Ten steps, each reported after its commit. Replica 1 dies in step 4, and is healed in step 7."""
    h = History(2)
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(2.0, replica).progressed(5.0, replica)
    h.at(3, Kind.DATA_MODE, 0, attempt=1, exact=exact, skipped_step=skipped_step, retries=retries)
    for step in range(10):
        h.commit(10 + step, 0, step, lost=1, again=again and step == 4)
        if not 4 <= step < 7:
            h.commit(10 + step, 1, step, attempt=1 if step < 4 else 2, lost=1)
    h.killed(13.3, 1).commit(13.5, 0, 4, committed=False, lost=1).cleared(13.6, 1).ranks(14, 1, 2)
    h.at(16.9, Kind.PHASE, 1, attempt=2, rank=0, phase="healed", source="peer", source_step=7)
    h.at(19.5, Kind.PROGRESS, 0, attempt=1, step=10)
    return h


def run(**options):
    return report.compute(Ledger(history(**options).sorted()))


def test_last_lines_prefer_the_programs_own_count():
    h = history(exact=False)
    estimate, _ = data_lines(Ledger(h.sorted()))
    assert estimate.startswith("trained 16 of 20 planned replica batches (80.0 %), ")
    h.at(19.6, Kind.BATCHES, 0, attempt=1, trained=17, skipped=0, taken_over=2)  # as in release 0.4.0
    assert data_lines(Ledger(h.sorted())) == [
        "trained 17 of 20 planned replica batches (85.0 %), 17408 of 20480 tokens",
        "  missing because a replica was absent or a step failed: 3",
        "  among the 17, taken over from the data of absent replicas: 2",
        "  repeated because of failures: 0",
    ]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"exact": False}, Skipped(16, 4, 1)),
        ({"exact": False, "again": True}, Skipped(16, 4, 0)),
        ({"exact": False, "retries": True}, Skipped(16, 4, 0)),
        ({"exact": True}, Skipped(20, 0, 0)),
        ({"exact": True, "skipped_step": 2}, Skipped(18, 0, 2)),
    ],
)
def test_skipped_batches(options, expected):
    result = run(**options)
    assert result.skipped == expected
    assert any(line.startswith("skipped data") for line in report.lines(result)) == bool(expected.failed)


def test_step_of_a_heal_counts_if_the_donor_reports_it_late():
    events = history(exact=True).sorted()
    late = [each for each in events if each.kind is Kind.COMMIT and each.replica == 0 and each.data["step"] >= 7]
    work = Ledger([each for each in events if each not in late] + late).work
    assert (work.batches, work.planned_batches) == (20, 20)


@pytest.mark.parametrize(("exact", "trained"), [(True, 20), (False, 16)])
def test_steps_before_a_heal_count_if_the_donor_reports_them_late(exact, trained):
    events = history(exact=exact).sorted()
    late = [each for each in events if each.kind is Kind.COMMIT and each.replica == 0 and each.data["step"] >= 5]
    work = Ledger([each for each in events if each not in late] + late).work
    assert (work.batches, work.planned_batches) == (trained, 20)


def test_step_that_is_reported_after_its_commit_counts():
    assert run(exact=True).steps == report.StepTotals(10, 10, "training")


class Intervals(History):
    """DiLoCo with ten steps of one second and 100 tokens between commits. It starts training at 10 s."""

    def __init__(self, replicas=2):
        super().__init__(replicas)
        self.t = 0.0
        self.step = 0
        self.quorum = 1
        self.attempts = dict.fromkeys(range(replicas), 1)
        self.uncounted = {}  # the steps that a replica's token counter lacks
        self._start()

    def _start(self):
        for replica, attempt in self.attempts.items():
            self.launch(self.t + 1, replica).ranks(self.t + 2, replica, attempt).joins(self.t + 3, replica, attempt)
            self.at(self.t + 3, Kind.MEMBER, replica, attempt=attempt, id=str(replica))
        self.t += 10
        self.at(self.t, Kind.PROGRESS, 0, attempt=self.attempts[0], step=10 * self.step + 1)

    def train(self, intervals=1, seconds=10, committed=True, **more):
        for _ in range(intervals):
            self.t += seconds
            steps = 10 * (self.step + 1)
            for replica, attempt in self.attempts.items():
                tokens = 100 * (steps - self.uncounted.get(replica, 0))
                data = {"train_step": steps, "tokens": tokens, "quorum_id": self.quorum, "lost": 10} | more
                self.commit(self.t, replica, self.step, attempt, committed, **data)
            self.step += committed
            self.quorum += not committed
        return self

    def kill(self, replica=1):
        self.quorum += 1
        return self.killed(self.t + 2, replica, self.attempts.pop(replica), age=0.0).cleared(self.t + 2.1, replica)

    def rejoin(self, replica=1):
        """The next vote heals the replica."""
        self.quorum += 1
        self.attempts[replica] = 2
        self.ranks(self.t + 3, replica, 2, "in place").joins(self.t + 4, replica, 2)
        self.at(self.t + 5, Kind.PROGRESS, replica, attempt=2, step=1, tokens=100)
        healed = {"phase": "healed", "source": "peer", "source_step": self.step}
        return self.at(self.t + 9, Kind.PHASE, replica, attempt=2, rank=0, **healed)

    def requeue(self, step, replicas=2, records_end=True):
        if records_end:
            self.ended(self.t, 75)
        self.t += 1000
        self.at(self.t, Kind.RUN_STARTED, **History(replicas, session="b").events[0].data)
        self.step = step
        self.quorum = 1
        self.attempts = dict.fromkeys(range(replicas), 3)
        self._start()
        return self

    @property
    def report(self):
        return report.compute(Ledger(self.sorted()))

    @property
    def work(self):
        return self.report.training.work


def batches(trained, planned):
    return Work(100 * trained, 100 * planned, trained, planned)


@pytest.mark.parametrize("uncounted", [0, 50], ids=["donor's counter", "new counter"])
@pytest.mark.parametrize("retried", [False, True])
def test_a_healed_replica_adds_only_its_own_work(uncounted, retried):
    h = Intervals().train(3).kill().train().rejoin()
    h.uncounted[1] = uncounted
    h.train(int(retried), committed=False).train(again=retried).train(45)
    assert h.work == batches(980, 1000)
    assert h.report.incidents[0].lost == 0
    assert "trained 980 of 1000 planned replica batches (98.0 %), 98000 of 100000 tokens" in report.lines(h.report)


def test_a_dropped_interval_and_a_replica_that_never_returns():
    h = Intervals().train(3).kill().train(committed=False).train(4)
    assert h.work == batches(100, 140)
    assert h.report.incidents[0].lost == 10


@pytest.mark.parametrize("replicas", [1, 2, 3])
def test_a_rollback_takes_work_back_and_the_counter_waits(replicas, tmp_path):
    h = Intervals().train(40).requeue(30, replicas, records_end=False).train()
    assert h.work == batches(600 + 10 * replicas, 600 + 10 * replicas)
    assert h.report.goodput.lost == pytest.approx(200)
    [counter] = RunMetrics(write_run(tmp_path / "run", h.sorted())).read(T0)["slurm_ft_training_tokens_total"]
    assert counter.value == 80000
    assert h.train(29).work.tokens == 60000 + 30000 * replicas


def test_a_rollback_makes_up_for_an_absence():
    assert Intervals().train(3).kill().train(3).requeue(2).train(4).work == batches(120, 120)


def test_a_commit_that_only_a_dead_replica_has_seen_is_not_in_the_model():
    h = Intervals().train(3)
    h.commit(h.t + 1, 1, 3, lost=10, train_step=40, tokens=4000)
    assert h.kill().train(3).work == batches(90, 120)


def test_a_first_commit_before_the_checkpoint_is_loaded_undoes_nothing():
    h = Intervals().train(5).requeue(0).train(lost=1, train_step=1)
    h.step = 5
    assert h.train(2).work == batches(140, 140)


def test_a_checkpoint_without_the_sync_step_undoes_nothing():
    assert Intervals().train(5).requeue(0).train(train_step=60, tokens=6000).work == batches(120, 120)


def test_a_short_last_interval():
    assert Intervals().train(30).train(lost=3, train_step=303, tokens=30300).work == batches(606, 606)


def test_commits_continue_from_the_count_of_titan():
    h = Intervals().train(3)
    count = {"attempt": 1, "tokens": 5500, "planned_tokens": 6000, "step_tokens": 200}
    h.at(h.t, Kind.BATCHES, 0, **count)
    h.events.append(h.events.pop(-2))  # the peer's commit arrives later
    assert h.at(h.t, Kind.BATCHES, 1, **count).train(2).work == batches(95, 100)


def test_a_replica_is_down_until_its_first_commit_and_survivors_lose_their_stalls():
    h = Intervals().train(5).kill().train(seconds=13).train().rejoin().train(seconds=14).train(5)
    goodput = h.report.goodput
    assert (goodput.useful, goodput.stalled, goodput.lost, goodput.away) == pytest.approx((230, 7, 9, 35))
    assert participants(Ledger(h.sorted()))[:3] == [(T0 + 10, 2), (T0 + 62, 1), (T0 + 97, 2)]


def test_the_wait_for_a_retry_is_lost_also_without_an_incident():
    goodput = Intervals().train(5).train(seconds=70, committed=False).train(seconds=1, again=True).report.goodput
    assert (goodput.useful, goodput.lost) == pytest.approx((120, 122))


def test_compilation_and_a_slow_step_are_no_cost_of_a_failure():
    h = Intervals().train(seconds=300).train(5).kill().rejoin().train(5).train(seconds=100)
    assert (h.report.goodput.waiting, h.report.advice) == (pytest.approx(160), ())
    assert failure_cost(h.report).headline == "1.0 % of the training time"


def test_survivors_keep_a_step_that_is_retried_after_the_incident_has_closed():
    h = Intervals().train(3).kill().train(committed=False)
    h.ranks(h.t + 1, 1, 2, "in place").killed(h.t + 2, 1, 2).train(again=True)
    assert [incident.lost for incident in h.report.incidents] == [0, 0]


def test_survivors_keep_a_step_that_was_retried_before_the_detection():
    h = Intervals().train(3)
    del h.attempts[1]
    h.train(committed=False).train(again=True).killed(h.t + 1, 1, age=19, hung=True)
    assert h.report.incidents[0].lost == 0


def test_two_failures_do_not_both_pay_for_one_interval():
    h = Intervals(3).train(3).kill(1).kill(2).train(committed=False).train()
    assert sum(incident.lost for incident in h.report.incidents) == 10


def test_a_commit_from_before_a_failover_does_not_end_it():
    h = Intervals().train(3)
    h.at(65, Kind.HEAD_STARTED, host="node2", before="node1", silence=25.0).at(66, Kind.ADOPTED)
    h.commit(66.5, 0, 3, age=25.5).commit(69, 0, 4)
    assert h.report.incidents[0].recovery_seconds == pytest.approx(29)


def test_batched_commits_of_a_long_run():
    result = report.compute(Ledger(long_run(4, 3000, 3)))
    assert result.tokens == 4096 * sum(row.committed for row in result.status.replicas)


def test_a_rollback_without_torchft(tmp_path):
    h = History(1).launch(0.1, 0).ranks(0.5, 0).at(5, Kind.PROGRESS, 0, attempt=1, step=9, tokens=900)
    h.killed(6, 0).cleared(7, 0).ranks(8, 0, 2).at(9, Kind.PROGRESS, 0, attempt=2, step=6, tokens=600)
    [counter] = RunMetrics(write_run(tmp_path / "run", h.sorted())).read(T0)["slurm_ft_training_tokens_total"]
    assert (Ledger(h.sorted()).work.tokens, counter.value) == (600, 900)


def test_the_job_log_hides_the_steps_that_a_heal_discards():
    lines = filter(None, map(EventFormatter().line, Intervals().train(3).kill().rejoin().sorted()))
    assert sum("training step 1" in line and "commit" not in line for line in lines) == 1


def test_the_wait_for_a_vote_that_fails_is_a_stall():
    result = Intervals().train(5).kill().train(seconds=70, committed=False).train().report
    assert (result.goodput.stalled, result.goodput.lost) == pytest.approx((60, 72))


def test_a_loop_that_reports_each_step_after_its_commit():
    h = Intervals().train(lost=9, train_step=9, tokens=900)
    h.quorum += 1  # keeps the first commit from being merged with the next
    for step in (19, 29, 39):
        h.train(train_step=step, tokens=100 * step)
    assert (h.work.batches, h.work.planned_batches) == (80, 80)


def test_replicas_that_fail_together_are_no_survivors():
    h = Intervals().train(3).kill(0).kill(1).rejoin(0).rejoin(1).train()
    assert [incident.survivor_commits for incident in h.report.incidents] == [0, 0]


def test_the_advice_after_a_rollback_is_about_checkpoints():
    [advice] = Intervals().train(20).kill().requeue(2, records_end=False).train(5).report.advice
    assert advice.endswith("save checkpoints more often")


def test_no_counter_falls_when_a_stall_becomes_a_hang(tmp_path):
    def causes(name):
        samples = RunMetrics(write_run(tmp_path / name, h.sorted())).read(T0)["slurm_ft_incidents_total"]
        return [sample.labels["cause"] for sample in samples if sample.value]

    h = Intervals().train(3).at(100, Kind.NOTE, 1, attempt=1, left_out=True)
    assert causes("stalled") == []
    h.killed(200, 1, hung=True)
    assert causes("hung") == ["hang"]


def test_a_run_without_failures_loses_nothing_after_its_last_commit():
    h = Intervals().train(5).at(65, Kind.PROGRESS, 0, attempt=1, step=50).done(66, 0).done(66, 1).ended(67)
    assert h.report.goodput.lost == 0

"""A quorum goes on without a stalled replica, long before that is restarted. All timeouts are the defaults."""

from dataclasses import replace
from itertools import pairwise

import pytest

pytest.importorskip("torchft")

from slurm_ft.agent.work_watch import FinishWatch
from slurm_ft.core import notes
from slurm_ft.core.events import Kind
from slurm_ft.core.notes import Topic
from slurm_ft.core.results import NO_RESULT
from slurm_ft.core.run_end import FIRST_UNFINISHED
from slurm_ft.core.spec import Lighthouse
from slurm_ft.observe import training as summary
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import from_ledger
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.search import FOR_GOOD, HANG_PERIOD, Plan, draw, plan_of, play, with_hangs
from tests.simulations.virtual.replicas.training import Delay, Script

SCRIPT = Script(replicas=2, steps=18, step_seconds=2.0, default_timeouts=True, counts_updates=True, reports_total=True)
"""With two replicas, the Lighthouse never goes on by itself: one of them is no majority."""
STEP = 12
HANG = Delay(1, STEP, FOR_GOOD, in_passes=True)
PAUSE = Delay(1, STEP, 80.0)


def run(*delays, strikes=(), code=0, **options):
    training = play(1, Plan(replace(SCRIPT, delays=delays, **options), list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    assert training.code == code or "stop" in training.faults.injected
    return training


def stalls(training):
    """Returns the long pauses between the run's commits."""
    pairs = pairwise(sorted(training.judge.committed_at.values())[1:])
    return [later - earlier for earlier, later in pairs if later - earlier > 20]


def last_line(training):
    return training.cluster.events(Kind.RUN_ENDED)[0].data["why"]


def noted(training, topic):
    return [event for event in training.cluster.events(Kind.NOTE) if notes.topic(event) is topic]


def replay(training, until=float("inf")):
    ledger = Ledger()
    for event in training.cluster._read_log():
        if event.t <= until:
            ledger.add(event)
    return ledger


def incidents(training):
    return [(each.replica, each.cause, each.outcome) for each in replay(training).incidents.all]


@pytest.mark.parametrize("seed", range(0, 4 * HANG_PERIOD, HANG_PERIOD))
def test_random_hangs(seed):
    play(seed, with_hangs(seed + seed_offset(), draw(seed + seed_offset())))


@pytest.mark.parametrize(("loop", "nodes"), [("optimizer", 2), ("torchft", 1), ("titan", 2), ("titan-diloco", 1)])
def test_peer_goes_on_after_a_minute(loop, nodes):
    (stall,) = stalls(run(HANG, loop=loop, nodes=nodes))
    assert 60 < stall < 75


def test_two_replicas_hang():
    (stall,) = stalls(run(HANG, HANG._replace(replica=2), replicas=3))
    assert 60 < stall < 75


def test_slow_steps_extend_the_wait_but_not_the_restart():
    training = run(HANG, step_seconds=9.0, steps=30)
    assert 180 < stalls(training)[0] < 200
    (failure,) = training.cluster.events(Kind.RANK_FAILED)
    assert 300 < failure.data["age"] < 310
    assert incidents(training) == [(1, "hang", "healed")]


def test_woken_replica_heals_and_is_awaited_from_then_on():
    training = run(PAUSE, PAUSE._replace(step=30), steps=34, strikes=[Strike("kill controller", "begins step 28")])
    first, second = stalls(training)
    assert first < 70 and second > PAUSE.seconds
    assert "report_phase" in noted(training, Topic.WOKEN)[0].data["text"]
    assert incidents(training) == [(1, "left out", "healed")]
    assert not training.judge.exempted


@pytest.mark.parametrize(
    "strike", [Strike("kill controller"), Strike("kill lighthouse"), Strike("kill node", host="head")]
)
def test_replica_stays_left_out_after(strike):
    strikes = [strike._replace(anchor=f"begins step {STEP + 3}")]
    # The head's node takes a replica with it. Half of the replicas hang, or the Lighthouse would go on by itself.
    hangs = [HANG, HANG._replace(replica=2)] if strike.host else [HANG]
    training = run(*hangs, replicas=2 * len(hangs), strikes=strikes)
    first, *later = stalls(training)
    assert first > 60 and all(stall < 40 for stall in later)
    assert len(noted(training, Topic.LEFT_OUT)) == len(hangs)
    assert not noted(training, Topic.WOKEN)


@pytest.mark.parametrize(("loop", "step"), [("optimizer", STEP), ("torchft", STEP), ("torchft", SCRIPT.steps - 1)])
def test_it_does_not_hold_the_job_after_the_training(loop, step, monkeypatch):
    spins = property(lambda watch: watch.is_started, lambda *_: None)
    monkeypatch.setattr(FinishWatch, "works", spins, raising=False)
    events = run(Delay(0, step, FOR_GOOD), loop=loop, reports_total=False, code=int(loop == "torchft")).cluster.events
    (failure,) = events(Kind.RANK_FAILED)
    assert 300 < failure.data["age"] < 305
    assert (NO_RESULT if loop == "torchft" else FIRST_UNFINISHED) in events(Kind.RUN_ENDED)[0].data["why"]


@pytest.mark.parametrize("loop", ["torchft", "diloco"])
def test_only_writer_that_wakes_after_its_peer_has_finished_writes_the_result(loop):
    training = run(Delay(0, STEP, 200.0), loop=loop)
    assert training.disk[training.final_path].step == SCRIPT.steps
    assert "replica 0 has trained the last 6 sync steps again" in last_line(training)


@pytest.mark.parametrize("write_seconds", [0.5, 200.0])
def test_replica_0_trains_no_second_model_beside_that_of_its_peer(write_seconds):
    training = run(Delay(0, STEP, 200.0), loop="torchft", peers_write=True, write_seconds=write_seconds)
    assert list(training.disk) == [f"{training.final_path}-1"]
    assert not training.cluster.events(Kind.COMMIT, 0, step=STEP, committed=True)
    assert FIRST_UNFINISHED in last_line(training)


@pytest.mark.parametrize("minimum", [{"min_replicas": 2}, {"min_replica_size": 2}])
def test_only_writer_that_misses_the_last_quorum_and_gets_no_other_is_stopped(minimum):
    training = run(Delay(0, SCRIPT.steps - 1, 30.0), loop="diloco", replicas=3, step_seconds=0.4, code=1, **minimum)
    (ended,) = training.cluster.events(Kind.RUN_ENDED)
    assert NO_RESULT in ended.data["why"]
    assert ended.t - training.cluster.events(Kind.RANK_DONE)[0].t < 15
    assert not training.cluster.events(Kind.RANK_FAILED)


def test_stop_saves_without_it():
    training = run(HANG, strikes=[Strike("stop", "is delayed")], steps=30)
    (ended,) = training.cluster.events(Kind.SAVE_ENDED, complete=True)
    assert ended.t - training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)[0].t < 5


def test_stop_does_not_wait_for_a_replica_that_the_join_timeout_has_left_out():
    # With such slow steps, the join timeout ends the wait before the log names the replica.
    options = {"replicas": 3, "steps": 200, "step_seconds": 5.0, "save_within": 300.0}
    training = run(HANG, strikes=[Strike("stop", "is delayed")], **options)
    assert not noted(training, Topic.LEFT_OUT)
    (ended,) = training.cluster.events(Kind.SAVE_ENDED, complete=True)
    assert ended.t - training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)[0].t < 15


def test_status_says_who_waits_for_whom():
    training = run(HANG)
    (note,) = noted(training, Topic.AWAITED)
    ledger = replay(training, note.t)
    status = from_ledger(ledger, note.t - note.data["age"] + 50)
    assert status.stalls == ("replica 0 waits for replica 1: no progress for 50 s",)
    assert summary.summarize(ledger, status).eta is None


@pytest.mark.parametrize(
    ("delays", "options"),
    [
        pytest.param([PAUSE._replace(phase="eval")], {}, id="announced"),
        pytest.param([PAUSE._replace(seconds=110.0), PAUSE._replace(replica=0)], {}, id="shared"),
        pytest.param([PAUSE._replace(step=SCRIPT.steps - 1)], {}, id="last step"),
        pytest.param([PAUSE], {"min_replicas": 2}, id="needed"),
    ],
)
def test_pause_is_awaited(delays, options):
    assert not incidents(run(*delays, **options))


@pytest.mark.parametrize("own", [{"lighthouse": Lighthouse(join_timeout_ms=100_000)}, {"hang_after": 0.0}])
def test_own_timeout_holds(own, monkeypatch):
    spec = SCRIPT.spec()
    monkeypatch.setattr(Script, "spec", lambda _: replace(spec, policy=replace(spec.policy, **own)))
    assert not incidents(run(PAUSE))


def test_rank_that_freezes_while_it_waits_for_a_quorum_is_restarted():
    freeze = Strike("freeze rank", "is delayed", skips=10**6, host="node0", seconds=FOR_GOOD)
    training = run(PAUSE._replace(seconds=30.0), strikes=[freeze], step_seconds=9.0, steps=50)
    assert incidents(training) == [(0, "hang", "healed")]


def test_replicas_that_hang_together_after_the_end_are_stopped_together():
    """A new controller does not know that the peers have waited for them."""
    cluster = play(9_500_694, plan_of(9_500_694)).cluster
    first, second = cluster.events(Kind.RANK_FAILED, hung=True)
    assert second.t - first.t < 5

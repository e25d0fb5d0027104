"""A pause is no failure. With the default timeouts, judge.py checks that no run restarts or heals needlessly."""

from dataclasses import replace

import pytest

pytest.importorskip("torchft")

from slurm_ft.controller.agents import UNREACHABLE_TIMEOUT
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Lighthouse
from tests.simulations.virtual import faults
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.kernel import sleep
from tests.simulations.virtual.replicas import loops
from tests.simulations.virtual.replicas.search import (
    FOR_GOOD,
    HEALTHY_PERIOD,
    Plan,
    draw,
    play,
    with_bad_mount,
    without_faults,
)
from tests.simulations.virtual.replicas.training import Delay, Script, replicating, with_policy

SCRIPT = Script(steps=18, step_seconds=0.5, default_timeouts=True, counts_updates=True, is_healthy=True)
STEP = 12
EVALUATION = Delay(0, STEP, 100.0, "eval")
STRIKE_AFTER = 40.0
"""By then the join timeout has expired."""


def run(*delays, strikes=(), **options):
    training = play(1, Plan(replace(SCRIPT, delays=delays, **options), list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    return training


def strike_during_hold(monkeypatch, kind, host=""):
    monkeypatch.setattr(faults, "MAX_DELAY", STRIKE_AFTER)
    return [Strike(kind, "is delayed", skips=10**6, host=host)]


def longest_stall(training):
    return max(training.judge.stalls()[1:])


def heals(training):
    events = training.cluster.events(Kind.PHASE, source="peer")
    return [event.replica for event in events if event.data["source_step"] >= STEP]


@pytest.mark.parametrize("seed", range(0, 3 * HEALTHY_PERIOD, HEALTHY_PERIOD))
def test_random_pauses(seed):
    play(seed, without_faults(seed + seed_offset(), draw(seed + seed_offset())))


@pytest.mark.parametrize(("loop", "in_passes"), [("optimizer", False), ("titan", True)])
def test_shared_pause_costs_nothing(loop, in_passes):
    training = run(*(Delay(each, STEP, 330.0 - 10 * each, in_passes=in_passes) for each in range(3)), loop=loop)
    assert (training.cluster.attempts(), heals(training)) == ([1, 1, 1], [])


@pytest.mark.parametrize(("loop", "in_passes"), [("optimizer", False), ("titan", True)])
def test_long_skew_after_a_shared_pause_costs_a_heal_but_no_restart(loop, in_passes):
    delays = (Delay(each, STEP, 420.0 if each == 1 else 300.0, in_passes=in_passes) for each in range(3))
    training = run(*delays, loop=loop, steps=70, step_seconds=2.0)
    assert (training.cluster.attempts(), heals(training)) == ([1, 1, 1], [1])


@pytest.mark.usefixtures("exact_seed")
def test_pause_that_begins_before_the_peer_has_started_costs_nothing():
    delays = Delay(1, 0, 2.0), Delay(0, 4, 1151.0), Delay(1, 4, 1131.0)
    training = run(*delays, replicas=2, steps=9, step_seconds=0.2)
    assert training.cluster.events(Kind.PHASE, 1, source="peer", source_step=4), "it has joined only after the pause"
    assert training.cluster.attempts() == [1, 1]


def test_hang_in_a_shared_pause_is_timed_from_its_end():
    delays = Delay(0, STEP, 100.0), Delay(1, STEP, FOR_GOOD)
    training = run(*delays, replicas=2, min_replicas=2, is_healthy=False)
    (failure,) = training.cluster.events(Kind.RANK_FAILED)
    assert failure.replica == 1
    assert 395 < failure.data["age"] < 410


def test_copy_for_a_checkpoint_is_awaited():
    assert not heals(run(save_every=STEP, write_seconds=20.0))


@pytest.mark.parametrize(("loop", "replicas"), [("optimizer", 5), ("diloco", 3)])
def test_evaluation_is_awaited_in_the_same_process_group(loop, replicas):
    training = run(EVALUATION, loop=loop, replicas=replicas)
    assert len({state.quorum.id for state in training.judge.committed_at if state.step >= STEP}) == 1
    assert training.disk[training.final_path].step == SCRIPT.steps


@pytest.mark.parametrize("kind", ["kill controller", "kill lighthouse"])
def test_evaluation_is_still_awaited_after(kind, monkeypatch):
    training = run(EVALUATION, strikes=strike_during_hold(monkeypatch, kind))
    assert not heals(training)
    assert training.exported


@pytest.mark.parametrize("replicas", [2, 3])
def test_peers_outlast_an_evaluation_that_hangs(replicas):
    options = {"default_timeouts": False, "has_short_join": False, "is_healthy": False}
    training = run(EVALUATION._replace(seconds=FOR_GOOD), replicas=replicas, steps=40, **options)
    (failure,) = training.cluster.events(Kind.RANK_FAILED)
    assert (failure.replica, round(failure.data["age"], -1)) == (0, 10 * SCRIPT.hang_after)
    assert longest_stall(training) > 10 * SCRIPT.hang_after


@pytest.mark.parametrize("kind", ["kill rank", "kill node"])
def test_replica_that_dies_in_its_evaluation_is_left_at_once(kind, monkeypatch):
    training = run(EVALUATION._replace(replica=2), strikes=strike_during_hold(monkeypatch, kind, "node2"))
    limit = UNREACHABLE_TIMEOUT + 1 if kind == "kill node" else 3
    assert STRIKE_AFTER < longest_stall(training) < STRIKE_AFTER + limit


@pytest.mark.parametrize(("phase", "seconds"), [("eval", 298.0), ("checkpoint", 400.0)])
def test_a_phase_does_not_count_against_the_next_step(phase, seconds):
    training = run(Delay(0, 6, seconds, phase), steps=8, step_seconds=8.0, min_replicas=3)
    assert training.code == 0 and not training.cluster.events(Kind.RANK_FAILED)


def test_hang_after_an_evaluation_is_not_awaited_for_as_long():
    training = run(EVALUATION, Delay(0, STEP, FOR_GOOD), is_healthy=False)
    assert 100 < longest_stall(training) < 130


@pytest.mark.parametrize("replicas", [2, 3])
def test_stop_does_not_wait_for_an_evaluation(replicas):
    training = run(EVALUATION, strikes=[Strike("stop", "is delayed")], replicas=replicas, steps=100)
    (saved,) = training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)
    assert saved.t - training.cluster.events(Kind.STOP_REQUESTED)[0].t < 10


def test_short_stop_does_not_wait_for_the_join_timeout():
    options = {"steps": 200, "save_within": 30.0, "write_seconds": 12.0, "is_healthy": False}
    training = run(Delay(1, STEP, 40.0), strikes=[Strike("stop", "is delayed")], **options)
    assert training.cluster.events(Kind.CHECKPOINT_ENDED, complete=True)


def test_next_commit_ends_an_evaluation(monkeypatch):
    report_phase = loops.progress.report_phase
    monkeypatch.setattr(loops.progress, "report_phase", lambda phase: phase == "train" or report_phase(phase))
    training = run(Delay(1, 5, 1.0, "eval"), Delay(1, STEP, FOR_GOOD), is_healthy=False)
    assert longest_stall(training) < 25


def test_replica_that_wants_a_step_more_than_its_finished_peer_does_not_hold_the_job():
    script = replace(SCRIPT, replicas=2, min_replicas=2, loop="torchft", delays=(Delay(1, 16, 0.1, ends_loop=True),))
    with replicating(1, script) as training:
        training.cluster.wait(90.0)
        (failure,) = training.cluster.events(Kind.RANK_FAILED)
        assert "its peers have finished and --min-replicas is 2" in failure.data["what"]
        assert training.cluster.events(Kind.RUN_ENDED)


def test_long_wait_for_the_last_quorum_is_not_taken_for_a_hopeless_one():
    play(9300384, without_faults(9300384, draw(9300384)))


def test_replica_0_that_heals_in_the_last_step_is_not_stopped_before_its_report():
    training = play(9400665, with_bad_mount(9400665, draw(9400665)))
    assert training.code == 0


@pytest.mark.usefixtures("exact_seed")
def test_rank_that_loses_its_sibling_to_our_stop_has_not_failed():
    training = play(4, without_faults(10200870, draw(10200870)))
    (stopped,) = (attempt for attempt in training.judge.attempts.values() if attempt.replica == 2)
    assert sorted(process.code for process in stopped.processes) == [-15, 1]
    assert not training.cluster.events(Kind.RANK_FAILED)


@pytest.mark.usefixtures("exact_seed")
def test_late_starters_finish_together_if_the_quorum_needs_both():
    training = play(7, without_faults(10300326, draw(10300326)))
    assert "own_writer_repeats" in training.judge.exempted
    assert training.code == 0


def test_planned_restart_of_the_lighthouse_during_a_quorum_costs_nothing():
    assert play(10000584, without_faults(10000584, draw(10000584))).code == 0


def test_stop_does_not_wait_for_the_state_of_a_dead_replica():
    assert play(9500205, with_bad_mount(9500205, draw(9500205))).code == 75


def test_last_line_names_a_repetition_while_the_peer_is_still_running(monkeypatch):
    finish = loops.Loop.finish

    def finish_and_upload(loop):
        finish(loop)
        loops.progress.report_phase("finished")
        sleep(200.0 * loop.info.replica)

    monkeypatch.setattr(loops.Loop, "finish", finish_and_upload)
    with_policy(monkeypatch, outage_timeout=30.0)
    with replicating(1, replace(SCRIPT, replicas=2, loop="torchft", delays=(Delay(0, 8, 100.0),))) as training:
        training.cluster.wait(300.0)
        assert "replica 0 has trained the last 10 sync steps" in training.cluster.events(Kind.RUN_ENDED)[0].data["why"]


@pytest.mark.parametrize("own", [{"lighthouse": Lighthouse(join_timeout_ms=40_000)}, {"quorum_timeout": 50.0}])
def test_own_timeout_ends_the_wait_for_an_evaluation(own, monkeypatch):
    with_policy(monkeypatch, **own)
    training = run(EVALUATION, is_healthy=False)
    assert 40 < longest_stall(training) < 50
    assert not training.cluster.events(Kind.RANK_FAILED)


def test_error_in_the_export_of_replica_0_fails_the_run_and_keeps_the_model():
    training = run(export_fails=True, is_healthy=False)
    why = training.cluster.events(Kind.RUN_ENDED)[0].data["why"]
    assert training.code == 1
    assert "replica 0 failed after the last step" in why and training.final_path in why
    assert training.disk[training.final_path].step == SCRIPT.steps

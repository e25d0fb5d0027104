"""A new training waits for replica 0, which may be the only one to load pretrained weights."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.core.hangs import StartupActivity
from slurm_ft.train.replicas.optimizer.initial_weights import NOT_COMING
from slurm_ft.train.runtime import progress
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.search import FOR_GOOD, Plan, play
from tests.simulations.virtual.replicas.training import Delay, Script, Training, with_policy

LIMIT = 50.0
"""Ten times the timeout of a collective, which is 5 s with the simulation's short timeouts."""


def cluster_of(loading, *strikes, default_timeouts=True, **script):
    """Returns the cluster of a run in which replica 0 needs `loading` seconds before it creates its optimizer."""
    script = Script(steps=20, default_timeouts=default_timeouts, delays=(Delay(0, 0, loading),), **script)
    training = play(1, Plan(script, list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    return training.cluster


def first_commits(cluster):
    return [vote for vote in cluster.events(Kind.COMMIT, committed=True) if vote.data["step"] == 0]


def seconds_until_first_commit(cluster):
    return first_commits(cluster)[0].t - cluster.events(Kind.RUN_STARTED)[0].t


def warnings(cluster):
    return [note for note in cluster.events(Kind.NOTE) if NOT_COMING in note.data["text"]]


@pytest.mark.parametrize(("replicas", "loading", "compiling"), [(2, 5.0, 0.0), (2, 70.0, 70.0), (3, 70.0, 45.0)])
def test_the_first_step_includes_a_late_replica_0(replicas, loading, compiling):
    cluster = cluster_of(loading, replicas=replicas, nodes=2, compile_seconds=compiling)
    assert sorted(vote.replica for vote in first_commits(cluster)) == list(range(replicas))
    assert not cluster.events(Kind.COMMIT, committed=False)
    assert not cluster.events(Kind.RANK_FAILED)
    assert not warnings(cluster)


def test_a_step_that_is_reported_before_the_first_quorum_does_not_end_the_wait(monkeypatch):
    delay = Training.delay

    def delay_and_report(training, step, in_passes=False):
        taken = delay(training, step, in_passes)
        if step == 0 and not in_passes:
            progress.report(step=1)
        return taken

    monkeypatch.setattr(Training, "delay", delay_and_report)
    cluster = cluster_of(70.0)
    assert sorted(vote.replica for vote in first_commits(cluster)) == [0, 1, 2]
    assert cluster.attempts() == [1, 1, 1]


def test_the_waiting_replicas_are_not_hung(monkeypatch):
    with_policy(monkeypatch, startup_timeout=20.0)
    monkeypatch.setattr(StartupActivity, "idle_seconds", lambda self, replica, starting: 60.0 if replica.id else 0.0)
    assert cluster_of(60.0).attempts() == [1, 1, 1]


def test_the_wait_outlasts_a_restart_of_replica_0():
    cluster = cluster_of(30.0, Strike("kill rank", "is delayed"))
    assert [vote.data["attempt"] for vote in first_commits(cluster) if vote.replica == 0] == [2]
    assert not warnings(cluster)


def test_the_wait_ends_when_the_run_goes_on_without_replica_0():
    cluster = cluster_of(100.0, Strike("kill node", "is delayed"))
    assert seconds_until_first_commit(cluster) < 100.0
    assert warnings(cluster)


def test_the_wait_for_a_hung_replica_0_has_a_limit():
    cluster = cluster_of(FOR_GOOD, default_timeouts=False)
    assert LIMIT < seconds_until_first_commit(cluster) < LIMIT + 15.0
    assert warnings(cluster)


def test_a_stop_does_not_save_the_weights_of_another_replica():
    cluster = cluster_of(100.0, Strike("time-limit", "is delayed"))
    assert not first_commits(cluster)
    assert not cluster.training.disk

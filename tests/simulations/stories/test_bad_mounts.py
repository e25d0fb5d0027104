"""Any healthy replica can finish a save. Most runs have the default timeouts."""

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas import loops
from tests.simulations.virtual.replicas.search import FOR_GOOD, Plan, plan_of, play
from tests.simulations.virtual.replicas.training import OUTAGE_TIMEOUT, Delay, Script

STOP = Strike("stop", "begins step 8")


def mount(kind, node=0, seconds=FOR_GOOD):
    """Each node has its own step, because a single replica may begin a step before the others have joined."""
    return Strike(f"{kind}-mount", f"begins step {2 + node}", host=f"node{node}", seconds=seconds)


def run(*strikes, steps=1000, **script):
    training = play(1, Plan(Script(steps=steps, step_seconds=1.0, default_timeouts=True, **script), list(strikes)))
    assert len(training.faults.injected) == len(strikes)
    return training.cluster


def started(cluster):
    return [event.replica for event in cluster.events(Kind.CHECKPOINT_STARTED)]


def completed(cluster):
    return [event.replica for event in cluster.events(Kind.CHECKPOINT_ENDED, complete=True)]


def assert_saved_within(cluster, seconds):
    (ended,) = cluster.events(Kind.SAVE_ENDED)
    assert ended.data["complete"]
    assert cluster.training.disk[ended.data["path"]].step >= 7
    assert ended.t - cluster.events(Kind.STOP_REQUESTED)[0].t < seconds


@pytest.mark.parametrize("save_every", [0, 7], ids=["the stop's write", "a periodic write"])
@pytest.mark.parametrize(("replicas", "min_replicas", "nodes"), [(3, 1, 1), (2, 1, 2), (3, 3, 1)])
def test_a_stop_saves_although_a_mount_hangs(replicas, min_replicas, nodes, save_every):
    script = {"replicas": replicas, "min_replicas": min_replicas, "nodes": nodes, "save_every": save_every}
    assert_saved_within(run(mount("hung", nodes - 1), STOP, **script), 45)


@pytest.mark.parametrize("second", ["hung", "broken"])
def test_the_third_replica_saves_if_the_second_cannot_either(second):
    cluster = run(mount("hung"), mount(second, 1), STOP)
    assert_saved_within(cluster, 80)
    assert completed(cluster) == [2]


@pytest.mark.usefixtures("exact_seed")
def test_a_replica_that_joins_during_a_stop_saves_for_one_that_cannot():
    cluster = play(3, plan_of(9_500_972)).cluster
    assert not cluster.events(Kind.SAVE_ASKED, 2)[0].data["able"]
    assert completed(cluster) == [2]


def test_a_blocked_writer_is_restarted_before_its_peers_give_up():
    script = Script(replicas=2, min_replicas=2, save_every=5)
    training = play(1, Plan(script, [mount("hung", seconds=150.0)]))
    assert {event.replica for event in training.cluster.events(Kind.RANK_FAILED)} == {0}
    assert training.code == 0


def test_a_peer_repeats_the_checkpoint_of_a_writer_that_has_hung():
    training = play(1, Plan(Script(replicas=3, min_replicas=3, steps=19, save_every=10), [mount("hung")]))
    assert started(training.cluster)[:2] == [0, 1]
    assert training.code == 0
    assert completed(training.cluster) == [1, 1]


def test_slow_storage_gets_one_writer():
    cluster = run(STOP, write_seconds=50.0, save_within=60.0, min_replicas=3)
    assert_saved_within(cluster, 60)
    assert started(cluster) == [0]


def test_the_first_writer_counts_if_it_was_only_slow():
    cluster = run(mount("hung", seconds=40.0), mount("hung", 1), mount("hung", 2), STOP, save_within=60.0)
    assert_saved_within(cluster, 45)
    assert (len(started(cluster)), completed(cluster)) == (2, [0])


def test_the_write_of_a_script_gets_no_second_writer():
    cluster = run(mount("hung", seconds=50.0), STOP, loop="torchft", min_replicas=3)
    assert started(cluster) == completed(cluster) == [0]


@pytest.mark.parametrize("kind", ["hung", "broken"])
def test_the_final_model_passes_on(kind):
    cluster = run(mount(kind, 1), steps=8, replicas=2, nodes=2)
    assert (cluster.training.code, completed(cluster)) == (0, [1])
    assert (cluster.training.exported is not None) == (kind == "broken")


@pytest.mark.parametrize("takes_requests", [True, False])
@pytest.mark.parametrize("kind", ["hung", "broken"])
def test_the_final_model_passes_on_during_a_stop(kind, takes_requests, monkeypatch):
    if not takes_requests:
        monkeypatch.setattr(loops, "on_save", lambda *_, **__: None)
    cluster = run(mount(kind), Strike("stop", "writes the final model"), steps=8, write_seconds=4.0)
    assert completed(cluster) in ([1], [2])
    assert cluster.events(Kind.RUN_ENDED)[0].t - cluster.events(Kind.STOP_REQUESTED)[0].t < 45


@pytest.mark.parametrize("later", [[], [Strike("stop", "writes the final model")]], ids=["no stop", "stop"])
def test_a_holder_that_evaluates_until_the_writer_has_given_up_writes_the_final_model(later):
    script = Script(replicas=2, steps=9, delays=(Delay(1, 9, OUTAGE_TIMEOUT + 15.0, "eval"),))
    training = play(1, Plan(script, [mount("broken"), *later]))
    assert completed(training.cluster) == [1]
    assert training.disk[training.final_path].step == 9


@pytest.mark.parametrize(("replicas", "writers"), [(2, [0, 1]), (4, [0, 1, 2])])
def test_the_run_fails_if_no_replica_can_write(replicas, writers):
    cluster = run(Strike("failed-writes", "begins step 2", seconds=FOR_GOOD), steps=8, replicas=replicas)
    assert (cluster.training.code, started(cluster)) == (1, writers)
    assert "Disk quota exceeded" in cluster.events(Kind.RUN_ENDED)[0].data["why"]

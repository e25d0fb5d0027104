"""What a failure costs each kind of loop.

tests/simulations/virtual/replicas/witness.py checks the weights of every commit.
"""

from itertools import pairwise

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.train.replicas import survivors
from tests.simulations.virtual.cluster import seed_offset
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.replicas.backends import Backend
from tests.simulations.virtual.replicas.loops import LOOPS
from tests.simulations.virtual.replicas.search import FOR_GOOD, Plan, draw, plan_of, play
from tests.simulations.virtual.replicas.training import Delay, Script

SEEDS = [*range(200_000, 200_012), 310_958]
"""The last has a healed replica 0 whose first commit, of the last step, is reported after its peer's exit."""
INTERVAL_SECONDS = 2.4
"""Long enough for a joiner to prefetch."""


def run(loop, *strikes, **options):
    step_seconds = INTERVAL_SECONDS / Script.interval if "diloco" in loop else INTERVAL_SECONDS
    training = play(1, Plan(Script(loop=loop, step_seconds=step_seconds, **options), list(strikes)))
    assert training.faults.injected == [strike.kind for strike in strikes]
    assert training.code == 0
    return training.cluster


def seconds_between_commits(cluster, first_step):
    commits = cluster.events(Kind.COMMIT, 0, committed=True)
    times = [event.t for event in commits if event.data["step"] >= first_step]
    return [later - earlier for earlier, later in pairwise(times)]


@pytest.mark.parametrize("seed", SEEDS)
def test_random_loops_and_faults(seed):
    play(seed, draw(seed + seed_offset()))


@pytest.mark.usefixtures("exact_seed")
def test_a_retry_among_healed_replicas_applies_no_work_of_the_delay():
    """Replica 1 loses its donor in the sync step of its heal, and heals that donor in the retry."""
    training = play(3, plan_of(9_500_609))
    heals = training.cluster.events(Kind.PHASE, source="peer", source_step=2)
    assert [event.replica for event in heals] == [1, 0]


@pytest.mark.parametrize("loop", LOOPS)
def test_peers_do_not_wait_while_a_restarted_replica_compiles(loop):
    strike = Strike("kill rank", "begins step 6", host="node1")  # late starters have joined by then
    cluster = run(loop, strike, steps=15, compile_seconds=8.0)
    assert cluster.events(Kind.COMMIT, 1, attempt=2, committed=True)
    assert max(seconds_between_commits(cluster, first_step=6)) < 1.5 * INTERVAL_SECONDS


@pytest.mark.parametrize("loop", LOOPS)
def test_a_joiner_does_not_wait_for_peers_that_need_it(loop):
    cluster = run(loop, Strike("kill rank", "begins step 3", host="node1"), steps=5, replicas=2, min_replicas=2)
    assert cluster.attempts() == [1, 2]


@pytest.mark.parametrize("options", [{}, {"fragments": 2, "delay": 1}, {"is_gloo": False, "nodes": 2}], ids=str)
@pytest.mark.parametrize("loop", ["diloco", "titan-diloco"])
def test_diloco_retries_a_sync_step_with_the_survivors_work(loop, options):
    cluster = run(loop, Strike("kill rank", "has the quorum of step 3", host="node2"), steps=8, **options)
    assert [event.data["step"] for event in cluster.events(Kind.COMMIT, 0, committed=False)] == [2]
    assert cluster.events(Kind.PHASE, attempt=2, source="peer")


@pytest.mark.parametrize("loop", ["optimizer", "diloco", "titan-diloco"])
def test_a_joiner_whose_donor_dies_after_the_prefetch_does_not_train_on_the_torn_state(loop):
    restart = Strike("kill rank", "begins step 3", host="node0")
    cluster = run(loop, restart, Strike("kill node", "is being healed", host="node1"), replicas=2)
    assert cluster.attempts() == [3, 1]
    assert "TornStateError" in cluster.events(Kind.RANK_FAILED, 0, attempt=2)[0].data["traceback"]


@pytest.mark.parametrize("collective", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("loop", LOOPS)
def test_nobody_commits_what_the_kernel_of_an_aborted_peer_has_sent(loop, collective, monkeypatch):
    """One member aborts just after it has launched an all-reduce. The cases cover each position in a sync step."""
    allreduce = Backend.allreduce
    aborted = []

    def allreduce_and_abort(backend, *args):
        work = allreduce(backend, *args)
        if not aborted and backend._rank == 1 and backend._count == 9 + collective:
            aborted.append(backend)
            survivors.abort_all()
        return work

    monkeypatch.setattr(Backend, "runs_on", True)
    monkeypatch.setattr(Backend, "allreduce", allreduce_and_abort)
    cluster = run(loop, is_gloo=False, steps=8)
    assert aborted and cluster.attempts() == [1, 1, 1]


def test_a_slow_replica_and_a_joiner_that_miss_each_other_do_not_block_the_retry():
    # The others pause, so that the slow one is in the quorum that fails. Later quorums have either it or the joiner.
    slow = Delay(1, 7, 11.0, in_passes=True, recurs=True)
    pauses = [Delay(replica, 7, 20.0) for replica in (0, 2, 3)]
    script = Script(
        loop="titan-diloco",
        replicas=4,
        spares=1,
        steps=10,
        step_seconds=0.13,
        save_every=4,
        fragments=2,
        delay=1,
        transfer_latency=0.15,
        counts_updates=True,
        delays=(slow, *pauses),
    )
    training = play(2, Plan(script, [Strike("kill rank", "has the quorum of step 8", host="node0")]))
    errors = [event.data["error"] for event in training.cluster.events(Kind.TORCHFT_ERROR, 2)]
    assert any("may have committed" in error for error in errors)
    assert training.judge.stalls()[7] < 40
    assert training.cluster.attempts() == [2, 1, 1, 1]
    assert training.code == 0


def test_all_ranks_of_a_replica_get_the_inner_optimizer_of_one_donor():
    # Intervals that are too short for a prefetch leave the choice to the quorum.
    script = Script(loop="diloco", nodes=2, steps=12)
    cluster = play(1, Plan(script, [Strike("kill rank", "begins step 5", host="node4")])).cluster
    assert cluster.events(Kind.COMMIT, 2, attempt=2, committed=True)


def test_lighthouses_that_start_while_the_controller_is_frozen_repeat_no_quorum_id():
    # Replicas that get their last ID again keep their process group, but divide by the new number of members.
    freeze = Strike("freeze controller", "begins step 5", seconds=9.0)
    kills = [Strike("kill lighthouse", f"begins step {step}") for step in (7, 10)]
    training = play(1, Plan(Script(steps=15, min_replicas=3), [freeze, *kills]))
    assert [event.data["quorum_id"] for event in training.cluster.events(Kind.QUORUM, 0)] == [1, 102, 202]


def test_replicas_that_connect_to_a_silent_link_are_not_hung_although_a_joiner_waits():
    kill = Strike("kill rank", "has the quorum of step 4", host="node0")
    link = Strike("link-silent", host="node1", seconds=FOR_GOOD)
    cluster = run("titan-diloco", kill, link, replicas=4, is_gloo=False)
    assert not cluster.events(Kind.RANK_FAILED, hung=True)
    assert [event.data["host"] for event in cluster.events(Kind.RANK_FAILED, link=True)] == ["node1"]

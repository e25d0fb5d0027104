"""With a constant global batch, a step is eight times as long while seven of eight replicas are away."""

import math

import pytest

pytest.importorskip("torchft")

from slurm_ft.core.events import Kind
from slurm_ft.train.runtime import progress
from tests.simulations.virtual.kernel import sleep, this_process
from tests.simulations.virtual.replicas import loops
from tests.simulations.virtual.replicas.training import Script, replicating

REPLICAS = 8
STEP_SECONDS = 9.0
"""Eight times as long, a step exceeds both the join timeout and a new member's first timeout of a collective."""
GUESTS = [f"node{number}" for number in range(1, REPLICAS)]


def share_the_batch(monkeypatch, loop):
    """Makes the loop take as long as its part of REPLICAS micro-batches, without changing its gradients."""
    run_passes = loop.run_passes

    def begin(self):
        self.manager.has_constant_batch = True
        progress.report_exact_data()

    def run_share(self):
        if quorum := self.manager.last_quorum:
            has_quorum_already = loop is loops.TitanLoop  # in which those that are being healed compute nothing
            workers = quorum.max_world_size if has_quorum_already else quorum.replica_world_size
            sleep((math.ceil(REPLICAS / workers) - 1) * self.script.step_seconds)
        return run_passes(self)

    monkeypatch.setattr(loop, "begin", begin)
    monkeypatch.setattr(loop, "run_passes", run_share)
    monkeypatch.setattr("slurm_ft.train.replicas.optimizer.sync_step.SyncStep.announce", lambda *_, **__: None)
    monkeypatch.setattr("slurm_ft.train.replicas.healing.catch_up.joiner.POLL_INTERVAL", 2.0)  # saves real time


def wait_for_commits(cluster, replica, attempt, count):
    while len(cluster.events(Kind.COMMIT, replica, attempt=attempt, committed=True)) < count:
        assert not cluster.events(Kind.RUN_ENDED)
        assert not cluster.events(Kind.COMMIT, committed=False)
        cluster.wait(5.0)


@pytest.mark.parametrize("loop", ["optimizer", "titan"])
def test_replicas_that_return_right_after_leaving_wait_for_the_long_step(monkeypatch, loop):
    share_the_batch(monkeypatch, loops.LOOPS[loop])
    script = Script(REPLICAS, vacant=len(GUESTS), steps=100, step_seconds=STEP_SECONDS, loop=loop, has_short_join=False)
    with replicating(1, script) as training:
        cluster = training.cluster
        cluster.join(GUESTS)
        wait_for_commits(cluster, replica=1, attempt=1, count=9)
        (joined,) = cluster.events(Kind.JOB_JOINED)
        cluster.paths.leave_request(joined.data["job"]).touch()
        cluster.wait(2 * STEP_SECONDS)
        cluster.join([f"{name}0" for name in GUESTS])
        wait_for_commits(cluster, replica=1, attempt=2, count=2)
        assert not cluster.events(Kind.RANK_FAILED)
        assert not cluster.events(Kind.COMMIT, committed=False)
        assert cluster.attempts() == [1] + [2] * len(GUESTS)


def test_a_stop_waits_for_the_replica_with_the_larger_share(monkeypatch):
    share_the_batch(monkeypatch, loops.OptimizerLoop)

    def run_share(self):
        is_busiest = this_process().host == "node1"
        sleep(15.0 if is_busiest else 0.0)
        return loops.Loop.run_passes(self)

    monkeypatch.setattr(loops.OptimizerLoop, "run_passes", run_share)
    with replicating(1, Script(2, steps=100, step_seconds=1.0, has_short_join=False)) as training:
        cluster = training.cluster
        wait_for_commits(cluster, replica=1, attempt=1, count=5)
        cluster.paths.stop.touch()
        saved = cluster.until(lambda: cluster.events(Kind.SAVE_ENDED), within=300)[0]
        assert saved.data["complete"]
        assert not [note for note in cluster.events(Kind.NOTE) if note.data.get("left_out")]
        assert len(cluster.events(Kind.QUORUM, 0)) == 1

"""A differential test: failures change neither the weights, optimizer state, learning rates nor examples of a recipe.

There are three replicas, because two would hide the order of summation.
"""

from __future__ import annotations

import contextlib
import signal

import pytest
import replicas

pytest.importorskip("torchtitan")

import oracle
from oracle import Fault, Recipe

from tests.support.waiting import wait_until

POINTS = (
    "start",
    "forward",
    "backward",
    "before-quorum",
    "quorum",
    "before-reduce",
    "reduce",
    "before-committed",
    "committed",
    "updated",
)


@pytest.fixture
def train(start_run, tmp_path, in_fork):
    """Runs a recipe in one job, restarts killed replicas as an agent would, and compares at the last step."""

    def job(recipe, faults=(), until=None, count=3):
        expected_deaths = sum(fault.point != "nan" for fault in faults)
        # The survivors wait out this timeout after each of up to eleven deaths.
        run = start_run(count, heartbeat_timeout_ms=3000 if expected_deaths else replicas.NEVER_MS)
        work = oracle.replicated, recipe, faults, until or recipe.steps, tmp_path
        running = {replica: run.start(*work, replica=replica, ranks=recipe.ranks) for replica in range(count)}
        deaths = 0

        def supervise():
            """Returns whether all replicas have ended."""
            nonlocal deaths
            for replica, ranks in list(running.items()):
                codes = {rank.exitcode for rank in ranks}
                if deaths < len(dying := packets(run, "dying")) and dying[deaths]["replica"] == replica:
                    stop(run, replica, running.pop(replica))
                    if dying[deaths]["returns"]:
                        running[replica] = run.start(*work, replica=replica, ranks=recipe.ranks)
                    deaths += 1
                elif codes == {0}:
                    del running[replica]
                elif ranks[-1].exitcode != -signal.SIGKILL:
                    assert codes <= {0, None}, run.log(replica)[-4000:]
            return not running

        wait_until(supervise, replicas.DEADLINE, "all replicas end")
        assert deaths == expected_deaths
        if until is None:
            in_fork(oracle.compare, recipe, sorted(tmp_path.glob("result-*")))
        return run

    return job


def packets(run, kind):
    return [event for event in run.agent.events if event["type"] == kind]


def stop(run, replica, ranks):
    for rank in ranks:
        rank.kill()
        rank.join()
    member = [event["id"] for event in packets(run, "member") if event["replica"] == replica][-1]
    for other in range(run.replicas):
        with contextlib.suppress(OSError):
            run.agent.send(other, type="abort", member=member)


def kills(*points):
    return [Fault(number % 3, 3 + 5 * number, point) for number, point in enumerate(points)]


def test_undisturbed(train):
    run = train(Recipe("global", "dropout buffers", 10))
    assert all(event["committed"] for event in packets(run, "commit"))


def test_ten_kills_and_the_loss_of_a_replica(train):
    run = train(Recipe("global", "dropout buffers", 58), [*kills(*POINTS), Fault(1, 54, "reduce", returns=False)])
    restarts = packets(run, "first_pass")[3:]
    assert len(restarts) == 10 and all(event["step"] == event["schedule"] > 2 for event in restarts), restarts


@pytest.mark.parametrize(
    "recipe",
    [
        Recipe("global", "dropout muon lora unfreeze ema-warm-up workers seeds", 16),
        pytest.param(Recipe("global", "dropout buffers scaler", 16, ranks=2), marks=pytest.mark.long),
        Recipe("global", "dropout fsdp ema-warm-up", 16, ranks=2),
        Recipe("global", "fp16 scaler fused own-checkpoint", 16),
        pytest.param(Recipe("global", "bf16 compile", 16), marks=pytest.mark.long),
        Recipe("sampler", "scaler fused workers ema-warm-up unfreeze", 16),
        pytest.param(Recipe("sampler", "muon lora edit own-checkpoint", 16, ranks=2), marks=pytest.mark.long),
        Recipe("stream", "workers", 16),
        pytest.param(Recipe("stream", "fsdp", 16, ranks=2), marks=pytest.mark.long),
    ],
    ids=lambda recipe: "-".join([recipe.loader, *recipe.features.split()]),
)
def test_killed_stopped_and_resumed(train, recipe):
    train(recipe, kills("reduce", "forward"), until=13)
    train(recipe, count=2 if recipe.loader == "global" else 3)


def test_state_that_is_prefetched_during_a_step(train):
    train(Recipe("global", "dropout buffers prefetch", 10), kills("start"))


def test_resume_with_other_ranks_and_more_replicas_than_micro_batches(train):
    train(Recipe("global", "dropout", 6), until=3, count=1)
    train(Recipe("global", "dropout", 6, ranks=3))


@pytest.mark.parametrize(
    "recipe",
    [Recipe("global", "dropout", 7, ranks=2), pytest.param(Recipe("sampler", "", 7), marks=pytest.mark.long)],
    ids=["ddp", "sampler"],
)
def test_nonfinite_gradient_is_rejected_and_attributed(train, recipe):
    run = train(recipe, [Fault(1, 4, "nan", returns=False)])
    assert {(event["replica"], event["step"]) for event in packets(run, "nonfinite")} == {(1, 4)}
    assert "step 4 is rejected: replica 1 on host2" in run.log(1)

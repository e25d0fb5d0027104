"""Weights that differ, in real trainings with torchft: found where they do, and never where they may."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from tests.local.running import SECONDS, Run

SICK = str(Path(__file__).parent / "programs" / "sick.py")


def train(run: Run, *arguments: str, options: tuple[str, ...] = ("--replicas=2",)) -> None:
    run.start(*options, command=(sys.executable, SICK, *arguments))
    run.until(Kind.PROGRESSED)


def sicken(run: Run) -> None:
    """Let the sick rank change its weights, once all were seen to be equal."""
    run.wait_until(lambda: run.state()["weights_equal_at"], SECONDS, "the weights are compared")
    (run.folder / "sicken").touch()


def code(run: Run) -> int:
    """The run's exit code. A busy host takes its time for each part of a training."""
    run.until(Kind.RUN_ENDED)
    return run.ended()[0]


def test_the_odd_one_of_three_is_named_with_its_host(run: Run) -> None:
    """In a script that knows nothing of slurm-ft."""
    train(run, "--stock", "--sick=2-0", options=("--replicas=3",))
    sicken(run)
    event = run.until(Kind.WEIGHTS)
    run.finish()
    assert code(run) == 0
    assert (event.data["odd"], event.data["clear"]) == ([[2, 0]], True)
    assert 0 < event.data["equal_at"] < event.data["step"]
    for command in ("status", "explain", "report"):
        assert (
            "replica 2 on local2 has weights that diverged from the majority"
            in run.call(command, str(run.paths.root)).stdout
        )


def ends(run: Run, attempts: list[int]) -> set[str]:
    """The weights that the replicas ended with, each in its last attempt."""
    logs = [run.log(replica, attempt) for replica, attempt in enumerate(attempts)]
    return {line for log in logs for line in log.splitlines() if line.startswith("END")}


def healed_at(run: Run, replica: int, attempt: int) -> int:
    """The step of the state that a replica has healed with in this attempt; 0 while it has not."""
    phases = [event.data for event in run.events(Kind.PHASE, replica) if event.data["attempt"] == attempt]
    return next((phase["source_step"] for phase in phases if phase["phase"] == "healed"), 0)


def test_a_replica_that_was_killed_and_heals_is_no_alarm(run: Run) -> None:
    train(run)
    # Before that, its peer may have no state for it.
    run.wait_until(lambda: run.state()["weights_equal_at"], SECONDS, "both train")
    run.inject(1, "kill")
    source_step = run.wait_until(lambda: healed_at(run, 1, 2), SECONDS, "replica 1 has a peer's state")
    donors = {event.data.get("donor") for event in run.events(Kind.PHASE, 1) if event.data["phase"] == "healed"}
    assert donors == {run.events(Kind.MEMBER, 0)[-1].data["id"]}
    run.wait_until(
        lambda: (run.state()["weights_equal_at"] or 0) > source_step, SECONDS, "they are compared after that"
    )
    run.finish()
    assert code(run) == 0
    assert run.events(Kind.WEIGHTS) == []
    assert len(ends(run, [1, 2])) == 1


@pytest.mark.parametrize("way", ["ddp", "fsdp"])
def test_what_may_differ_is_no_alarm(run: Run, way: str) -> None:
    """Dropout, BatchNorm's buffers and shards. DiLoCo and LocalSGD are in tests/train/test_weights.py."""
    # Both replicas take part in step 0, where torchft's init_sync would give each rank another source.
    train(run, "--steps=30", f"--way={way}", options=("--replicas=2", "--min-replicas=2", "--ranks-per-node=2"))
    assert code(run) == 0
    assert run.events(Kind.WEIGHTS) == []
    assert run.state()["weights_equal_at"] > 0


def test_a_shard_that_differs_is_found(run: Run) -> None:
    """Ranks that share a model out are compared with those that have the same part of it."""
    train(run, "--way=fsdp", "--sick=1-1", options=("--replicas=2", "--ranks-per-node=2"))
    sicken(run)
    event = run.until(Kind.WEIGHTS)
    assert (event.data["odd"], event.data["clear"], event.data["within"]) == ([[0, 1], [1, 1]], False, False)
    run.call("stop", str(run.paths.root))
    assert code(run) == 143


def test_the_odd_one_is_healed_by_its_peers(run: Run) -> None:
    options = ("--replicas=3", "--on-divergence=heal")
    train(run, "--sick=2-0", options=options)
    sicken(run)
    run.until(Kind.WEIGHTS, count=2)
    run.finish()
    assert code(run) == 0
    parted, equal = run.events(Kind.WEIGHTS)
    assert (parted.data["odd"], parted.data["then"], equal.data["odd"]) == ([[2, 0]], "heal", [])
    assert [run.attempts(replica) for replica in range(3)] == [[(1, "")], [(1, "")], [(1, ""), (2, "in place")]]
    assert len(ends(run, [1, 1, 2])) == 1


def test_a_run_can_be_ended_where_weights_part(run: Run) -> None:
    train(run, "--sick=0-0", options=("--replicas=2", "--on-divergence=stop"))
    sicken(run)
    assert code(run) == 93
    assert "have different weights" in run.call("report", str(run.paths.root)).stdout

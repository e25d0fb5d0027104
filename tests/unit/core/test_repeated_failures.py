"""Detection of crash loops and of failing nodes."""

from __future__ import annotations

from typing import Any

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.repeated_failures import PastFailure, crash_loop, failing_hosts, signature
from slurm_ft.core.spec import Budget, Policy
from tests.support.world import World

NAN = """Traceback (most recent call last):
  File "/home/u/train.py", line 90, in <module>
    step(batch)
  File "/home/u/train.py", line 33, in step
    raise FloatingPointError(f"loss is NaN at step {n}")
FloatingPointError: loss is NaN at step 1290
"""
NATIVE = """Fatal Python error: Aborted

Current thread 0x00007f (most recent call first):
  File "/home/u/train.py", line 33 in step
  File "/env/slurm_ft/agent/zygote/server.py", line 233 in <module>
"""
MISSING_FILE = """  File "/home/u/train.py", line 12, in load
  File "/env/slurm_ft/train/patches/files.py", line 46, in __call__
FileNotFoundError: latest
"""


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        ({"traceback": NAN, "code": 1}, "FloatingPointError at /home/u/train.py:33"),
        ({"traceback": "no Python here", "signal": "SIGSEGV", "code": -11}, "SIGSEGV"),
        ({"traceback": NATIVE, "signal": "SIGABRT"}, "SIGABRT"),
        ({"traceback": NATIVE.partition("first):")[2], "code": 134}, "exit code 134"),
        ({"traceback": NAN + NATIVE, "signal": "SIGABRT"}, "SIGABRT"),
        ({"traceback": MISSING_FILE, "code": 1}, "FileNotFoundError at /home/u/train.py:12"),
        ({"traceback": '  File "a.py", line 3\n    (\nSyntaxError: bad', "code": 1}, "SyntaxError at a.py:3"),
        ({"code": 3}, "exit code 3"),
        ({"hung": True, "code": 3}, "hang"),
        ({"traceback": NAN, "injected": True}, ""),
        ({}, ""),
    ],
)
def test_signature_uses_type_and_location_but_not_the_message(data: dict[str, Any], expected: str) -> None:
    assert signature(data) == expected


def failures(*items: tuple[int, str, int | None]) -> list[PastFailure]:
    return [PastFailure(float(n), replica, f"n{replica}", what, step) for n, (replica, what, step) in enumerate(items)]


A = "A at x:1"
B = "B at x:2"


@pytest.mark.parametrize(
    ("history", "replicas", "expected"),
    [
        (failures(*[(0, A, 5)] * 3), [0], True),
        (failures(*[(0, A, 5)] * 2), [0], False),
        (failures((0, A, 5), (0, A, 6), (0, A, 7)), [0], False),
        (failures((0, A, 5), (0, B, 5), (0, A, 5)), [0], False),
        (failures(*[(0, A, 5)] * 3), [0, 1], False),
        (failures(*[(0, A, 5), (1, A, 5)] * 3), [0, 1, 2], True),
        (failures(*[(0, A, None)] * 3), [0], True),
        (failures(*[(0, A, 5)] * 3, (0, "", None)), [0], False),
    ],
    ids=["thrice", "twice", "progress", "another failure between", "one of two replicas", "two of three", "no step",
         "a lost host comes after"],
)  # fmt: skip
def test_crash_loop_needs_the_same_failure_and_step_in_most_replicas(
    history: list[PastFailure], replicas: list[int], expected: bool
) -> None:
    assert bool(crash_loop(history, replicas, 3)) is expected
    assert not crash_loop(history, replicas, 0)


def test_node_is_blamed_if_it_fails_far_more_than_others() -> None:
    here = [PastFailure(float(n), n % 2, "bad", A, n) for n in range(5)]
    assert failing_hosts(here, 10.0, Budget(4, 100.0)) == {"bad"}
    assert failing_hosts(here, 10.0, Budget(5, 100.0)) == frozenset()
    assert failing_hosts(here, 200.0, Budget(4, 100.0)) == frozenset()
    elsewhere = [PastFailure(float(n), 2, "other", A, n) for n in range(3)]
    assert failing_hosts([*here, *elsewhere], 10.0, Budget(4, 100.0)) == frozenset()


def crash(world: World, replica: int, step: int | None = 1290) -> None:
    attempt = world.replica(replica).attempt
    host = world.replica(replica).hosts[0]
    data = {"attempt": attempt, "rank": 0, "host": host, "traceback": NAN, "code": 1, "train_step": step}
    from slurm_ft.core.events import Kind

    world.take(Kind.RANK_FAILED, replica, what="rank 0 exited with code 1: FloatingPointError", **data)


def test_crash_loop_exits_93_before_the_budget_is_exhausted() -> None:
    world = World(replicas=2, policy=Policy(in_place=Budget(100, 600.0), backoff=0.0))
    world.up(0), world.up(1)
    for _ in range(2):
        for replica in (0, 1):
            crash(world, replica)
            world.cleared(replica)
            world.progress(replica)
    crash(world, 0)
    assert world.code is None
    world.cleared(0)
    crash(world, 1)
    world.settle()
    assert world.code == 93
    why = world.recorded[-1].data["why"]
    assert (
        why == "the same failure at training step 1290 occurred 3 times in 2 of 2 replicas: "
        "FloatingPointError at /home/u/train.py:33"
    )


def test_run_that_progresses_between_crashes_continues() -> None:
    world = World(policy=Policy(in_place=Budget(100, 600.0), backoff=0.0))
    world.up(0)
    for step in range(10):
        crash(world, 0, step)
        world.cleared(0)
        world.progress(0)
    assert world.code is None


def test_spare_replaces_a_failing_node() -> None:
    policy = Policy(in_place=Budget(100, 600.0), host=Budget(2, 1800.0), backoff=0.0)
    world = World(replicas=2, spares=1, policy=policy)
    world.up(0), world.up(1)
    for step in range(3):
        crash(world, 1, step)
        world.cleared(1)
        if step < 2:
            world.progress(1)
    world.exit(1)
    world.up(1)
    assert world.replica(1).hosts == ("spare0",)


@pytest.mark.parametrize("restarts", [100, 5])
@pytest.mark.parametrize(
    "details",
    [
        {"oom": True, "signal": "SIGKILL"},
        {"code": 1, "traceback": "torch.OutOfMemoryError: HIP out of memory."},
        {"code": 1, "traceback": "OSError: [Errno 12] Cannot allocate memory"},
        {"code": 1, "traceback": "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed."},
    ],
)
def test_leak_marks_no_node_and_gets_a_spare_only_as_the_last_remedy(details: dict[str, Any], restarts: int) -> None:
    world = World(spares=1, policy=Policy(in_place=Budget(restarts, 600.0), step=Budget(0, 1.0), backoff=0.0))
    world.up(0)
    (host,) = world.replica(0).hosts
    for attempt in range(1, 7):
        world.take(Kind.PROGRESS, 0, attempt=attempt, step=10 * attempt)
        world.take(Kind.RANK_FAILED, 0, attempt=attempt, rank=0, host=host, train_step=10 * attempt, **details)
        if world.asked[0] == "clear":
            world.cleared(0)
        if world.asked.get(0) == "end":
            world.exit(0)
            break
        world.progress(0)
    assert world.replica(0).hosts == ("spare0" if restarts == 5 else host,)
    assert not world.supervisor.state.bad_hosts


@pytest.mark.parametrize(("error", "is_blamed"), [("Out Of Memory", False), ("Bus error", True)])
def test_job_step_that_runs_out_of_memory_marks_no_node(error: str, is_blamed: bool) -> None:
    world = World(spares=1, policy=Policy(backoff=0.0))
    (host,) = world.replica(0).hosts
    for _ in range(3):
        world.up(0)
        world.exit(0, f"srun: error: {host}: task 0: {error}")
    assert (host in world.supervisor.state.bad_hosts) == is_blamed


def test_backoff_survives_a_controller_restart() -> None:
    world = World(policy=Policy(in_place=Budget(9, 600.0), backoff=8.0))
    world.up(0)
    for _ in range(2):
        crash(world, 0, None)
        world.cleared(0)
    delayed = [event for event in world.recorded if event.kind == "delayed"]
    assert len(delayed) == 1
    assert delayed[0].data["until"] == world.replica(0).due > world.now
    world.restart()
    world.wait(7.0)
    assert world.replica(0).attempt == 2
    world.wait(2.0)
    assert world.replica(0).attempt == 3


@pytest.mark.parametrize(
    ("details", "attempts"),
    [({}, 5), ({"outside_training": False}, 3), ({"oom": True}, 3), ({"signal": "SIGSEGV"}, 3), ({"train_step": 7}, 3)],
)
def test_only_the_budgets_limit_kills_of_a_mesh_that_does_not_train(details: dict[str, Any], attempts: int) -> None:
    world = World(policy=Policy(backoff=0.0, in_place=Budget(4, 600.0), step=Budget(0, 1.0)))
    world.join(0)
    kill = {"rank": 0, "what": "killed", "signal": "SIGKILL", "outside_training": True, **details}
    for attempt in range(1, attempts + 1):
        world.take(Kind.RANK_FAILED, 0, attempt=attempt, **kill)
        if world.asked[0] == "clear":
            world.cleared(0)
    assert (world.replica(0).attempt, world.asked[0]) == (attempts, "end")


def test_crash_loop_does_not_claim_that_a_program_without_reports_never_trained() -> None:
    failures = [PastFailure(t, 0, "node1", "exit code 124", step=None) for t in range(3)]
    assert "before any reported training step" in crash_loop(failures, [0], times=3)

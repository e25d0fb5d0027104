"""Detecting ranks without a process."""

from __future__ import annotations

from dataclasses import replace

from slurm_ft.controller.detect.failure_detector import MissingRanks
from slurm_ft.core.state import Replica, State

RUNNING = Replica(0, ("a", "b"), 2, State.TRAINING, attempt=3, step=1, pid=1)
BOTH = {(0, 0), (0, 1)}


def missing_ranks(
    replica: Replica, *heartbeats: tuple[int, int | None], agents: set[tuple[int, int]] = BOTH
) -> list[int]:
    """Returns the ranks that are missing after 11 s of the same heartbeats, each (node index, rank count)."""
    missing = MissingRanks(10.0)
    for now in (0.0, 11.0):
        for index, ranks in heartbeats:
            missing.on_heartbeat(replica, index, {"attempt": replica.attempt, "ranks": ranks}, now)
        last = list(missing.find([replica], agents, now))
    return [rank for _, rank in last]


def test_missing_rank_is_detected_after_the_timeout() -> None:
    assert missing_ranks(RUNNING, (0, 2), (1, 2)) == []
    assert missing_ranks(RUNNING, (0, 2), (1, 1)) == [2]
    assert missing_ranks(RUNNING, (0, None), (1, 2)) == []  # the ranks are still starting


def test_finished_ranks_are_not_missing() -> None:
    done = Replica(0, ("a", "b"), 2, State.TRAINING, attempt=3, step=1, pid=1, done_ranks=frozenset({2, 3}))
    assert missing_ranks(done, (0, 2), (1, 0)) == []


def test_ranks_whose_exit_is_reported_late_are_not_missing() -> None:
    missing = MissingRanks(10.0)
    missing.on_heartbeat(RUNNING, 1, {"attempt": 3, "ranks": 0}, 0.0)
    assert not list(missing.find([replace(RUNNING, done_ranks=frozenset({2, 3}))], BOTH, 11.0))


def test_ranks_of_an_unregistered_agent_are_missing() -> None:
    assert missing_ranks(RUNNING, (0, 2), agents={(0, 0)}) == [2]


def test_reappearing_rank_resets_the_timeout() -> None:
    missing = MissingRanks(10.0)
    for now, ranks in ((0.0, 0), (8.0, 2), (9.0, 0), (18.0, 0)):
        missing.on_heartbeat(RUNNING, 0, {"attempt": 3, "ranks": ranks}, now)
        assert not list(missing.find([RUNNING], BOTH, now))


def test_new_attempt_resets_the_timeout() -> None:
    missing = MissingRanks(10.0)
    missing.on_heartbeat(RUNNING, 0, {"attempt": 3, "ranks": 0}, 0.0)
    later = Replica(0, ("a", "b"), 2, State.RUNNING, attempt=4, step=1, pid=1)
    missing.on_heartbeat(later, 0, {"attempt": 4, "ranks": 0}, 9.0)
    assert not list(missing.find([later], BOTH, 12.0))

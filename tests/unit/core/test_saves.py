"""Checkpoint requests: pending responses and completeness."""

from __future__ import annotations

from typing import Any

import pytest

from slurm_ft.core import saves
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.saves import PendingSave, SaveResult


def request(replicas: int = 2, hosts: int = 1) -> PendingSave:
    attempts = {str(replica): 1 for replica in range(replicas)}
    data = {"id": "s", "within": 60.0, "why": "", "attempts": attempts, "hosts": dict.fromkeys(attempts, hosts)}
    return saves.requested(Event(100.0, Kind.SAVE_REQUESTED, None, data))


def asked(
    save: PendingSave, replica: int, able: list[int], signalled: tuple[int, ...] = (), **more: Any
) -> PendingSave:
    data = {"id": "s", "attempt": 1, "index": 0, "able": able, "signalled": list(signalled), **more}
    return saves.observe(save, Event(100.0, Kind.SAVE_ASKED, replica, data))


def answered(save: PendingSave, replica: int, rank: int = 0, step: int = 7, **more: Any) -> PendingSave:
    data = {"id": "s", "attempt": 1, "rank": rank, "step": step, **more}
    return saves.observe(save, Event(100.0, Kind.SAVED, replica, data))


RUNNING = {0: 1, 1: 1}


def test_request_waits_for_agents_and_then_ranks() -> None:
    save = request()
    assert saves.waits_for(save, RUNNING, 101.0, False) == {(0, 0), (1, 0)}
    save = asked(asked(save, 0, [0, 1]), 1, [0])
    assert saves.waits_for(save, RUNNING, 101.0, False) == {(0, 0), (0, 1), (1, 0)}
    save = answered(answered(answered(save, 0), 0, 1), 1)
    assert not saves.waits_for(save, RUNNING, 101.0, False)


@pytest.mark.parametrize(
    ("running", "now"),
    [({}, 101.0), ({0: 2, 1: 2}, 101.0), (RUNNING, 160.0)],
    ids=["the replicas are gone", "they have started again", "the time is over"],
)
def test_request_stops_waiting_after_an_exit_restart_or_timeout(running: dict[int, int], now: float) -> None:
    assert not saves.waits_for(asked(request(), 0, [0]), running, now, True)


def test_ranks_that_got_a_signal_are_waited_for_only_when_the_run_stops() -> None:
    save = asked(asked(request(), 0, [], (0,)), 1, [], (0,))
    assert not saves.waits_for(save, RUNNING, 101.0, False)
    assert saves.waits_for(save, RUNNING, 101.0, True) == {(0, 0), (1, 0)}
    assert saves.outcome(save, False) == SaveResult(
        False, "the ranks received --save-signal, so they cannot confirm a checkpoint", unconfirmed=True
    )


def test_rank_may_respond_before_its_agent() -> None:
    save = asked(answered(request(1), 0), 0, [0])
    assert not saves.waits_for(save, {0: 1}, 101.0, False)


def test_a_torchft_run_is_saved_when_one_whole_replica_has_written() -> None:
    save = asked(asked(request(), 0, [0]), 1, [0])
    save = answered(answered(save, 0, step=20, path="/ckpt/step-20"), 1, step=19, wrote=False)
    assert saves.outcome(save, True) == SaveResult(True, "written by replica 0", 20, "/ckpt/step-20")


def test_independent_replicas_are_saved_when_all_have_written() -> None:
    save = answered(asked(asked(request(), 0, [0]), 1, [0]), 0, step=20)
    assert saves.outcome(save, False) == SaveResult(
        False, "replica 1 exited or timed out before finishing the checkpoint"
    )
    complete = saves.outcome(answered(save, 1, step=18, path="/b"), False)
    assert complete == SaveResult(True, "written by replicas 0, 1", 18, "/b", {0: (20, ""), 1: (18, "/b")})
    assert complete.data["parts"] == {"0": [20, ""], "1": [18, "/b"]}


def test_restarting_independent_replica_makes_the_checkpoint_incomplete() -> None:
    data = {"id": "s", "within": 60.0, "attempts": {"0": 1}, "hosts": {"0": 1}, "replicas": [0, 2]}
    save = saves.requested(Event(100.0, Kind.SAVE_REQUESTED, None, data))
    save = answered(asked(save, 0, [0]), 0, path="/a")
    assert saves.outcome(save, False) == SaveResult(
        False, "replica 2 was not running when the checkpoint was requested"
    )
    assert saves.outcome(save, True).complete  # replicas of a torchft run are equal


@pytest.mark.parametrize("second", [{"step": 8}, {"error": "OSError: full"}, None], ids=["step", "error", "silent"])
def test_all_ranks_must_save_the_same_step(second: dict[str, Any] | None) -> None:
    """A run must not resume from an incomplete checkpoint."""
    save = answered(asked(request(1), 0, [0, 1]), 0, 0, 7, path="/ckpt")
    if second is not None:
        save = answered(save, 0, 1, **{"step": 7, **second})
    result = saves.outcome(save, True)
    assert not result.complete
    assert "OSError: full" in result.why or "error" not in (second or {})


def test_request_fails_if_no_rank_handles_it() -> None:
    assert saves.outcome(asked(request(1), 0, []), False) == SaveResult(False, "no rank handles checkpoint requests")


def test_index_lists_complete_checkpoints_in_order() -> None:
    def ended(step: int, complete: bool) -> Event:
        return Event(float(step), Kind.SAVE_ENDED, None, {"step": step, "complete": complete, "path": "", "id": "x"})

    result = Index([ended(1, True), ended(2, False), ended(3, True)]).to_json()
    assert [item["step"] for item in result["saves"]] == [1, 3]
    assert len(Index(ended(n, True) for n in range(30)).to_json()["saves"]) == 10

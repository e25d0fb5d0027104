"""Replaying the event log when a controller starts."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from slurm_ft.controller.controller import Controller
from slurm_ft.controller.history import History
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import State
from slurm_ft.core.transitions import fold
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.run_folder.event_log import EventLog, Follower, fold_cached
from slurm_ft.run_folder.lease import Claim, Lease, LeaseHolder, read, take
from slurm_ft.run_folder.paths import RunPaths


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    return paths


def session(name: str, epoch: int, attempt: int) -> list[Event]:
    data = {"session": name, "replicas": [["a"]], "ranks_per_host": 1}
    return [
        Event(1.0, Kind.RUN_STARTED, None, data, epoch),
        Event(1.0, Kind.STEP_LAUNCHED, 0, {"step": 1, "pid": 7}, epoch),
        Event(1.0, Kind.AGENT_JOINED, 0, {"step": 1, "index": 0, "port": 1, "n": 1}, epoch),
        Event(1.0, Kind.RANKS_STARTED, 0, {"attempt": attempt, "rung": ""}, epoch),
        Event(1.0, Kind.COMMIT, 0, {"attempt": attempt, "rank": 0, "committed": True, "step": 5, "n": 2}, epoch),
        Event(1.0, Kind.KEEPER, None, {"what": "started", "pid": attempt, "start": 1, "hosts": ["a"]}, epoch),
        Event(1.0, Kind.SAVE_ENDED, None, {"complete": True, "id": name}, epoch),
    ]


def test_history_has_the_last_session_and_all_checkpoints(paths: RunPaths) -> None:
    log = EventLog(paths.events)
    for event in (*session("first", 1, 3), *(last := session("second", 2, 4))):
        log.append(event)
    log.close()
    history, _ = fold_cached(History(), paths.events, paths.history)
    assert history.state == fold(last) and history.state.replicas[0].state is State.RUNNING
    assert history.started is not None and history.started.data["session"] == "second"
    assert history.epoch == 2 and [event.data["id"] for event in history.saves] == ["first", "second"]
    assert (len(history.training.of(0).committed), history.deliveries.last((0, 1, 0))) == (1, 2)
    assert [event.data["pid"] for event in history.keepers] == [4]


def test_a_run_without_a_log_has_no_history(paths: RunPaths) -> None:
    history, _ = fold_cached(History(), paths.events, paths.history)
    assert (history.started, history.epoch, history.state.replicas) == (None, 0, ())


def test_events_of_a_deposed_controller_are_ignored_after_the_new_epoch(paths: RunPaths) -> None:
    log = EventLog(paths.events)
    follower = Follower(paths.events)
    for event in session("only", 1, 3):
        log.append(event)
    history = History()
    history.catch_up(follower)
    late = {"attempt": 3, "rank": 0, "committed": True}
    log.append(Event(2.0, Kind.COMMIT, 0, {**late, "step": 6}, 1))
    log.append(Event(2.0, Kind.HEAD_STARTED, None, {"host": "b"}, 2))
    log.append(Event(2.0, Kind.COMMIT, 0, {**late, "step": 7}, 1))
    log.close()
    history.catch_up(follower)
    assert (history.state.replicas[0].committed, history.epoch) == (6, 2)


class StopReading(Exception):
    pass


def test_the_lease_is_renewed_while_a_long_log_is_read(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    claim = Claim(1, "a")
    assert take(paths.lease, claim)
    reading = threading.Event()
    seen = list[int]()

    def slow(*_: Any) -> History:
        while not seen or (not seen[-1] and len(seen) < 3000):
            reading.wait(0.01)
            seen.append(read(paths.lease, 1).beat)
        raise StopReading

    monkeypatch.setattr("slurm_ft.controller.startup.History", lambda: SimpleNamespace(catch_up=slow))
    spec = RunSpec("r", ReplicaSpec(("true",)), 1)

    async def scenario() -> None:
        holder = LeaseHolder(Lease(paths.lease, claim))
        controller = Controller(paths, spec, LocalLauncher(), SimpleNamespace(endpoint=""), "session", holder)  # type: ignore[arg-type]
        await controller.run(["a"], "L1", "a")

    with pytest.raises(StopReading):
        asyncio.run(scenario())
    assert seen[-1] >= 1

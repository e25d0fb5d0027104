"""Checkpoints of a whole run in its log: one line when they begin, and one when they are written."""

from __future__ import annotations

from pathlib import Path

import pytest

from slurm_ft.controller.agents import Peer
from slurm_ft.controller.controller import Controller
from slurm_ft.core import phases
from slurm_ft.core.commits import Commits, expand
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.transitions import fold, observe
from slurm_ft.launch.local import LocalLauncher
from slurm_ft.paths import RunPaths
from tests.world import World

REPLICAS = 3


def training() -> tuple[World, list[Event]]:
    events: list[Event] = []
    world = World(REPLICAS, record=events.append)
    for replica in range(REPLICAS):
        world.join(replica)
        world.commit(replica, 1)
    return world, events


def say(world: World, phase: str) -> None:
    for replica in range(REPLICAS):
        world.supervisor.queue_phase(replica, 0, phase)
    world.supervisor.flush_phases()


def test_all_that_begin_a_checkpoint_are_one_record_which_is_read_as_one_of_each() -> None:
    world, events = training()
    before = len(events)
    world.supervisor.commits.add(0, 7, Commits(2, 9, world.now, world.now))
    say(world, "checkpoint")
    assert [event.kind for event in events[before:]] == [Kind.COMMITS, Kind.PHASES], "what came before stands before"
    assert all(replica.writing for replica in fold(events).replicas)
    say(world, "train")
    assert not any(replica.writing for replica in fold(events).replicas)
    told = [(e.replica, e.data["phase"], e.data["attempt"]) for e in expand(events) if e.kind is Kind.PHASE]
    assert told == [(replica, phase, 1) for phase in ("checkpoint", "train") for replica in range(REPLICAS)]


def test_a_rank_that_has_written_at_once_has_written_all_the_same() -> None:
    world, events = training()
    for phase in ("checkpoint", "train"):
        world.supervisor.queue_phase(1, 0, phase)
    world.fail(1)
    said = [found for event in events if event.kind is Kind.PHASES for found in phases.from_record(event)]
    assert said == [(1, 0, "checkpoint"), (1, 0, "train")], "and both are recorded before the next event"


@pytest.mark.parametrize("group", [{}, {"replicas": "x", "rank": 0, "phase": "train"}, "train", {"replicas": "1"}])
def test_a_damaged_group_is_left_out(group: object) -> None:
    good = {"replicas": "0,2", "rank": 1, "phase": "train"}
    event = Event(1.0, Kind.PHASES, None, {"groups": [group, good]})
    assert list(phases.from_record(event)) == [(0, 1, "train"), (2, 1, "train")]


def test_a_host_writes_until_its_last_rank_has_ended() -> None:
    """Its first rank has said that it does, and has ended before the others."""
    state = RunState((Replica(0, ("node0",), state=State.TRAINING, attempt=1, step=1, ranks_per_host=2),))
    state = observe(state, Event(1.0, Kind.PHASE, 0, {"attempt": 1, "rank": 0, "phase": "checkpoint"}))
    writing = []
    for rank in (0, 1):
        state = observe(state, Event(2.0, Kind.RANK_DONE, 0, {"attempt": 1, "rank": rank}))
        writing.append(state.replicas[0].writing)
    assert writing == [True, False]


def acknowledged(made: Controller) -> int:
    """What replica 0, which has told one piece of news, hears when it says that it lives."""
    peer = Peer(0, 1, 0, "n0", 0.0)
    made.dispatcher.deliveries.accept(peer.key, 1)
    made.dispatcher._on_heartbeat(b"0", peer, {"type": "alive", "attempt": 1, "told": 1, "ranks": 1})
    return int(made.dispatcher._acks[b"0"]["got"])


def test_the_controller_waits_for_others_that_say_the_same(tmp_path: Path) -> None:
    class Wire:
        endpoint = "tcp://127.0.0.1:1"

    paths = RunPaths(tmp_path / "run")
    paths.create()
    made = Controller(paths, RunSpec("run", ReplicaSpec(("true",)), 2), LocalLauncher(), Wire(), "s")  # type: ignore[arg-type]
    made.supervisor.state = RunState(tuple(Replica(i, (f"n{i}",), 1, State.TRAINING, attempt=1) for i in range(2)))
    for replica in range(2):
        message = {"type": "phase", "phase": "checkpoint", "attempt": 1, "rank": 0, "n": 1, "age": 0.0}
        made.dispatcher._on_report(Peer(replica, 1, 0, f"n{replica}", 0.0), message)
    assert made.supervisor.pending_phases == {(0, 0): "checkpoint", (1, 0): "checkpoint"}
    assert acknowledged(made) == 0, "after a crash it must be told again"
    assert not any(replica.writing for replica in made.supervisor.state.replicas)
    made.supervisor.flush_phases()
    assert all(replica.writing for replica in made.supervisor.state.replicas)
    assert made.recorder.writer.flush(10.0)
    assert acknowledged(made) == 1
    made.recorder.writer.close()

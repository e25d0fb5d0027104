"""Phase changes of all replicas are batched into one event."""

from __future__ import annotations

from pathlib import Path

import pytest

from slurm_ft.controller.agents import AgentRecord
from slurm_ft.controller.controller import Controller
from slurm_ft.core import phases
from slurm_ft.core.commits import Commits, expand
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.transitions import fold, observe
from slurm_ft.launch.local.launcher import LocalLauncher
from slurm_ft.run_folder.paths import RunPaths
from tests.support.world import World

REPLICAS = 3


def training() -> tuple[World, list[Event]]:
    events: list[Event] = []
    world = World(REPLICAS, record=events.append)
    for replica in range(REPLICAS):
        world.join(replica)
        world.commit(replica, 1)
    return world, events


def report_phase(world: World, phase: str) -> None:
    for replica in range(REPLICAS):
        world.supervisor.queue_phase(replica, 0, phase)
    world.supervisor.flush_phases()


def test_simultaneous_phases_are_batched_and_expanded() -> None:
    world, events = training()
    before = len(events)
    world.supervisor.commits.add(0, 7, Commits(2, 9, world.now, world.now))
    report_phase(world, "checkpoint")
    assert [event.kind for event in events[before:]] == [Kind.COMMITS, Kind.PHASES], "order is preserved"
    assert all(replica.writing for replica in fold(events).replicas)
    report_phase(world, "train")
    assert not any(replica.writing for replica in fold(events).replicas)
    logged = [(e.replica, e.data["phase"], e.data["attempt"]) for e in expand(events) if e.kind is Kind.PHASE]
    assert logged == [(replica, phase, 1) for phase in ("checkpoint", "train") for replica in range(REPLICAS)]


def test_short_checkpoint_phase_is_logged() -> None:
    world, events = training()
    for phase in ("checkpoint", "train"):
        world.supervisor.queue_phase(1, 0, phase)
    world.fail(1)
    logged = [entry for event in events if event.kind is Kind.PHASES for entry in phases.from_record(event)]
    assert logged == [(1, 0, "checkpoint"), (1, 0, "train")], "and both are recorded before the next event"


@pytest.mark.parametrize("group", [{}, {"replicas": "x", "rank": 0, "phase": "train"}, "train", {"replicas": "1"}])
def test_malformed_group_is_skipped(group: object) -> None:
    good = {"replicas": "0,2", "rank": 1, "phase": "train"}
    event = Event(1.0, Kind.PHASES, None, {"groups": [group, good]})
    assert list(phases.from_record(event)) == [(0, 1, "train"), (2, 1, "train")]


def test_checkpoint_phase_lasts_until_the_last_rank_of_a_node_exits() -> None:
    """The node's first rank reports the checkpoint phase and exits before the others."""
    state = RunState((Replica(0, ("node0",), state=State.TRAINING, attempt=1, step=1, ranks_per_host=2),))
    state = observe(state, Event(1.0, Kind.PHASE, 0, {"attempt": 1, "rank": 0, "phase": "checkpoint"}))
    writing = []
    for rank in (0, 1):
        state = observe(state, Event(2.0, Kind.RANK_DONE, 0, {"attempt": 1, "rank": rank}))
        writing.append(state.replicas[0].writing)
    assert writing == [True, False]


def acknowledged(controller: Controller) -> int:
    """Returns the sequence number acknowledged in response to a heartbeat, after replica 0 has sent one message."""
    agent = AgentRecord(0, 1, 0, "n0", 0.0)
    controller.dispatcher.deliveries.accept(agent.key, 1)
    controller.dispatcher._on_heartbeat(b"0", agent, {"type": "alive", "attempt": 1, "told": 1, "ranks": 1})
    return int(controller.dispatcher._acks[b"0"]["got"])


def test_phases_are_acknowledged_only_after_they_are_logged(tmp_path: Path) -> None:
    class Wire:
        endpoint = "tcp://127.0.0.1:1"

    paths = RunPaths(tmp_path / "run")
    paths.create()
    controller = Controller(paths, RunSpec("run", ReplicaSpec(("true",)), 2), LocalLauncher(), Wire(), "s")  # type: ignore[arg-type]
    controller.supervisor.state = RunState(
        tuple(Replica(i, (f"n{i}",), 1, State.TRAINING, attempt=1) for i in range(2))
    )
    for replica in range(2):
        message = {"type": "phase", "phase": "checkpoint", "attempt": 1, "rank": 0, "n": 1, "age": 0.0}
        controller.dispatcher._on_report(AgentRecord(replica, 1, 0, f"n{replica}", 0.0), message)
    assert controller.supervisor.pending_phases == {(0, 0): "checkpoint", (1, 0): "checkpoint"}
    assert acknowledged(controller) == 0, "the agent must resend it after a crash"
    assert not any(replica.writing for replica in controller.supervisor.state.replicas)
    controller.supervisor.flush_phases()
    assert all(replica.writing for replica in controller.supervisor.state.replicas)
    assert controller.recorder.writer.flush(10.0)
    assert acknowledged(controller) == 1
    controller.recorder.writer.close()

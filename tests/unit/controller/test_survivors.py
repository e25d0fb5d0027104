"""Which replicas are announced to the survivors as failed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from slurm_ft.controller.survivors import failed_members
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State

MEMBERS = (0, 1, 2)


def run(*states: State, stop: str = "") -> RunState:
    return RunState(tuple(Replica(i, (f"node{i}",), state=state) for i, state in enumerate(states)), stop=stop)


def _event(kind: Kind, **data: object) -> Event:
    return Event(1.0, kind, 0, data)


@pytest.mark.parametrize("state", sorted(set(State) - RANKS_RUN - {State.FINISHED, State.DONE}))
def test_replica_whose_attempt_ended_has_failed(state: State) -> None:
    assert failed_members(run(State.TRAINING, state, State.RUNNING), MEMBERS) == [1]


def test_running_finished_and_non_member_replicas_have_not_failed() -> None:
    state = run(State.TRAINING, State.FINISHED, State.DONE, State.LOST)
    assert failed_members(state, MEMBERS) == []


def test_no_failure_is_announced_while_stopping() -> None:
    assert failed_members(run(State.TRAINING, State.ENDING, stop="a stop was asked for"), MEMBERS) == []


def test_replay_restores_members_and_announced_failures() -> None:
    training = RunProgress()
    started = _event(Kind.RANKS_STARTED, attempt=2)
    member = _event(Kind.MEMBER, attempt=2, id="r0:b")
    for event in [started, _event(Kind.MEMBER, attempt=1, id="r0:late"), member]:
        training.replay(event)
    assert training.members == {0: "r0:b"}
    for event in [_event(Kind.SURVIVORS_TOLD, member="r0:b", told=[1])]:
        training.replay(event)
    assert training.members == {}
    for event in [started, member, _event(Kind.RANKS_STARTED, attempt=3)]:
        training.replay(event)
    assert training.members == {}


def test_finished_replica_has_not_failed_while_its_job_step_ends() -> None:
    state = run(State.TRAINING, State.ENDING)
    finished = replace(state.replicas[1], then=State.DONE)
    assert failed_members(state.with_replica(finished), MEMBERS) == []
    assert failed_members(state, MEMBERS) == [1]

"""Logic follows reason codes, and the messages in logs of earlier releases have the same effect."""

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.transitions import fold
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.observe.ledger import Ledger
from tests.support.world import World


@pytest.mark.parametrize(
    ("data", "by_user"),
    [
        ({"why": "a stop was asked for"}, True),
        ({"why": "it got SIGTERM"}, False),
        ({"why": "any message", "reason_code": "user_stop"}, True),
        ({"why": "a stop was asked for", "reason_code": "other"}, False),
        ({"why": "any message", "reason_code": "from a newer release"}, False),
    ],
)
def test_only_a_user_stop_prevents_the_requeue(data, by_user):
    events = [
        *World().recorded,
        Event(1001.0, Kind.STOP_REQUESTED, None, {"why": "time limit", "code": 75}),
        Event(1002.0, Kind.STOP_REQUESTED, None, {**data, "code": 143}),
    ]
    assert fold(events).stop_code == (143 if by_user else 75)
    assert summarize_last_session(events, 143).stopped is by_user


@pytest.mark.parametrize(
    ("old_message", "outcome"),
    [
        (None, "finished"),
        ("the training was finished by its peers", "finished"),
        ("its peers finished the training 10.5 s ago", "finished"),
        ("the same failure at step 3 3 times in 2 of 2 replicas: KeyError at peers.py:1", "stopped"),
    ],
)
def test_outcome_of_a_failure_after_a_peer_has_finished(old_message, outcome):
    world = World(2)
    world.up(0)
    world.up(1)
    world.quorum(0)
    world.done(0)
    world.fail(1)
    world.settle()
    events = [Event.from_line(event.to_line()) for event in world.recorded]
    (ending,) = [event for event in events if event.kind is Kind.STEP_ENDING and event.replica == 1]
    assert ending.data["reason_code"] == "peers_finished"
    if old_message:
        old_data = {"step": 1, "then": "STOPPED", "why": old_message}
        events[events.index(ending)] = Event(ending.t, Kind.STEP_ENDING, 1, old_data)
    (incident,) = Ledger(events).incidents.all
    assert incident.outcome == outcome

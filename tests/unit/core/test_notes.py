"""Notes that carry state keep the keys that stored runs have."""

import pytest

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.notes import Topic

STORED = {
    Topic.STALLED: (notes.stalled("x", 5.0), {"text": "x", "still": True, "age": 5.0}),
    Topic.STALL_ENDED: (notes.stall_ended("x"), {"text": "x", "still": False}),
    Topic.AWAITED: (notes.awaited("x", 5.0, 7), {"text": "x: no progress for 5 s", "age": 5.0, "awaited": 7}),
    Topic.REGROUP: (notes.regroup("x"), {"text": "x", "regroup": True}),
    Topic.LEFT_OUT: (
        notes.left_out("x", 5.0, 7),
        {"text": "x: no progress for 5 s", "age": 5.0, "awaited": 7, "left_out": True},
    ),
    Topic.QUORUM_HELD: (notes.quorum_held("x", 2), {"text": "x", "placeholders": 2}),
    Topic.REPEATS: (notes.repeats("x", 3), {"text": "x", "repeats": 3}),
    Topic.WOKEN: (notes.woken("x"), {"text": "x", "awaited": None}),
    Topic.BAD_LOSS: (notes.bad_loss("x"), {"text": "x", "bad_loss": True}),
    Topic.VOTES_FAILING: (notes.votes_failing("x", 5.0), {"text": "x", "failed_votes": True, "age": 5.0}),
    Topic.VOTES_RECOVERED: (notes.votes_recovered("x"), {"text": "x", "failed_votes": False}),
    Topic.STATE_HELD: (notes.state_held("x"), {"text": "warning: x", "held": True}),
    Topic.RANK_WARNING: (notes.rank_warning("torch", "x"), {"text": "warning: x", "warning": "torch"}),
    Topic.RESUME: (notes.resume("x"), {"text": "x", "resume": True}),
    Topic.PROTECTION_VERIFIED: (notes.protection_verified("x"), {"text": "x", "protection_verified": True}),
    Topic.ROUTINE: (notes.routine("x"), {"text": "x", "routine": True}),
}


@pytest.mark.parametrize("topic", Topic)
def test_note_is_written_and_recognized_by_its_stored_keys(topic):
    built, stored = STORED[topic]
    assert built == stored
    assert notes.topic(Event(0.0, Kind.NOTE, data=stored)) is topic
    assert notes.topic(Event(0.0, Kind.AGENT_JOINED, data=stored)) is None

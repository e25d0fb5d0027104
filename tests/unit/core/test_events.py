import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.core.events import Event, Kind

COMMIT = Event(100.25, Kind.COMMIT, 1, {"step": 3, "committed": True})
NOTE = Event(101.0, Kind.NOTE, None, {"text": "what\nnow \u2028 ü"})


def test_a_line_is_one_json_object_with_the_time_the_event_and_the_replica() -> None:
    assert json.loads(COMMIT.to_line()) == {
        "t": 100.25, "event": "commit", "replica": 1, "step": 3, "committed": True
    }  # fmt: skip
    assert "replica" not in json.loads(NOTE.to_line())


@given(
    st.floats(0, 4e9).map(lambda t: round(t, 6)),
    st.sampled_from(Kind),
    st.none() | st.integers(0, 100),
    st.dictionaries(
        st.text(min_size=1).filter(lambda name: name not in ("t", "event", "replica")),
        st.none() | st.text() | st.integers() | st.lists(st.text()),
        max_size=3,
    ),
)
def test_event_round_trips(t: float, kind: Kind, replica: int | None, data: dict[str, object]) -> None:
    event = Event(t, kind, replica, data)
    line = event.to_line()
    assert Event.from_line(line) == event
    assert line.splitlines(keepends=True) == [line]


@pytest.mark.parametrize(
    "line",
    ["", "{", "[]", "3", "null", '{"t":1}', '{"event":"commit"}', '{"t":"x","event":"commit"}',
     '{"t":1,"event":"of a newer version"}', '{"t":null,"event":"commit"}', "\0\0\0"],
)  # fmt: skip
def test_invalid_line_is_skipped(line: str) -> None:
    assert Event.from_line(line) is None

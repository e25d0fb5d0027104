"""Pickling with a size limit."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.mesh.calls.serialization import dump


@given(st.recursive(st.integers() | st.text() | st.binary(), lambda inner: st.lists(inner) | st.tuples(inner)))
def test_dump_round_trips_within_the_limit(value: object) -> None:
    import pickle

    assert pickle.loads(dump(value, 2**20, "x")) == value

"""Encoding and decoding of mesh messages."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.mesh.transport.sockets import pack, unpack


@given(st.lists(st.binary(), min_size=1, max_size=4), st.text())
def test_pack_round_trips(parts: list[bytes], kind: str) -> None:
    unpacked = unpack(pack({"k": kind}, parts))
    assert unpacked is not None and unpacked[1:] == ({"k": kind}, parts)


@given(st.binary(max_size=64))
def test_unpack_tolerates_malformed_data(data: bytes) -> None:
    unpacked = unpack(data)
    assert unpacked is None or isinstance(unpacked[1], dict)

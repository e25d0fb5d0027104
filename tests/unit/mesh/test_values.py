"""Access to the values and errors of a ValueMesh."""

from __future__ import annotations

import logging

import pytest

from slurm_ft.mesh.errors import MeshError
from slurm_ft.mesh.extent import Extent
from slurm_ft.mesh.values import ValueMesh

EXTENT = Extent(("replica", "host", "gpu"), (1, 2, 2))


def with_error() -> ValueMesh[str]:
    return ValueMesh(EXTENT, {0: "a", 1: "b", 3: "d"}, {2: MeshError("lost")}, "step")


def test_item_allows_omitting_dimensions_of_size_one() -> None:
    values = with_error()
    assert values.item(host=1, gpu=1) == values.item(replica=0, host=1, gpu=1) == "d"
    with pytest.raises(KeyError):
        values.item(host=1)
    with pytest.raises(TypeError):
        values.item(host=1, gpu=1, node=0)
    with pytest.raises(IndexError):
        values.item(host=2, gpu=1)


def test_error_is_raised_only_when_accessed() -> None:
    values = with_error()
    assert [value for _, value in values.ok()] == ["a", "b", "d"]
    assert [dict(point) for point, _ in values.failed()] == [{"replica": 0, "host": 1, "gpu": 0}]
    for access in (
        lambda: values.item(host=1, gpu=0),
        lambda: list(values),
        lambda: list(values.values()),
        values.check,
    ):
        with pytest.raises(MeshError, match="lost"):
            access()
    assert list(values.slice(replica=0, host=0).values()) == ["a", "b"]
    with pytest.raises(MeshError):
        values.slice(gpu=0).slice(replica=0).check()


def test_only_unchecked_errors_are_logged(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR):
        with_error().failed()
        with_error().ok()
        ValueMesh(EXTENT, dict.fromkeys(range(4), 1), {})
        assert caplog.text == ""
        with_error()
    assert "1 of 4 results of step are errors that were never checked, the first: lost" in caplog.text


def test_falsy_values_are_returned_and_shown() -> None:
    values = ValueMesh(EXTENT, dict.fromkeys(range(4), 0), {})
    assert list(values.values()) == [0] * 4 and "gpu: 1/2}: 0" in repr(values)

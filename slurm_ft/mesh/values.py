"""What a call gives: a future that threads and coroutines can both wait for, and a value or an error for each place.

What arrives is kept as bytes, and turned into values by whoever asks first, in his own thread: no code of the user's
runs in the thread that talks to the mesh, and an import lock held by a waiting thread cannot stop that thread.
"""

from __future__ import annotations

import html
import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Generic, TypeVar

from slurm_ft.mesh.errors import MeshError
from slurm_ft.mesh.extent import Extent, Point

R = TypeVar("R")


log = logging.getLogger("slurm_ft.mesh")

SHOWN = 64
"""Rows of a table in a notebook, at most."""


class ValueMesh(Generic[R]):
    """Answers over an extent. A place that shrinking took out of the mesh has neither a value nor an error.

    It never hides an error: whoever reaches for a value that is not there gets the error raised, and one that is thrown
    away while nobody has looked at its errors says so in the log.
    """

    def __init__(
        self, extent: Extent, values: Mapping[int, R], errors: Mapping[int, MeshError], what: str = ""
    ) -> None:
        self.extent = extent
        self._values, self._errors, self._what = dict(values), dict(errors), what
        self._looked = not errors

    def items(self) -> Iterator[tuple[Point, R]]:
        """(point, value) in row-major order. Raises as `check` does."""
        return iter(self.check().ok())

    def values(self) -> Iterator[R]:
        """The values in row-major order. Raises as `check` does."""
        return (value for _, value in self.items())

    __iter__ = items

    def item(self, **coordinates: int) -> R:
        """The value at these coordinates; dimensions of size 1 may be left out.

        Raises the place's error, and KeyError when it has been taken out of the mesh.
        """
        ones = {label: 0 for label, size in zip(self.extent.labels, self.extent.sizes, strict=True) if size == 1}
        rank = self.extent.index(**{**ones, **coordinates})
        self._looked = True
        if rank in self._errors:
            raise self._errors[rank]
        if rank not in self._values:
            raise KeyError(f"{self.extent.point(rank)} was taken out of the mesh")
        return self._values[rank]

    def slice(self, **selection: int | slice) -> ValueMesh[R]:
        """A part of the answers, with the part's own coordinates."""
        self._looked = True
        region = self.extent.slice(**selection)
        places = dict(enumerate(region))
        values = {new: self._values[old] for new, old in places.items() if old in self._values}
        errors = {new: self._errors[old] for new, old in places.items() if old in self._errors}
        return ValueMesh(region.extent, values, errors, self._what)

    def flatten(self, name: str) -> ValueMesh[R]:
        """The same answers along one dimension."""
        self._looked = True
        return ValueMesh(Extent((name,), (self.extent.size,)), self._values, self._errors, self._what)

    def ok(self) -> list[tuple[Point, R]]:
        """(point, value) of those that answered."""
        self._looked = True
        return [(self.extent.point(rank), self._values[rank]) for rank in sorted(self._values)]

    def failed(self) -> list[tuple[Point, MeshError]]:
        """(point, error) of those that did not."""
        self._looked = True
        return [(self.extent.point(rank), self._errors[rank]) for rank in sorted(self._errors)]

    def check(self) -> ValueMesh[R]:
        """Give the answers back if there is no error among them, else raise the first one."""
        self._looked = True
        if self._errors:
            first, *others = (error for _, error in self.failed())
            raise _with_note(first, others)
        return self

    @property
    def size(self) -> int:
        return self.extent.size

    def __len__(self) -> int:
        return self.extent.size

    def __del__(self) -> None:
        if not getattr(self, "_looked", True):
            first = next(iter(self._errors.values()))
            log.error("%d of %d answers of %s are errors that nobody looked at, the first: %s",
                      len(self._errors), self.extent.size, self._what or "a call", first)  # fmt: skip

    def __repr__(self) -> str:
        failed = f", {len(self._errors)} failed" if self._errors else ""
        shown = ", ".join(f"{self.extent.point(rank)}: {_short(self._cell(rank))}" for rank in range(min(self.size, 8)))
        more = ", ..." if self.size > 8 else ""
        return f"ValueMesh({self.extent}{failed}; {shown}{more})"

    def _repr_html_(self) -> str:
        more = f"{self.size - SHOWN} more" if self.size > SHOWN else ""
        ranks = range(min(self.size, SHOWN))
        rows = [[*self.extent.point(rank).values(), _short(self._cell(rank), 200)] for rank in ranks]
        return html_table(more, [*self.extent.labels, "value"], rows)

    def _cell(self, rank: int) -> Any:
        return self._errors.get(rank) or self._values.get(rank, "(taken out)")


def html_table(caption: str, names: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    """What a notebook shows."""

    def row(cells: Iterable[object], tag: str) -> str:
        return "<tr>" + "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells) + "</tr>"

    body = row(names, "th") + "".join(row(cells, "td") for cells in rows)
    return f"<table><caption>{html.escape(caption)}</caption>{body}</table>"


def _short(value: Any, width: int = 40) -> str:
    text = f"{type(value).__name__}: {str(value).splitlines()[0]}" if isinstance(value, MeshError) else repr(value)
    return text if len(text) <= width else text[: width - 3] + "..."


def _with_note(error: MeshError, others: list[MeshError]) -> MeshError:
    if others and not getattr(error, "__notes__", None):
        error.add_note(f"and {len(others)} more: " + "; ".join(str(other.point) for other in others[:8]))
    return error

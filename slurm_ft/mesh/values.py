"""The per-process results of a mesh call."""

from __future__ import annotations

import builtins
import logging
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from slurm_ft.mesh.errors import MeshError
from slurm_ft.mesh.extent import Extent, Point

R = TypeVar("R")


log = logging.getLogger("slurm_ft.mesh")

MAX_TABLE_ROWS = 64
"""The maximum number of table rows shown in a notebook."""


@dataclass
class Receipt:
    """Whether the program has looked at the errors of a call. Unlike the call, it keeps no result alive."""

    is_checked: bool = False


class ValueMesh(Generic[R]):
    """The results of a call: a value or an error for each process.

    Accessing the value of a failed process raises its error. Errors that were never inspected are logged when the
    object is garbage collected. A process removed by `Action.SHRINK` has neither a value nor an error.

    Attributes:
        extent: The shape of the called mesh.
    """

    _receipt = Receipt()  # the results of a call get that of the call

    def __init__(
        self, extent: Extent, values: Mapping[int, R], errors: Mapping[int, MeshError], what: str = ""
    ) -> None:
        self.extent = extent
        self._values = dict(values)
        self._errors = dict(errors)
        self._what = what
        self._inspected = not errors

    def items(self) -> Iterator[tuple[Point, R]]:
        """Returns an iterator over (point, value) pairs in rank order.

        Raises:
            MeshError: The call failed in at least one process.
        """
        return iter(self.check().ok())

    def values(self) -> Iterator[R]:
        """Returns an iterator over the values in rank order.

        Raises:
            MeshError: The call failed in at least one process.
        """
        return (value for _, value in self.items())

    __iter__ = items

    def item(self, **coordinates: int) -> R:
        """Returns the value of one process.

        Args:
            **coordinates: The coordinates of the process. Dimensions of size 1 may be omitted.

        Raises:
            MeshError: The call failed in that process.
            KeyError: A coordinate is missing, or the process was removed from the mesh.
        """
        defaults = {label: 0 for label, size in zip(self.extent.labels, self.extent.sizes, strict=True) if size == 1}
        rank = self.extent.index(**{**defaults, **coordinates})
        self._inspected = True
        if rank in self._errors:
            self._note_checked()
            raise self._errors[rank]
        if rank not in self._values:
            raise KeyError(f"{self.extent.point(rank)} was removed from the mesh")
        return self._values[rank]

    def slice(self, **selection: int | builtins.slice) -> ValueMesh[R]:
        """Returns the results of the selected processes, renumbered from 0. See `ProcessMesh.slice`."""
        self._inspected = True
        region = self.extent.slice(**selection)
        ranks = dict(enumerate(region))
        values = {new: self._values[old] for new, old in ranks.items() if old in self._values}
        errors = {new: self._errors[old] for new, old in ranks.items() if old in self._errors}
        return self._view(region.extent, values, errors)

    def flatten(self, name: str) -> ValueMesh[R]:
        """Returns the same results in a single dimension called `name`."""
        self._inspected = True
        return self._view(Extent((name,), (self.extent.size,)), self._values, self._errors)

    def _view(self, extent: Extent, values: Mapping[int, R], errors: Mapping[int, MeshError]) -> ValueMesh[R]:
        view = ValueMesh(extent, values, errors, self._what)
        view._receipt = self._receipt
        return view

    def _note_checked(self) -> None:
        self._inspected = True
        if self._errors:
            self._receipt.is_checked = True

    def ok(self) -> list[tuple[Point, R]]:
        """Returns (point, value) for each process in which the call succeeded."""
        self._note_checked()
        return [(self.extent.point(rank), self._values[rank]) for rank in sorted(self._values)]

    def failed(self) -> list[tuple[Point, MeshError]]:
        """Returns (point, error) for each process in which the call failed."""
        self._note_checked()
        return [(self.extent.point(rank), self._errors[rank]) for rank in sorted(self._errors)]

    def check(self) -> ValueMesh[R]:
        """Returns this object if it holds no errors.

        Raises:
            MeshError: The error of the lowest failed rank.
        """
        self._inspected = True
        if self._errors:
            first, *others = (error for _, error in self.failed())
            raise _with_note(first, others)
        return self

    @property
    def size(self) -> int:
        """The number of processes in the called mesh, including failed and removed ones."""
        return self.extent.size

    def __len__(self) -> int:
        return self.extent.size

    def __del__(self) -> None:
        if not getattr(self, "_inspected", True):
            first = next(iter(self._errors.values()))
            log.error("%d of %d results of %s are errors that were never checked, the first: %s",
                      len(self._errors), self.extent.size, self._what or "a call", first)  # fmt: skip

    def __repr__(self) -> str:
        failed = f", {len(self._errors)} failed" if self._errors else ""
        shown = ", ".join(
            f"{self.extent.point(rank)}: {_abbreviate(self._cell(rank))}" for rank in range(min(self.size, 8))
        )
        more = ", ..." if self.size > 8 else ""
        return f"ValueMesh({self.extent}{failed}; {shown}{more})"

    def _repr_html_(self) -> str:
        more = f"{self.size - MAX_TABLE_ROWS} more" if self.size > MAX_TABLE_ROWS else ""
        ranks = range(min(self.size, MAX_TABLE_ROWS))
        rows = [[*self.extent.point(rank).values(), _abbreviate(self._cell(rank), 200)] for rank in ranks]
        return html_table(more, [*self.extent.labels, "value"], rows)

    def _cell(self, rank: int) -> Any:
        return self._errors.get(rank) or self._values.get(rank, "(removed)")


def html_table(caption: str, names: Iterable[str], rows: Iterable[Iterable[object]]) -> str:
    """Renders an HTML table for display in a notebook."""
    import html  # late, because a project can have a file of this name

    def row(cells: Iterable[object], tag: str) -> str:
        return "<tr>" + "".join(f"<{tag}>{html.escape(str(cell))}</{tag}>" for cell in cells) + "</tr>"

    body = row(names, "th") + "".join(row(cells, "td") for cells in rows)
    return f"<table><caption>{html.escape(caption)}</caption>{body}</table>"


def _abbreviate(value: Any, width: int = 40) -> str:
    text = f"{type(value).__name__}: {str(value).splitlines()[0]}" if isinstance(value, MeshError) else repr(value)
    return text if len(text) <= width else text[: width - 3] + "..."


def _with_note(error: MeshError, others: list[MeshError]) -> MeshError:
    note = f"and {len(others)} more: " + "; ".join(str(other.point) for other in others[:8])
    if others and note not in getattr(error, "__notes__", ()):
        error.add_note(note)
    return error

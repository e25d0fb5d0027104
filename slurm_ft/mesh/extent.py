"""Mesh shapes and coordinates, using Monarch's terms: extent, point and region.

Indices are row-major: the last dimension varies fastest. As in Monarch, an unknown dimension raises TypeError, a
missing coordinate raises KeyError, and a coordinate out of range raises IndexError.
"""

from __future__ import annotations

import builtins
import dataclasses
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping


@dataclasses.dataclass(frozen=True)
class Extent:
    """The shape of a mesh. Iterating yields its points in row-major order.

    Attributes:
        labels: The dimension names.
        sizes: The size of each dimension.

    Raises:
        ValueError: A label appears twice, a size is less than 1, or the tuples differ in length.
    """

    labels: tuple[str, ...]
    sizes: tuple[int, ...]

    def __post_init__(self) -> None:
        if len(self.labels) != len(self.sizes):
            raise ValueError(f"the extent has {len(self.labels)} labels but {len(self.sizes)} sizes")
        if len(set(self.labels)) < len(self.labels):
            raise ValueError(f"a dimension name appears twice: {self.labels}")
        if any(size < 1 for size in self.sizes):
            raise ValueError(f"every dimension size must be 1 or more: {self}")

    @property
    def size(self) -> int:
        """The number of points. An extent without dimensions has one."""
        return math.prod(self.sizes)

    @property
    def strides(self) -> tuple[int, ...]:
        """The row-major stride of each dimension."""
        return tuple(math.prod(self.sizes[axis + 1 :]) for axis in range(len(self.sizes)))

    def point(self, index: int) -> Point:
        """Returns the point with the given row-major index.

        Raises:
            IndexError: The index is out of range.
        """
        return Point(self, index)

    def index(self, **coordinates: int) -> int:
        """Returns the row-major index of the point at the given coordinates. See `Region.index`."""
        return self.region.index(**coordinates)

    @property
    def region(self) -> Region:
        """The region that covers the whole extent."""
        return Region(self.labels, self.sizes, self.strides)

    def slice(self, **selection: int | builtins.slice) -> Region:
        """Returns the selected region. See `Region.slice`."""
        return self.region.slice(**selection)

    def flatten(self, name: str) -> Region:
        """Returns a region with all points in a single dimension called `name`."""
        return self.region.flatten(name)

    def __iter__(self) -> Iterator[Point]:
        return (Point(self, index) for index in range(self.size))

    def __len__(self) -> int:
        return self.size

    def __str__(self) -> str:
        sizes = zip(self.labels, self.sizes, strict=True)
        return "{" + ", ".join(f"{label}: {size}" for label, size in sizes) + "}"


@dataclasses.dataclass(frozen=True)
class Point(Mapping[str, int]):
    """A position in an extent. It maps dimension names to coordinates, as in `point["gpu"]`.

    Attributes:
        extent: The extent that contains the point.
        index: The row-major index of the point.

    Raises:
        IndexError: The index is out of range.
    """

    extent: Extent
    index: int

    def __post_init__(self) -> None:
        if not 0 <= self.index < self.extent.size:
            raise IndexError(f"index {self.index} is outside {self.extent}, which has {self.extent.size} points")

    @property
    def coordinates(self) -> dict[str, int]:
        """The coordinate along each dimension."""
        steps = zip(self.extent.labels, self.extent.strides, self.extent.sizes, strict=True)
        return {label: self.index // stride % size for label, stride, size in steps}

    @property
    def rank(self) -> int:
        """Monarch's name for `index`."""
        return self.index

    def size(self, label: str) -> int:
        """Returns the size of the dimension `label`.

        Raises:
            KeyError: The dimension does not exist.
        """
        return dict(zip(self.extent.labels, self.extent.sizes, strict=True))[label]

    def __getitem__(self, label: str) -> int:
        return self.coordinates[label]

    def __iter__(self) -> Iterator[str]:
        return iter(self.extent.labels)

    def __len__(self) -> int:
        return len(self.extent.labels)

    def __str__(self) -> str:
        axes = zip(self.coordinates.items(), self.extent.sizes, strict=True)
        return "{" + ", ".join(f"{label}: {coordinate}/{size}" for (label, coordinate), size in axes) + "}"


@dataclasses.dataclass(frozen=True)
class Region:
    """A strided view of an extent, like a tensor view.

    Iterating yields the indices of its points in the original extent. A slice of a region refers to the same original
    extent.

    Attributes:
        labels: The dimension names.
        sizes: The size of each dimension.
        strides: The stride of each dimension in the original extent.
        offset: The index of the first point in the original extent.
    """

    labels: tuple[str, ...]
    sizes: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int = 0

    @property
    def extent(self) -> Extent:
        """The shape of the region. The points of this extent are numbered from 0."""
        return Extent(self.labels, self.sizes)

    @property
    def size(self) -> int:
        """The number of points."""
        return math.prod(self.sizes)

    def index(self, **coordinates: int) -> int:
        """Converts coordinates within this region to an index in the original extent.

        Args:
            **coordinates: A coordinate for every dimension.

        Raises:
            KeyError: A coordinate is missing.
            TypeError: A dimension does not exist.
            IndexError: A coordinate is out of range.
        """
        self._check_labels(coordinates)
        steps = (_check_coordinate(label, coordinates[label], size) * stride for label, size, stride in self._axes())
        return sum(steps, self.offset)

    def slice(self, **selection: int | builtins.slice) -> Region:
        """Returns the selected part of the region.

        Args:
            **selection: An integer or a slice per dimension. An integer removes the dimension; a slice keeps it.

        Raises:
            TypeError: A dimension does not exist.
            IndexError: An integer is negative or too large, or a slice is empty.
        """
        self._check_labels(selection)
        offset = self.offset
        axes: list[tuple[str, int, int]] = []
        for label, size, stride in self._axes():
            selector = selection.get(label, slice(None))
            if isinstance(selector, int):
                offset += _check_coordinate(label, selector, size) * stride
                continue
            steps = range(size)[selector]
            if not steps:
                raise IndexError(f"{label}={selector} selects nothing from a dimension of size {size}")
            offset += steps.start * stride
            axes.append((label, len(steps), stride * steps.step))
        return _region(axes, offset)

    def flatten(self, name: str) -> Region:
        """Returns a region with the same points in a single dimension called `name`.

        Raises:
            ValueError: The points are not evenly spaced, so no single stride describes them.
        """
        # The stride of a dimension of size 1 is irrelevant.
        axes = [(size, stride) for _, size, stride in self._axes() if size > 1]
        for (_, outer), (size, inner) in itertools.pairwise(axes):
            if outer != size * inner:
                raise ValueError(f"the region {self.extent} has gaps and cannot be flattened")
        return Region((name,), (self.size,), (axes[-1][1] if axes else 1,), self.offset)

    def rename(self, **names: str) -> Region:
        """Returns a region with renamed dimensions, as in `rename(host="node")`.

        Raises:
            TypeError: A dimension does not exist.
            ValueError: A new name is already in use.
        """
        self._check_labels(names)
        return _region([(names.get(label, label), size, stride) for label, size, stride in self._axes()], self.offset)

    def split(self, **parts: tuple[str, ...] | int) -> Region:
        """Returns a region with dimensions split into several.

        For example, `split(gpu=("dp", "tp"), tp=2)` turns `{gpu: 8}` into `{dp: 4, tp: 2}`.

        Args:
            **parts: A tuple of new names for each dimension to split, and a size for each new name. One size per split
                may be omitted.

        Raises:
            ValueError: The new sizes do not multiply to the original size, or a name is already in use.
            TypeError: A keyword names no existing or new dimension.
        """
        splits = {label: part for label, part in parts.items() if not isinstance(part, int)}
        given = {label: part for label, part in parts.items() if isinstance(part, int)}
        self._check_labels(splits)
        unknown = sorted(set(given) - set(itertools.chain.from_iterable(splits.values())))
        if unknown:
            raise TypeError(f"a size is given for {unknown[0]!r}, which is not one of the new dimensions")
        axes: list[tuple[str, int, int]] = []
        for label, size, stride in self._axes():
            if label not in splits:
                axes.append((label, size, stride))
                continue
            inner = stride * size
            for name, part in zip(splits[label], _part_sizes(label, size, splits[label], given), strict=True):
                inner //= part
                axes.append((name, part, inner))
        return _region(axes, self.offset)

    def __iter__(self) -> Iterator[int]:
        steps = [range(0, size * stride, stride) for _, size, stride in self._axes()]
        return (self.offset + sum(step) for step in itertools.product(*steps))

    def __len__(self) -> int:
        return self.size

    def _axes(self) -> Iterator[tuple[str, int, int]]:
        return zip(self.labels, self.sizes, self.strides, strict=True)

    def _check_labels(self, given: Iterable[str]) -> None:
        unknown = [label for label in given if label not in self.labels]
        if unknown:
            raise TypeError(f"no dimension {unknown[0]!r} in {self.extent}")


def _region(axes: list[tuple[str, int, int]], offset: int) -> Region:
    """Builds a region from (label, size, stride) triples. Raises ValueError for an invalid shape."""
    extent = Extent(tuple(label for label, _, _ in axes), tuple(size for _, size, _ in axes))
    return Region(extent.labels, extent.sizes, tuple(stride for _, _, stride in axes), offset)


def _part_sizes(label: str, size: int, names: tuple[str, ...], given: Mapping[str, int]) -> list[int]:
    unsized = [name for name in names if name not in given]
    known = math.prod(given[name] for name in names if name in given)
    fits_exactly = not unsized and known == size
    has_room_for_rest = len(unsized) == 1 and known >= 1 and size % known == 0
    if not (fits_exactly or has_room_for_rest):
        requested = ", ".join(f"{name}={given[name]}" if name in given else name for name in names)
        raise ValueError(f"{label} of size {size} cannot be split into ({requested})")
    return [given.get(name, size // known) for name in names]


def _check_coordinate(label: str, coordinate: int, size: int) -> int:
    if not 0 <= coordinate < size:
        raise IndexError(f"{label}={coordinate} is outside 0 to {size - 1}")
    return coordinate

"""Divides data files among ranks, so that each record belongs to exactly one.

Files are cut into blocks that can be read on their own. The blocks are lined up in a random order, and each rank gets
an equally long part of that line. So all ranks have about as much data, from all over the dataset.

A resume reads the current block again. A block is 16 KiB of JSONL or 1 MiB of text, or up to 1/8,192 of a large
dataset. In Parquet it is a row group. For compressed files, UTF-16, CSV and the formats that `datasets` reads, a
resume passes over the current file from its start.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

from pyarrow import parquet

from slurm_ft.train.titan.own_data.files import DataFile

MAX_BLOCKS = 16_384
BLOCKS_PER_RANK = 8
MIN_BLOCK_BYTES = 256
BLOCK_BYTES = {"text": 2**20, "json": 2**14}
"""Unless that gives too many or too few blocks. Those of a text are long, because attention ends with the block."""
MAX_FOOTERS = 256
"""How many Parquet files every rank may open to list their row groups."""
GOLDEN_RATIO = 0.6180339887498949


@dataclass(frozen=True)
class Block:
    """A whole file, `size` bytes of it from `start`, or one of its row groups."""

    file: DataFile
    size: int
    start: int | None = None
    row_group: int | None = None
    share: tuple[float, float] = (0.0, 1.0)
    """The fraction of its records that this rank takes, where ranks share a block that cannot be cut."""

    def takes(self, record: int) -> bool:
        """Returns whether the record with this index belongs to this rank.

        Multiples of the golden ratio spread evenly over any fractions, however many records there are.
        """
        return self.share[0] <= (0.5 + record * GOLDEN_RATIO) % 1 < self.share[1]

    def order(self, salt: str | None) -> tuple[str, str, int]:
        """Returns a sort key that does not depend on the other blocks. It is random unless `salt` is None."""
        place = self.file.name, self.start or self.row_group or 0
        digest = "" if salt is None else hashlib.sha256(ascii((salt, place)).encode()).hexdigest()[:16]
        return digest, *place


def blocks_of_rank(files: Sequence[DataFile], rank: int, ranks: int) -> list[Block]:
    """Returns the blocks that a rank reads."""
    formats: dict[tuple[str, bool], list[DataFile]] = {}
    for file in files:  # sizes are comparable only within a format
        formats.setdefault((file.kind, file.is_compressed), []).append(file)
    own: list[Block] = []
    for alike in formats.values():
        total = sum(file.size for file in alike)
        line = [block for file in alike for block in _cut(file, total, ranks)]
        line.sort(key=lambda block: block.order("ranks"))
        own += _part(line, rank, ranks)
    return [part for block in own for part in row_groups(block)]


def _cut(file: DataFile, total: int, ranks: int) -> list[Block]:
    """Cuts a file into blocks. `total` is the size of all files of its format."""
    whole = Block(file, file.size)
    if file.kind == "parquet" and file.size * MAX_FOOTERS >= total:
        return row_groups(whole)
    if file.is_compressed or file.kind not in BLOCK_BYTES:
        return [whole]
    size = max(BLOCK_BYTES[file.kind], total // MAX_BLOCKS)
    size = max(min(size, total // (ranks * BLOCKS_PER_RANK)), MIN_BLOCK_BYTES)
    size = 2 ** (size - 1).bit_length()  # stays the same when a record is corrected
    if file.size <= size or not _can_cut_at_bytes(file):
        return [whole]
    return [Block(file, min(size, file.size - start), start) for start in range(0, file.size, size)]


def _can_cut_at_bytes(file: DataFile) -> bool:
    if not file.has_lines:
        return False
    _, encoding = file.head()
    return not encoding.startswith("utf-16")


def row_groups(block: Block) -> list[Block]:
    """Cuts a whole Parquet file, and leaves any other block as it is."""
    if block.file.kind != "parquet" or block.row_group is not None:
        return [block]
    try:
        footer = parquet.read_metadata(block.file.path)
    except ValueError:
        return [replace(block, row_group=0)]  # reading it names the damage
    rows = [footer.row_group(index).num_rows for index in range(footer.num_row_groups)]
    return [
        replace(block, size=block.size * count // footer.num_rows + 1, row_group=index)
        for index, count in enumerate(rows)
        if count
    ]


def _part(line: list[Block], rank: int, ranks: int) -> Iterator[Block]:
    """Yields a rank's part of the lined-up blocks. It cuts or shares the blocks at both ends."""
    total = sum(block.size for block in line)
    offset = 0
    for block in line:
        low = max(total * rank // ranks - offset, 0)
        high = min(total * (rank + 1) // ranks - offset, block.size)
        offset += block.size
        if low >= high:
            continue
        if high - low == block.size:
            yield block
        elif block.start is None:
            yield replace(block, share=(low / block.size, high / block.size))
        else:
            yield replace(block, start=block.start + low, size=high - low)

"""A torchtitan data loader that packs documents from local files as torchtitan's own loaders do.

Each pass shuffles a rank's blocks, and the records within 2 MB of text. A rank for which there is no document repeats
the documents of other ranks. Memory depends on the longest record and the number of files, but not on their size.

A bad record is skipped. In a text file, up to 65,536 characters around the fault are skipped.

A checkpoint of plain torchtitan or of an earlier release continues with the loader that wrote it, unless
`--checkpoint.exclude_from_loading dataloader` is passed.

These faults end the replica without a restart: a damaged file, a stray quote that spans lines of a table, a record of
over 268 million characters, and more bad records than MAX_BAD_RECORDS and MAX_BAD_SHARE allow.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.train.notices import warn
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.runtime.refusal import refuse
from slurm_ft.train.titan.own_data import files, records, splits
from slurm_ft.train.titan.own_data.blocks import Block, blocks_of_rank
from slurm_ft.train.titan.own_data.earlier import listing

logger = logging.getLogger(__name__)

MAX_BAD_RECORDS = 100
"""A few bad records must not end a long training. More than this, and than MAX_BAD_SHARE, mean wrong data."""
MAX_BAD_SHARE = 0.01
MAX_PADDING = 0.5
"""The share of a batch above which padding gets a warning."""


def find(path: str, column: str, is_earlier: bool) -> splits.Splits:
    """Returns the files of a dataset, by the rules with which its run has begun. Raises UsageError."""
    return listing.find(Path(path), column) if is_earlier else splits.find(Path(path))


@dataclass
class Position:
    """A stored format. It does not depend on the batch size or the sequence length."""

    epoch: int = 0
    block: tuple[str, str, int] = ("", "", 0)
    """The sort key of the current block."""
    piece: int = 0
    token: int = 0
    previous: int | None = None
    """The last token of the piece before."""


class FileLoader(upstream.BaseDataLoader):
    """Yields the batches of one rank. A resume reads only the current block again, and tokenizes only one piece."""

    @dataclass(kw_only=True, slots=True)
    class Config(upstream.BaseDataLoader.Config):
        column: str = "text"
        split: str = "train"
        seed: int | None = 42
        """None reads in the order of the files."""
        infinite: bool = True
        repeat: bool = False
        """The name under which the validator of torchtitan 0.4 sets `infinite`."""
        replaced: Any = None
        """The config's own loader, which continues the checkpoints that have its positions."""
        is_earlier: bool = False
        """Whether it reads the files and rows of earlier releases (earlier/)."""

        def data_files(self) -> list[files.DataFile]:
            found = find(str(self.dataset_path), self.column, self.is_earlier)
            return found.train if self.split == "train" else found.validation

    def __init__(self, config: Config, *, dp_world_size: int, dp_rank: int, tokenizer: Any, **arguments: Any) -> None:
        self._config = config
        self._tokenizer = tokenizer
        self._packer = upstream.Packer(config, arguments)
        self._blocks = blocks_of_rank(config.data_files(), dp_rank, dp_world_size)
        self._position = Position()
        self._pieces_read = 0
        self._bad_records = 0
        self._repeats = upstream.repeats(config)
        self._forced = tokenizer.encode("", add_bos=False, add_eos=False)  # by the tokenizer's own template
        if self._repeats and self._is_empty():
            warn("few_documents", f"{config.dataset_path} has too few documents for {dp_world_size} ranks: some repeat")
            self._blocks = blocks_of_rank(config.data_files(), 0, 1)

    def state_dict(self) -> dict[str, Any]:
        return asdict(self._position)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._position = Position(**state_dict)

    def __iter__(self) -> Iterator[Any]:
        """Packs the documents into batches of segments.

        A segment is the tokens of a document within one sequence, and one more as the last label.
        """
        segments: list[list[int]] = []
        room = 0  # in the last segment
        used = 0
        for tokens, follows in self._epochs():
            position = self._position
            if not follows:
                room = 0
            while position.token < len(tokens) - 1:
                if not room:
                    if not self._packer.room(used, len(segments)):
                        self._check_padding(used, len(segments))
                        yield self._packer.batch(segments)
                        segments = []
                        used = 0
                    room = self._packer.room(used, len(segments))
                    segments.append([tokens[position.token]])
                labels = tokens[position.token + 1 : position.token + 1 + room]
                segments[-1] += labels
                position.token += len(labels)
                room -= len(labels)
                used += len(labels)
        if segments:
            yield self._packer.batch(segments)

    def _check_padding(self, tokens: int, documents: int) -> None:
        padding = self._packer.padding(tokens)
        if padding > MAX_PADDING and self._config.split == "train":
            cause = f"{padding:.0%} of a batch is padding, because it may hold only {documents} documents"
            warn("padding", f"{cause}; raise --dataloader.max_num_documents")

    def _epochs(self) -> Iterator[tuple[list[int], bool]]:
        """Yields what `_rest_of_epoch` does, for one pass over the data or for ever."""
        while self._repeats or not self._position.epoch:
            epoch = self._position.epoch
            has_no_tokens = self._position == Position(epoch)  # only a whole pass can show that
            for tokens, follows in self._rest_of_epoch():
                has_no_tokens &= len(tokens) < 2
                yield tokens, follows
            if has_no_tokens and self._repeats:
                refuse(f"{self._config.dataset_path} has no tokens for this rank", "check the data and the tokenizer")
            if self._repeats and not epoch:
                logger.warning("this rank has read its part of %s, and repeats it", self._config.dataset_path)
            self._position = Position(epoch + 1)
            self._bad_records = 0

    def _rest_of_epoch(self) -> Iterator[tuple[list[int], bool]]:
        """Yields the tokens of each piece, and whether they continue the previous ones."""
        epoch = self._position.epoch
        salt = None if self._config.seed is None else f"{self._config.seed} {epoch}"
        for block in sorted(self._blocks, key=lambda block: block.order(salt)):
            key = block.order(salt)
            if key < self._position.block:
                continue
            if key > self._position.block:
                self._position = Position(epoch, key)
            block_salt = None if salt is None else key[0]
            for piece in itertools.islice(self._read(block, block_salt), self._position.piece, None):
                tokens = self._encode(piece)
                if piece.follows and self._position.previous is not None:
                    tokens.insert(0, self._position.previous)
                yield tokens, piece.follows
                last_token = tokens[-1] if tokens else None
                self._position = Position(epoch, key, self._position.piece + 1, previous=last_token)

    def _read(self, block: Block, salt: str | None) -> Iterator[records.DocumentPiece]:
        try:
            for piece in records.read(block, self._config.column, salt, self._skip):
                self._pieces_read += 1
                yield piece
        except UsageError as failure:
            refuse(failure.message, failure.hint)  # a restart would fail at the same place

    def _is_empty(self) -> bool:
        return not any(piece for block in self._blocks for piece in self._read(block, None))

    def _skip(self, bad: files.BadRecord) -> None:
        self._bad_records += 1
        if self._bad_records > max(MAX_BAD_RECORDS, MAX_BAD_SHARE * self._pieces_read):
            raise UsageError(f"{self._bad_records} records are bad, the last at {bad.message}", bad.hint)
        logger.warning("skipped %s", bad.message)
        warn("bad_record", f"skipped {bad.message}; the ranks' logs name any further bad records")

    def _encode(self, piece: records.DocumentPiece) -> list[int]:
        """Tokenizes a piece, with special tokens only at the start and the end of its document."""
        tokens: list[int] = self._tokenizer.encode(piece.text, add_bos=piece.starts, add_eos=piece.ends)
        if not piece.starts and tokens[:1] == self._forced[:1]:
            del tokens[:1]
        if not piece.ends and tokens[-1:] == self._forced[-1:]:
            del tokens[-1:]
        return tokens

"""A deterministic torchtitan data loader for a small local text corpus. `--dataset-path` replaces it (own_data/)."""

from __future__ import annotations

import functools
import json
import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.data.shuffle import permutation
from slurm_ft.train.patches.titan import upstream
from slurm_ft.train.state.shards import State
from slurm_ft.util import lookup
from slurm_ft.util.text_files import read_text_file


class TextLoader(upstream.BaseDataLoader):
    """Yields batches that depend only on the seed, the batch number and the rank.

    `dataset_path` is a file or a directory of .txt files, or of .jsonl or .json files with one {"text": ...} object per
    line. Every rank tokenizes all of it, at about 10 MB/s. The tokens are cut into windows of `seq_len`. Each epoch
    shuffles the windows and divides them among all ranks of all replicas.
    """

    @dataclass(kw_only=True, slots=True)
    class Config(upstream.BaseDataLoader.Config):
        seed: int = 42
        infinite: ClassVar[bool] = True

    def __init__(
        self,
        config: Config,
        *,
        dp_world_size: int,
        dp_rank: int,
        tokenizer: Any,
        **arguments: Any,
    ) -> None:
        try:
            local_batch_size, seq_len = upstream.batch_shape(arguments)
        except ValueError as failure:
            raise UsageError(str(failure), "set the size with --batch-size") from None
        self._seed = config.seed
        self._rank = dp_rank
        self._ranks = dp_world_size
        self._batch_size = local_batch_size
        tokens = read_tokens(Path(config.dataset_path or "."), tokenizer)
        count = (len(tokens) - 1) // seq_len
        if count < 1:
            hint = "give more text or a smaller --seq-len"
            raise UsageError(
                f"{config.dataset_path} has {len(tokens)} tokens, fewer than one sequence of {seq_len}", hint
            )
        self._inputs = tokens[: count * seq_len].view(count, seq_len)
        self._labels = tokens[1 : count * seq_len + 1].view(count, seq_len)
        self._positions = torch.arange(seq_len).expand(local_batch_size, seq_len)
        self._number = 0
        self._epoch = -1
        self._order = torch.empty(0, dtype=torch.long)

    def _window(self, sample: int) -> int:
        """Returns the window of a sample. Samples are counted over all ranks and epochs."""
        epoch, index = divmod(sample, len(self._inputs))
        if epoch != self._epoch:
            self._epoch = epoch
            self._order = permutation(len(self._inputs), self._seed * 1_000_003 + epoch)
        return int(self._order[index])

    def batch(self, number: int) -> Any:
        first = (number * self._ranks + self._rank) * self._batch_size
        windows = [self._window(first + row) for row in range(self._batch_size)]
        return upstream.make_batch(self._inputs[windows], self._positions.clone(), self._labels[windows])

    def __iter__(self) -> Iterator[Any]:
        while True:
            self._number += 1
            yield self.batch(self._number - 1)

    def state_dict(self) -> State:
        return {"sequences": self._number * self._batch_size}  # the batch size may change between jobs

    def load_state_dict(self, state_dict: State) -> None:
        self._number = math.ceil(state_dict["sequences"] / self._batch_size)


def _texts(path: Path) -> Iterator[str]:
    files = sorted(path.iterdir()) if lookup.is_dir(path) else [path]
    for file in files:
        kind = file.suffix.lower()
        is_json_data = kind == ".json" and not file.name.startswith("tokenizer")
        if kind == ".txt":
            yield read_text_file(file)
        elif kind == ".jsonl" or is_json_data:
            yield from (json.loads(line)["text"] for line in read_text_file(file).split("\n") if line.strip())


@functools.lru_cache(maxsize=1)  # a healed replica builds its loader again
def read_tokens(path: Path, tokenizer: Any) -> torch.Tensor:
    """Returns the concatenated tokens of all texts under `path`. Raises UsageError if they cannot be read."""
    try:
        tokens = [token for text in _texts(path) for token in tokenizer.encode(text, add_bos=True, add_eos=True)]
    except (OSError, ValueError, KeyError, TypeError) as failure:
        hint = 'pass a file or directory of .txt, or of .jsonl with one {"text": ...} per line'
        raise UsageError(f"cannot read text from {path}: {failure}", hint) from failure
    return torch.tensor(tokens, dtype=torch.long)

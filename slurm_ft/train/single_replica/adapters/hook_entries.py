"""The checksums of what a script's hooks add to a checkpoint. An entry is state only if the script also loads it."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Mapping
from typing import Any

from slurm_ft.train.state import fingerprint, tensor_bytes
from slurm_ft.util.debug_log import suppress_logged

Checksums = dict[str, int]
STANDARD = ("state_dict", "optimizer_states", "lr_schedulers", "loops", "callbacks", "hyper_parameters")
"""Lightning's own entries."""


def checksums(entries: Mapping[Any, Any], prefix: str = "") -> Checksums:
    """Opens nested dicts, so that a timestamp does not hide the state beside it."""
    found = {}
    for key, value in entries.items():
        name = f"{prefix}{key}"
        if isinstance(value, dict):
            found[name] = len(value)
            found |= checksums(value, f"{name}.")
        else:
            data, tensors = tensor_bytes.split(value)
            shards = fingerprint.readable_shards({str(index): each for index, each in enumerate(tensors)})
            found[name] = hash((zlib.crc32(data), *(fingerprint.checksum(shard) for _, shard in shards)))
    return found


class WatchedCheckpoint(dict[str, Any]):
    """Adds the checksums of the entries that are read to `loaded`."""

    def __init__(self, checkpoint: Mapping[str, Any], loaded: Checksums) -> None:
        super().__init__(checkpoint)
        self._loaded = loaded

    def _note(self, key: str) -> None:
        if key in self and key not in STANDARD and key not in self._loaded:
            # A hook may have added what cannot be pickled.
            with suppress_logged(f"the checkpoint's entry {key!r} is not compared", Exception):
                self._loaded.update(checksums({key: super().__getitem__(key)}))

    def __getitem__(self, key: str) -> Any:
        self._note(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._note(key)
        return super().get(key, default)

    def pop(self, key: str, *default: Any) -> Any:
        self._note(key)
        return super().pop(key, *default)

    def items(self) -> Any:
        for key in self:
            self._note(key)
        return super().items()

    def __iter__(self) -> Iterator[str]:
        """With this override, Python's own copies of a dict use `__getitem__`."""
        return super().__iter__()

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

"""Keeps the replay of a training step from leaving a trace in the declared state.

The replay runs the script's hooks after the restore, so the state is loaded last. The small state is held for that. Of
the rest, which may fill the memory, only checksums are held, and it is read again if the replay has changed one.

That second read calls `on_load_checkpoint` again. With `--force-resume`, what a hook at the start of training does to
the weights stays. Three cases end the replays, each with a warning:

- A step changes weights or checkpoint entries outside of its update and its end-of-step hooks. A just-in-time
  checkpoint may then be from within the next step. One attempt fails, and the run uses only the framework's checkpoints
  until it is resubmitted.
- The script replaces an optimizer or a scheduler (with Lightning, by one of another class or with other parameters).
  Later checkpoints then resume as in the framework alone, and no other states are saved.
- The second load does not restore the tensors. The result is the same, after a failed attempt.

Where an attempt would fail, but a start hook has overwritten the weights, the run stops instead. The framework alone
would continue training with the overwritten weights.

Whatever follows the replayed step is repeated after the load, so a saved state must not include its work. Changes to
the weights are noticed through a sample: 512 bytes of each parameter after an epoch's last step, and of about twelve
parameters after other steps. Changes to the optimizer's tensors are not noticed.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch

from slurm_ft.train.patches.torch_internals import trained_parameters
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.single_replica.state.rank_state import RankState
from slurm_ft.train.state import fingerprint, tensor_bytes
from slurm_ft.train.state.training_state import BUFFER, TrainingState
from slurm_ft.util.debug_log import suppress_logged

Checksums = dict[str, int]
STANDARD = ("state_dict", "optimizer_states", "lr_schedulers", "loops", "callbacks", "hyper_parameters")
"""Lightning's own entries."""

OPTIMIZER = "optimizer."


def checksums(entries: Mapping[Any, Any], prefix: str = "") -> Checksums:
    """Returns the checksums of what a script's hooks add to a checkpoint.

    It opens nested dicts, so that a timestamp does not hide the state beside it.
    """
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
    """Adds the checksums of the entries that are read to `loaded`. An entry is state only if the script loads it."""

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


class Reading(NamedTuple):
    """The checksums of the large state. `entries` are those of the script's checkpoint hooks and large callbacks."""

    tensors: Checksums
    entries: Checksums


class ReplayOutcome(NamedTuple):
    """The names of what a replay has changed in this rank.

    Attributes:
        undone: What has its restored value again.
        advancing: Those of them that have changed after `Replay.mark`.
        remaining: The tensors that the second load has not restored.
    """

    undone: list[str]
    advancing: list[str]
    remaining: list[str]


class Replay:
    """Follows the restore. The replay ends when its step has come to `stage`.

    `loaded` has the entries that the script's `on_load_checkpoint` hooks have read.
    """

    def __init__(self, sources: TrainingState, stage: int, loaded: Checksums) -> None:
        self.stage = stage
        self._sources = sources
        self._loaded = dict(loaded)
        self._state = RankState(sources)
        self._items = self._state.capture()
        self._restored = self._marked = self._read()
        self._volatile = set(_differences(self._restored.entries, self._read_entries()))  # such as a timestamp

    def _read_tensors(self) -> Checksums:
        """A hook may cast or resize a tensor in each attempt. Its name then differs, and it is not compared."""
        small = set(self._state.buffer_names)
        tensors = {name: tensor for name, tensor in self._sources.tensors().items() if name not in small}
        return {
            f"{name} ({shard.nbytes} bytes of {shard.dtype})": fingerprint.checksum(shard)
            for name, shard in fingerprint.readable_shards(tensors)
        }

    def _read_entries(self) -> Checksums:
        sources = self._sources
        found: Checksums = {}
        # A hook may need what only a later one creates.
        with suppress_logged("some entries of the state are not compared", Exception):
            found |= checksums(self._state.large(self._items, modules={}))
            saved = sources.framework.state_dict() if sources.framework and sources.calls_script else {}
            found |= checksums({key: value for key, value in saved.items() if key in self._loaded})
        return found

    def _read(self) -> Reading:
        return Reading(self._read_tensors(), self._read_entries())

    def _changed_tensors(self, reading: Reading) -> list[str]:
        """A weight that is gone has got another name, as from torch.compile. An optimizer's tensor has been reset."""
        differing = _differences(self._restored.tensors, reading.tensors)
        return [name for name in differing if name in reading.tensors or name.startswith(OPTIMIZER)]

    def _changed(self, reading: Reading) -> list[str]:
        """An entry may have either value: a script can defer its load, and the small state can correct it."""
        entries = set(_differences(reading.entries, self._restored.entries))
        entries &= set(_differences(reading.entries, self._loaded))
        return self._changed_tensors(reading) + sorted(entries - self._volatile)

    def mark(self) -> list[str]:
        """Precedes the code that the interrupted step has run too. Returns the tensors that have changed so far."""
        self._marked = self._read()
        return self._changed_tensors(self._marked)

    def accept_changes(self) -> None:
        """Takes the tensors at the last `mark` for the restored ones."""
        self._restored = self._restored._replace(tensors=self._marked.tensors)

    def _load_small_state(self) -> Reading:
        """Returns a reading with that state, from which entries may be derived."""
        self._state.load(self._items)
        reading = self._read()
        if self._sources.calls_script:  # its hooks may count their calls, or draw random numbers
            self._state.load(self._items)
        return reading

    def end(self, reload: Callable[[bool], None]) -> ReplayOutcome:
        """Loads the state again. `reload` reads the store, and is told whether the optimizers need it. A collective."""
        group = collectives.replica()
        replayed = self._load_small_state()
        changed = self._changed(replayed)
        if not group.any(bool(changed)):
            return ReplayOutcome([], [], [])
        parameters = self._parameters()
        reload(group.any(any(name.startswith(OPTIMIZER) for name in changed)))
        self._sources.position.restored = {}  # the loaders are there already
        reloaded = self._load_small_state()
        # An entry that the load does not set back is no state, such as a time that the script only prints.
        undone = sorted(set(changed).difference(self._changed(reloaded)))
        since_mark = _differences(replayed.tensors | replayed.entries, self._marked.tensors | self._marked.entries)
        # Every store has the buffers as they were at the end of the step.
        advancing = [name for name in undone if name in since_mark and not name.startswith(BUFFER)]
        # The optimizer would not train a parameter that `on_load_checkpoint` has built anew.
        replaced = [name for name, each in self._parameters().items() if each is not parameters.get(name)]
        return ReplayOutcome(undone, advancing, self._changed_tensors(reloaded) + replaced)

    def _parameters(self) -> dict[str, torch.Tensor]:
        return trained_parameters(self._sources.modules[0])


def _differences(expected: Checksums, found: Checksums) -> list[str]:
    return [name for name, checksum in expected.items() if found.get(name) != checksum]


def first_name(names: list[str]) -> str:
    """Returns the first of any rank's names for a message, or "". A collective."""
    return collectives.replica().first_error(names[0].partition(" (")[0] if names else "")

"""Decides from its files whether a checkpoint is complete, and keeps the newest complete one from being destroyed.

Its files get hard links, which take no space until the program deletes or replaces them. A *stamp* is a file's size and
modification time.

The rule for completeness depends on what the preset names:

- With a `tracker`, the tracker has been rewritten to name the checkpoint.
- With `files`, all of them are new and whole. If they are overwritten, a later training step must also have ended.
- A single file of `torch.save` or safetensors is new and whole.
- For anything else, a later training step has ended or all ranks have exited, and no thread that has written to the
  checkpoint may still be writing.

In every case, a directory needs more than text and images, its files of `torch.save` and safetensors must be whole, and
shards of torch.distributed.checkpoint need their `.metadata`.

The links are in the run folder or, if that is on another file system, in `.slurm-ft-kept/` beside the checkpoint. They
stay until the next checkpoint has been flushed to disk. A rank that overwrites a linked file gets a new file.

Rank 0 cannot flush what another node has written. If a kill precedes the flush, it alone reads all files of
`torch.save` to verify them.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from slurm_ft.core.preset import NUMBERS, RANK, Preset, fill
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.file_formats import has_valid_checksums, is_truncated, is_zip
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name
from slurm_ft.train.single_replica.presets.journal import COMPLETE, SYNCED, Journal, ObservedCheckpoint
from slurm_ft.util import kept_files, private
from slurm_ft.util.coherence import current_stat, open_shared, read_shared
from slurm_ft.util.debug_log import debug

SET_ASIDE = kept_files.HIDDEN_SET_ASIDE
TEMPORARY = ".incomplete"
"""Earlier releases also gave this suffix to what they set aside."""
KEPT_BESIDE = ".slurm-ft-kept"
NO_STATE_SUFFIXES = (".txt", ".log", ".json", ".jsonl", ".csv", ".yaml", ".yml", ".png", ".jpg", ".wav", ".mp4")
"""A program may create a checkpoint's directory long before the save, for its logs and samples."""
DCP_METADATA = ".metadata"
DCP_SHARD = ".distcp"


def stamp(path: str) -> list[int] | None:
    """Returns None if there is no such file."""
    try:
        status = current_stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return None
    return None if stat.S_ISDIR(status.st_mode) else [status.st_size, status.st_mtime_ns]


def set_aside(path: str) -> Iterator[str]:
    """Yields the new path, unless the file has been deleted instead.

    Only a truncated file can be. A directory may hold files that are whole, or that the run has not written.
    """
    is_torn = os.path.isfile(path) and is_truncated(Path(path))
    move = kept_files.set_torn_aside if is_torn else kept_files.set_aside
    if moved := move(Path(path), SET_ASIDE):
        yield str(moved)
    else:
        warn(f"preset_deleted:{path}", f"{path} is truncated again, and was deleted")


class CheckpointFiles:
    """The files of one checkpoint."""

    def __init__(self, preset: Preset, checkpoint: ObservedCheckpoint, journal: Journal) -> None:
        self._preset = preset
        self._journal = journal
        self.checkpoint = checkpoint
        self._path = checkpoint.path
        self._tracker = os.path.join(os.path.dirname(checkpoint.path), preset.tracker) if preset.tracker else ""

    # Which files there are

    def required(self, ranks: Iterable[int] | None = None) -> list[str]:
        """Returns the paths of the preset's `files`, by default for all ranks."""
        folder = self._path if os.path.isdir(self._path) else os.path.dirname(self._path)
        numbers = range(self.checkpoint.ranks) if ranks is None else ranks
        names = {fill(name, {**self.checkpoint.values, RANK: rank}) for rank in numbers for name in self._preset.files}
        return [os.path.normpath(os.path.join(folder, name)) for name in sorted(names)]

    def on_disk(self) -> list[str]:
        found = {self._path, *self.required()}
        for folder, inner, names in os.walk(self._path):
            inner[:] = [name for name in inner if name != SET_ASIDE]
            found.update(os.path.join(folder, name) for name in names if not name.endswith(TEMPORARY))
        return sorted(filter(os.path.isfile, found))

    def state_files(self, paths: Iterable[str]) -> list[str]:
        """Returns the files with the training's state. A log beside them may still change."""
        paths = list(paths)
        found = [path for path in paths if is_checkpoint_name(path) or os.path.basename(path) == DCP_METADATA]
        return found or paths

    @staticmethod
    def archives(state_files: Iterable[str]) -> list[str]:
        """Returns those that may have checksums. A shard of torch.distributed.checkpoint only begins like one."""
        return [path for path in state_files if not path.endswith(DCP_SHARD)]

    def stamps(self) -> dict[str, list[int]]:
        return {path: current for path in self.on_disk() if (current := stamp(path))}

    # Completion

    def note_stale_evidence(self, previous: ObservedCheckpoint | None) -> None:
        """Precedes rank 0's first write. `previous` is the last complete checkpoint at the same path.

        The other ranks may have written their files already, so only `previous` can tell which of those are stale.
        """
        checkpoint = self.checkpoint
        if previous is not None:
            stamps = self._journal.files(previous)
            checkpoint.stale = {path: stamps[path] for path in self.required() if path in stamps}
        metadata = [os.path.join(folder, DCP_METADATA) for folder, _, _ in os.walk(self._path)]
        for path in (self._path, *self.required([0]), *metadata):
            if current := stamp(path):
                checkpoint.stale[path] = current
        if self._tracker:
            checkpoint.tracker = self._read_tracker()
            checkpoint.stale[self._tracker] = self._tracker_stamp()

    @property
    def proves_itself(self) -> bool:
        """Whether the files alone show the end of the write. Otherwise all ranks must have moved on as well."""
        if self._tracker:
            return True
        if self._preset.files:
            return self.checkpoint.stale.keys().isdisjoint(self.required([0]))
        return self._path.endswith(".safetensors") or is_zip(self._path)

    @property
    def has_end_marker(self) -> bool:
        """Whether some file shows the end of a write in the background."""
        has_shards = any(path.endswith(DCP_SHARD) for path in self.on_disk())
        return self.proves_itself or bool(self._preset.files) or has_shards

    def what_is_missing(self) -> str:
        """Returns why the files do not make a complete checkpoint, or ''."""
        stale = self.checkpoint.stale
        if self._tracker and not self._is_tracked():
            return f"{self._tracker} does not name it"
        for path in self.required() if os.path.isdir(self._path) else [self._path, *self.required()]:
            if stamp(path) in (None, stale.get(path)):
                return f"{path} has not been written"
        return self.damage()

    def damage(self) -> str:
        """Returns what the formats of the files show to be torn, or ''."""
        paths = self.on_disk()
        required = self.required()
        # torch.distributed.checkpoint writes its metadata after the shards of all ranks. Their times cannot be
        # compared, because on Lustre each node sets them from its own clock.
        for folder in {os.path.dirname(path) for path in paths if path.endswith(DCP_SHARD)}:
            metadata = os.path.join(folder, DCP_METADATA)
            if stamp(metadata) in (None, self.checkpoint.stale.get(metadata)):
                return f"{metadata} has not been written"
        for path in paths:
            if not path.endswith(DCP_SHARD) and _is_torn(path, is_required=path in required):
                return f"{path} is incomplete"
        return "" if self.has_state else f"{self._path} has no file with a training state"

    @property
    def has_state(self) -> bool:
        return any(path == self._path or not path.endswith(NO_STATE_SUFFIXES) for path in self.on_disk())

    # The tracker

    def _read_tracker(self) -> str | None:
        with contextlib.suppress(FileNotFoundError):
            is_link = os.path.islink(self._tracker)
            return os.readlink(self._tracker) if is_link else read_shared(self._tracker).decode(errors="replace")
        return None

    def _tracker_stamp(self) -> list[int]:
        with contextlib.suppress(FileNotFoundError):
            status = os.lstat(self._tracker)
            return [status.st_size, status.st_mtime_ns]
        return []

    def _is_tracked(self) -> bool:
        text = self._read_tracker()
        if text is None:
            return False
        is_stale = text == self.checkpoint.tracker and self._tracker_stamp() == self.checkpoint.stale[self._tracker]
        names = {os.path.basename(self._path), str(int(self.checkpoint.values.get("step", self.checkpoint.step)))}
        return not is_stale and os.path.basename(text.strip()) in names

    def restore_tracker(self) -> None:
        """Undoes what a later or torn write has done to the tracker. A link is left alone: it cannot be torn."""
        text = self.checkpoint.tracker
        if not self._tracker or os.path.islink(self._tracker) or self._read_tracker() == text:
            return
        if text is None:
            os.unlink(self._tracker)
        elif os.path.exists(self._tracker) or self.checkpoint.is_complete:
            temporary = Path(f"{self._tracker}{TEMPORARY}")
            temporary.write_text(text)
            temporary.replace(self._tracker)

    # Keeping the newest checkpoint

    def record_complete(self) -> None:
        checkpoint = self.checkpoint
        stamps = self.stamps()
        self._journal.write_files(checkpoint, stamps)
        checkpoint.kept = self._keep(list(stamps))
        checkpoint.tracker = self._read_tracker() if self._tracker and not os.path.islink(self._tracker) else None
        checkpoint.state = COMPLETE
        self._journal.write(checkpoint)

    def _keep(self, paths: list[str]) -> str:
        """Links the files, and returns the directory of the links. Only a checkpoint that the next one will overwrite
        is worth a copy, on a file system without hard links."""
        in_run = self._journal.folder / "kept" / self.checkpoint.id
        beside = Path(self._path).with_name(KEPT_BESIDE) / self.checkpoint.id
        is_numbered = any(name in self.checkpoint.values for name in NUMBERS)
        ways: list[tuple[Path, Callable[[str, str], object]]]
        ways = [(in_run, _link), (beside, _link), *([] if is_numbered else [(beside, shutil.copy2)])]
        for folder, duplicate in ways:
            try:
                private.make_folder(folder)
                for number, path in enumerate(paths):
                    duplicate(path, str(folder / str(number)))
            except OSError as error:
                debug(f"{self._path} gets no backup in {folder}: {error!r}")
                _delete_kept(str(folder))
            else:
                return str(folder)
        return ""

    def kept_files(self) -> dict[str, str]:
        """Returns where each file is kept, or its own path if it is not."""
        folder = self.checkpoint.kept
        paths = self._journal.files(self.checkpoint)
        return {path: os.path.join(folder, str(number)) if folder else path for number, path in enumerate(paths)}

    def sync(self) -> None:
        """Writes the files to disk. Only then does it let go of the older checkpoints."""
        for path in self.kept_files().values():
            with open(path, "rb", opener=open_shared) as file:
                os.fsync(file.fileno())
        self.checkpoint.state = SYNCED
        self._journal.write(self.checkpoint)
        for older in self._journal.of_training(self.checkpoint.training):
            if older.id == self.checkpoint.id:
                break
            release(older, self._journal)

    # Resuming

    def is_intact(self) -> bool:
        """Returns whether the checkpoint is at its path as it was completed."""
        return self._is_unchanged({path: path for path in self._journal.files(self.checkpoint)})

    def can_restore(self) -> bool:
        return bool(self.checkpoint.kept) and self._is_unchanged(self.kept_files())

    def _is_unchanged(self, places: dict[str, str]) -> bool:
        stamps = self._journal.files(self.checkpoint)
        state = self.state_files(stamps)
        if not all(map(os.path.exists, places.values())) or any(stamp(places[path]) != stamps[path] for path in state):
            return False
        # After a crash of the node, a file may have its size but not its data.
        archives = [places[path] for path in self.archives(state)]
        return self.checkpoint.state == SYNCED or all(map(has_valid_checksums, archives))

    def restore(self) -> Iterator[str]:
        """Puts the kept files back, and yields the new paths of those that it has moved out of the way."""
        kept = self.kept_files()
        stamps = self._journal.files(self.checkpoint)
        for path in self.on_disk():
            is_replaced = stamp(path) != stamp(kept[path]) if path in kept else is_checkpoint_name(path)
            if is_replaced:
                yield from set_aside(path)
        for path in stamps:
            if not os.path.exists(path):
                os.makedirs(os.path.dirname(path), exist_ok=True)
                try:
                    _link(kept[path], path)
                except OSError:
                    shutil.copy2(kept[path], path)

    def discard(self, needed: Collection[str]) -> Iterator[str]:
        """Moves the checkpoint out of the program's sight, except for `needed` files, and yields the new paths."""
        for path in [self._path] if os.path.isdir(self._path) else self.on_disk():
            if path not in needed:
                yield from set_aside(path)


def release(checkpoint: ObservedCheckpoint, journal: Journal) -> None:
    """Deletes the links to a checkpoint's files."""
    if checkpoint.kept:
        _delete_kept(checkpoint.kept)
        checkpoint.kept = ""
        journal.write(checkpoint)


def _delete_kept(folder: str) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    with contextlib.suppress(OSError):
        os.rmdir(os.path.dirname(folder))


def _link(source: str, target: str) -> None:
    if not kept_files.link(Path(source), Path(target)):
        raise OSError(f"cannot link {source}")


def _is_torn(path: str, is_required: bool) -> bool:
    if is_required and path.endswith(".json"):
        try:
            json.loads(Path(path).read_bytes())
        except ValueError:
            return True
        return False
    return is_checkpoint_name(path) and is_truncated(Path(path))

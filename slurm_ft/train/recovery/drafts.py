"""Lets several replicas write to one path, although any of them may hang, and wake up at any time.

Each write has a tag, which is in the names of all its files until it publishes them with a rename from its own hidden
directory. Before that, it takes the directories of earlier writes away, so the file server refuses their renames.
This needs no lock, no hard link and no flag of renameat2, which NFS lacks.

`titan` writes its saves and its final model into the hidden directory, `.draft_*`. `optimizer.save` gives its shards
unique names, and then replaces `.metadata`. A complete write deletes what earlier writes of the same run have left.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import time
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.train.recovery.write_progress import watched
from slurm_ft.util import durable, lookup, secrets
from slurm_ft.util.coherence import clock_offset, current_stat, refresh_directory, refreshed


class PeerProgress(NamedTuple):
    """Whether a write of `optimizer.save` is complete, and the bytes of its shards."""

    is_complete: bool
    size: int


class Draft:
    """One write of training step `step`, whose hidden directory `path` is in `folder`. One rank publishes it.

    Writes are ordered by their step, and then by the Unix time `began`. That is now by default, and must precede
    anything that may hang. Files of other runs have another tag, and are left alone.
    """

    def __init__(self, folder: Path, step: int, began: float = 0.0) -> None:
        # Outside a run, nothing proves that another write is ours.
        self._run = zlib.crc32(os.fsencode(os.environ.get(env.RUN) or secrets.token_hex(8)))
        self._step = step
        self._began = round(began or time.time(), 6)
        self.tag = f"{self._run:08x}-{step}-{self._began:.6f}"
        self.path = folder / f".draft_{self.tag}"

    def _entries(self) -> Iterator[tuple[Path, int, float]]:
        """Yields this run's hidden directories and shards, each with the step and the start of its write."""
        for path in self.path.parent.iterdir():
            if match := re.match(rf"(\.draft|__\d+)_{self._run:08x}-(\d+)-(\d+\.\d+)", path.name):
                yield path, int(match[2]), float(match[3])

    def is_overtaken(self) -> bool:
        """Returns whether a write of a state that is at least as new has begun since this one."""
        with contextlib.suppress(OSError):
            for _, step, began in self._entries():
                is_later = self._began < began <= time.time()
                if is_later and step >= self._step:
                    return True
        return False

    def peer_progress(self) -> PeerProgress:
        """Returns how far other writes of this training step to the same folder have come."""
        with contextlib.suppress(OSError):
            refresh_directory(self.path.parent)
            paths = [path for path, step, _ in self._entries() if step == self._step]
            shards = [path for path in paths if path.name.startswith("__")]
            # A write makes its hidden directory before its shards, and removes it once it has published them.
            is_complete = bool(shards) and len(shards) == len(paths)
            return PeerProgress(is_complete, sum(current_stat(path).st_size for path in shards))
        return PeerProgress(is_complete=False, size=0)

    def revoke_earlier(self) -> list[Path]:
        """Keeps earlier writes from publishing. Returns their shards, which the present checkpoint may still need."""
        earlier = [path for path, step, began in self._entries() if (step, began) < (self._step, self._began)]
        for directory in filter(lookup.is_dir, earlier):
            with contextlib.suppress(FileNotFoundError):  # its writer has just ended
                # The rename comes first, or a directory could be published while it is being emptied.
                shutil.rmtree(directory.rename(f"{directory}~"), ignore_errors=True)
        return earlier

    @watched()
    def publish_as(self, target: Path) -> None:
        """Renames the directory to `target`, whose name must stand for the training step. Raises OSError.

        A directory that exists stays, with the user's files and settings, and gets the files one by one.
        """
        self.revoke_earlier()
        names = sorted(os.listdir(self.path), reverse=True)  # `.metadata` goes last
        if not os.path.lexists(refreshed(target)):
            self.path.rename(target)
        elif not all(self._was_written_meanwhile(target / name) for name in names):
            for name in names:
                shutil.move(self.path / name, target / name)  # a symbolic link may lead to another file system
        durable.flush(target)
        durable.flush(target.parent)

    def _was_written_meanwhile(self, file: Path) -> bool:
        with contextlib.suppress(OSError):
            modified = current_stat(file).st_mtime - clock_offset(self.path)  # by this node's clock
            return self._began < modified <= time.time()
        return False

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)

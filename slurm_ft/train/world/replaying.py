"""Gives a restarted process the pinned copies of the files that have been edited or deleted.

A module is always served from its copy. A config file may also be one that other jobs update, such as a table of
results. So only those reads get the copy that the first attempt has made as well, and none once a training has started.

A directory listing shows the real files. If the script writes a file whose copy it has read last, the content that it
replaces is kept in the run folder's `secret/overwritten/`, with a warning.
"""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import files as file_patches
from slurm_ft.train.patches import observer
from slurm_ft.train.world import phase, recording
from slurm_ft.train.world.locations import Locations
from slurm_ft.train.world.pins import Pins, Read, read_file
from slurm_ft.util import lookup
from slurm_ft.util.coherence import current_stat


class Replayer:
    """Redirects this process's reads to the copies, given the `reads` of earlier attempts."""

    def __init__(self, pins: Pins, locations: Locations, reads: Mapping[str, Read]) -> None:
        self._pins = pins
        self._locations = locations
        self._pinned = {path: read for path, read in reads.items() if read.is_pinned}
        self._names = {os.path.basename(path) for path in self._pinned}
        self._counts: Counter[str] = Counter()
        self._outdated: set[str] = set()  # the files whose last read has got the copy
        deleted = [path for path, read in self._pinned.items() if not os.path.exists(path) and pins.has_changed(read)]
        folders = {str(folder) for path in deleted for folder in Path(path).parents if not lookup.exists(folder)}
        self._deleted = {*deleted, *folders}

    def install(self) -> None:
        file_patches.redirect_reads(self._copy_to_read, recording.paused)
        if self._deleted:
            file_patches.show_deleted(self._copy_of_deleted)
        observer.before_write.subscribe(lambda path, flags: self._before_overwrite(path))
        observer.before_rename.subscribe(lambda source, target: self._before_overwrite(target))

    def _gets_copy(self, path: str) -> bool:
        read = self._pinned.get(path)
        if read is None:
            return False
        is_repeated_read = not phase.has_started and self._counts[path] < read.times
        if not self._locations.is_code(path) and not is_repeated_read:
            return False
        return self._pins.has_changed(read) and read.has_copy

    def _copy_to_read(self, file: Any) -> str | None:
        """Counts a read of `file`, and returns the copy to read in its place, if any."""
        if recording.is_paused() or not observer.is_path(file):
            return None
        if os.path.basename(os.fsdecode(file)) not in self._names:  # the quick test, since every open() comes here
            return None
        path = os.path.abspath(os.fsdecode(file))
        with recording.paused():
            if path in self._pinned:  # the program's open() would see an edit that a cached stamp hides
                with contextlib.suppress(OSError):
                    current_stat(path)
            gets_copy = self._gets_copy(path)
        self._counts[path] += 1
        if not gets_copy:
            self._outdated.discard(path)
            return None
        self._outdated.add(path)
        what = "has been deleted" if path in self._deleted else "has changed"
        hint = "submit the run again to pick up edits"
        warn(f"pinned {path}", f"{path} {what}: this restart uses it as the first attempt read it; {hint}")
        return self._pins.copy_path(path)

    def _copy_of_deleted(self, file: Any) -> str | None:
        """Returns the copy of a deleted file or directory, if it gets one."""
        if recording.is_paused():
            return None
        with recording.paused(), contextlib.suppress(OSError, ValueError):
            path = os.path.abspath(os.fsdecode(file))
            if path not in self._deleted:
                return None
            is_directory = path not in self._pinned
            if is_directory or self._gets_copy(path):
                return self._pins.copy_path(path)
        return None

    def _before_overwrite(self, file: str) -> None:
        """Backs up an edited file that the program is about to overwrite after reading its copy, and warns.

        The program may write back what it has read from the copy, and so undo the change.
        """
        path = os.path.abspath(file)
        if path not in self._outdated:
            return
        self._outdated.discard(path)
        with recording.paused():
            content = read_file(path)
            if content is not None:
                backup = self._pins.keep_overwritten(path, content)
                text = f"the program writes {path} after reading its pinned copy; the newer content is kept in {backup}"
                warn(f"overwritten {path}", text)

"""Gives a restarted process the pinned copies of the files that have been edited or deleted."""

from __future__ import annotations

import contextlib
import os
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from slurm_ft.train.patches import files as file_patches
from slurm_ft.train.patches.registry import warn
from slurm_ft.train.runtime.refusal import refuse
from slurm_ft.train.world import phase, recording
from slurm_ft.train.world.locations import Locations, is_config, is_module
from slurm_ft.train.world.pins import HINT, Pins

MAX_READS = 100
MAX_IDLE_READS = 3
IDLE_CPU_SHARE = 0.25
IDLE_CPU_SECONDS = 0.01
SHORTEST_SLEEP = 0.25
"""A shorter wait may be for a network file system or a barrier. Faster polling soon reaches MAX_READS."""


@dataclass
class Reads:
    """The reads of one file during a start-up. A program that polls a file would wait forever with a copy."""

    count: int = 0
    idle: int = 0
    wall: float = 0.0
    cpu: float = 0.0

    def add(self) -> None:
        wall = time.monotonic() - self.wall
        cpu = time.thread_time() - self.cpu
        has_slept = self.count and wall > SHORTEST_SLEEP and cpu < min(IDLE_CPU_SECONDS, IDLE_CPU_SHARE * wall)
        self.idle = self.idle + 1 if has_slept else 0
        self.count += 1
        self.wall += wall
        self.cpu += cpu

    @property
    def is_polling(self) -> bool:
        return self.idle >= MAX_IDLE_READS or self.count > MAX_READS


class Replayer:
    def __init__(self, pins: Pins, locations: Locations) -> None:
        self._pins = pins
        self._locations = locations
        self._reads = {path: Reads() for path in pins.copied()}
        self._names = {os.path.basename(path) for path in self._reads}
        deleted = [path for path in self._reads if not os.path.exists(path) and pins.is_edited(path)]
        folders = {str(folder) for path in deleted for folder in Path(path).parents if not folder.exists()}
        self._deleted = {*deleted, *folders}

    def install(self) -> None:
        """Stops the restart if a file without a copy has changed."""
        with recording.paused():
            if change := self._pins.find_change():
                refuse(change, HINT)
        self.redirect()

    def redirect(self) -> None:
        file_patches.redirect_reads(self._copy_to_read, recording.paused)
        if self._deleted:
            file_patches.show_deleted(self._copy_of_deleted)

    def check_direct_read(self, path: str) -> None:
        """Stops the restart if the program is about to read an edited file, and not its copy."""
        if (is_module(path) or is_config(path)) and (change := self._pins.find_change(path)):
            refuse(change, HINT)
        if self._is_pinned(path) and self._pins.is_edited(path):
            refuse(f"{path} has changed since the first attempt, and the program reads it without open()", HINT)

    def _is_pinned(self, path: str) -> bool:
        """During training the program gets the files themselves, through which the user may control it."""
        reads = self._reads.get(path)
        return reads is not None and (is_module(path) or not (phase.is_training or reads.is_polling))

    def _copy_to_read(self, file: Any) -> str:
        """Returns the copy to read in place of `file`, or ''."""
        if recording.is_paused() or not isinstance(file, (str, bytes, os.PathLike)):
            return ""
        if os.path.basename(os.fsdecode(file)) not in self._names:  # the quick test, since every open() comes here
            return ""
        path = self._locations.own_path(file)
        with recording.paused():
            if not self._is_pinned(path) or not self._pins.is_edited(path):
                return ""
        self._count_read(path)
        what = "has been deleted" if path in self._deleted else "has changed"
        hint = "submit the run again to pick up edits"
        warn(f"pinned {path}", f"{path} {what}: this restart uses it as the first attempt read it; {hint}")
        return self._pins.copy_path(path)

    def _count_read(self, path: str) -> None:
        self._reads[path].add()
        if not self._is_pinned(path):
            warn(f"polled {path}", f"the program polls {path}, and gets its current content from now on")

    def _copy_of_deleted(self, file: Any) -> str:
        """Returns the copy of a deleted file or directory, or ''."""
        if recording.is_paused():
            return ""
        with recording.paused(), contextlib.suppress(OSError, ValueError):
            path = self._locations.own_path(file)
            if path in self._deleted and path not in self._reads:
                return self._pins.copy_path(path)
            if path in self._deleted and self._is_pinned(path) and not self._pins.is_written(path):
                self._count_read(path)
                return self._pins.copy_path(path)
        return ""

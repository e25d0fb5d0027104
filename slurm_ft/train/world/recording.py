"""Pins the script, modules and config files that a process reads, and notes those that it writes.

It only observes, through an audit hook, so a first attempt runs as it would without slurm-ft.

Other files that Python opens before the first update get no copy, only a warning if they change. The same holds for a
config file that is too large, that compiled code reads, or whose link now leads elsewhere.

The following files get neither a copy nor a warning:

- files that the run's Python processes write, or that are read during training or more than MAX_READS times before it;
- files that change between the submission's start and their first read, except modules beside the script or below the
  working directory;
- config files that a later job's batch script has generated (Slurm 23.02 or newer);
- installed packages, hidden files, caches, JSON files in the run folder, and what data loader workers read.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
import threading
from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any

from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.world import phase
from slurm_ft.train.world.locations import Locations, is_config, is_module
from slurm_ft.train.world.pins import MAX_COPY_BYTES, MAX_READS, Pins, Read, read_file, stamp_of

MAX_FILES = 256
MAX_FILES_PER_DIRECTORY = 32
"""More files than these, not counting modules, are a data set."""

_thread = threading.local()


def is_paused() -> bool:
    return getattr(_thread, "paused", False)


@contextlib.contextmanager
def paused() -> Iterator[None]:
    """Hides this thread's file accesses from the hooks."""
    before = is_paused()
    _thread.paused = True
    try:
        yield
    finally:
        _thread.paused = before


@contextlib.contextmanager
def _recording() -> Iterator[None]:
    with paused():
        try:
            yield
        except FileNotFoundError:  # the program's own call reports that
            pass
        except OSError as error:
            warn("pinning", f"a restart may pick up edits to your files, because one could not be pinned: {error}")


class ReadRecorder:
    """Records what this process reads, unless it is among the `earlier` reads. One rank does so for all."""

    def __init__(self, pins: Pins, locations: Locations, earlier: Mapping[str, Read]) -> None:
        self._pins = pins
        self._locations = locations
        self._earlier = earlier
        self._pid = os.getpid()
        self.reads: dict[str, Read] = {}
        self._directories: Counter[str] = Counter()

    def install(self, command: Sequence[str]) -> None:
        """Records the preloaded modules and the config files that `command` names, and starts to observe reads.

        `command` is the Python command line, from the script, `-m` or `-c` on.
        """
        for module in list(sys.modules.values()):  # the zygote may have imported a checkout of a framework
            file = vars(module).get("__file__") if isinstance(module, type(sys)) else None
            if not isinstance(file, str) or not is_module(file):
                continue
            if self._locations.is_own(file):
                self._before_read(file, is_raw=False)
                self._pins.note_preloaded(file)
        self._note_named_configs(command)
        observer.before_read.subscribe(self._before_read)

    def _note_named_configs(self, command: Sequence[str]) -> None:
        """Records the config files in `command`, which compiled code may read. A read by Python takes precedence."""
        for word in command:
            path = os.path.abspath(word.rpartition("=")[2])
            is_new_config = is_config(path) and path not in self._earlier
            if is_new_config and self._locations.is_own(path):
                self._pins.add(Read(path, stamp_of(path), times=0))

    def _before_read(self, file: str, is_raw: bool) -> None:
        if is_paused() or os.getpid() != self._pid:
            return
        if file.endswith(".pyc"):  # Python does not open the source of a cached module
            file = importlib.util.source_from_cache(file)
        if phase.has_started and not is_module(file):
            return
        path = os.path.abspath(file)
        if path in self._earlier or not self._is_within_limits(path):
            return
        if self._locations.is_own(path):
            with _recording():
                self._record(path, is_raw)

    def _is_within_limits(self, path: str) -> bool:
        if is_module(path) or path in self.reads:
            return True
        is_data_set = self._directories[os.path.dirname(path)] >= MAX_FILES_PER_DIRECTORY
        return not is_data_set and sum(self._directories.values()) < MAX_FILES

    def _record(self, path: str, is_raw: bool) -> None:
        """Pins a file at its first read, and counts the further reads of a pinned config file."""
        known = self.reads.get(path)
        if known is None:
            read = self._pin_on_first_read(path, is_raw)
        elif self._locations.is_code(path) or not known.is_pinned:
            return
        elif known.times < MAX_READS and stamp_of(path) == known.stamp:
            read = known._replace(times=known.times + 1)
        else:  # the program waits for it to change, or has seen it change
            read = Read(path, [])
        self.reads[path] = read
        if read.stamp or known:
            self._pins.add(read)

    def _pin_on_first_read(self, path: str, is_raw: bool) -> Read:
        """Copies a file if it can be pinned, and returns the record of its first read.

        A read without a stamp gets neither a copy nor a warning.
        """
        is_code = self._locations.is_code(path)
        if not is_code:
            self._directories[os.path.dirname(path)] += 1
        stamp = stamp_of(path)
        if not stamp:
            return Read(path, [])
        is_project_code = is_code and self._locations.is_in_project(path)
        if self._pins.is_recent(path) and not is_project_code:
            # It is an output of the run, or a config that a wrapper generates for each attempt.
            return Read(path, [])
        is_pinnable_kind = is_code or is_config(path)
        content = None
        if is_pinnable_kind and not is_raw:
            content = read_file(path, MAX_COPY_BYTES)
        if content is not None:
            self._pins.add_copy(path, content)
        target = "" if is_code else os.path.realpath(path)
        return Read(path, stamp, is_pinned=content is not None, target=target)


def record_writes(pins: Pins, locations: Locations, recorded: Container[str]) -> None:
    """Notes the outputs of this process and its forks that a restart could take for edits.

    Only modules and config files have copies. For other files, a note spares a warning, if they are `recorded`.
    """

    def mark(path: str) -> None:
        if locations.is_own(path) or locations.is_own(os.path.realpath(path)):
            pins.note_written(path)

    def note(file: Any, *_: object) -> None:
        """Marks a tracked file as written by the run, if it exists already.

        A new file has no copy. Skipping it spares the file system a marker for each file of a checkpoint.
        """
        path = observer.path_of(file)
        if path is None:
            return
        path = os.path.abspath(path)
        is_tracked = is_module(path) or is_config(path) or path in recorded
        if is_tracked and not is_paused() and os.path.exists(path):
            with _recording():
                mark(path)

    def note_rename(source: str, target: str) -> None:
        for path in (source, target):
            note(path)
            if not is_paused() and os.path.isdir(source):
                with _recording():
                    mark(os.path.abspath(path))

    observer.before_write.subscribe(note)
    observer.before_save.subscribe(note)
    observer.before_remove.subscribe(note)
    observer.before_rename.subscribe(note_rename)

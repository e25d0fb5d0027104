"""Pins the user's files that a process reads during a start-up, and notes the files that it writes.

It only observes, through an audit hook, so a first attempt runs as it would without slurm-ft.
"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from slurm_ft.train.patches.registry import warn
from slurm_ft.train.patches.resources import before_audit_event
from slurm_ft.train.world import commands, phase
from slurm_ft.train.world.locations import Locations, is_config, is_module
from slurm_ft.train.world.pins import MAX_COPY_BYTES, Pins, read_file

WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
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


class Recorder:
    """Records the file accesses of this process and its forked children. `on_read(path)` precedes each read."""

    def __init__(self, pins: Pins, locations: Locations, on_read: Callable[[str], None]) -> None:
        self._pins = pins
        self._locations = locations
        self._on_read = on_read
        self._pid = os.getpid()
        self._script = ""
        self._seen: set[str] = set()
        self._directories: Counter[str] = Counter()

    def install(self, command: Sequence[str]) -> None:
        """`command` is the Python command line, from the script, `-m` or `-c` on."""
        self._script = self._locations.own_path(command[0])
        commands.digest_named(self._pins, map(self._locations.own_path, commands.named_configs(command)))
        for module in list(sys.modules.values()):  # the zygote may have imported a checkout of a framework
            file = vars(module).get("__file__") if isinstance(module, type(sys)) else None
            if path := self._locations.own_path(file):
                self._pin(path)
                self._pins.note_preloaded(path)
        handlers: dict[str, Callable[..., None]] = {
            "open": self._on_open,
            "os.rename": lambda source, target, *_: self._on_write(source, target),
            "os.remove": lambda file, directory: self._on_write(file) if directory == -1 else None,
            "os.truncate": lambda file, _: self._on_write(file),
            "shutil.rmtree": lambda folder, *_: self._on_write(folder),
            "os.system": lambda text: self._on_command(["sh", "-c", text], None),
            "subprocess.Popen": lambda _, argv, directory, *__: self._on_command(argv, directory),
        }
        for event, handler in handlers.items():
            before_audit_event(event, partial(_handle, handler))

    def _on_open(self, file: Any, mode: str | None, flags: int) -> None:
        if flags & WRITE_FLAGS:
            if not isinstance(file, int) and not os.path.isdir(file):  # tempfile opens the directory
                self._on_write(file)
        elif phase.is_training:
            return
        elif isinstance(file, str) and file.endswith(".pyc"):  # Python does not open the source of a cached module
            with contextlib.suppress(ValueError):
                self._pin(self._locations.own_path(importlib.util.source_from_cache(file)))
        elif path := self._locations.own_path(file):
            self._on_read(path)
            self._pin(path)

    def _pin(self, path: str) -> None:
        if not path or path in self._seen or not self._is_within_limits(path) or not os.path.isfile(path):
            return
        self._seen.add(path)
        is_code = is_module(path) or path == self._script
        is_below = self._locations.is_below_workdir(path)
        if not is_code:
            self._directories[os.path.dirname(path)] += 1
        if is_config(path):
            self._pins.note_read(path)
        # A recent file is an output of the run, or a config that a wrapper generates for each attempt.
        if self._pins.is_recent(path) and not (is_code and is_below):
            return
        content = read_file(path, MAX_COPY_BYTES) if is_below else None
        if content is not None and (is_code or is_config(path) or _is_text(content)):
            self._pins.add_copy(path, content)
        elif is_code or is_config(path):
            why = "it is too large to be pinned" if is_below else "it is outside the working directory"
            self._pins.add_digest(path, why)

    def _is_within_limits(self, path: str) -> bool:
        if is_module(path):
            return True
        is_data_set = self._directories[os.path.dirname(path)] >= MAX_FILES_PER_DIRECTORY
        is_worker = os.getpid() != self._pid
        return not is_data_set and not is_worker and sum(self._directories.values()) < MAX_FILES

    def _on_write(self, *files: Any) -> None:
        for path in filter(None, map(self._locations.own_path, files)):
            is_own_module = is_module(path) and self._locations.is_below_workdir(path)
            # Other files have no copy and get none, which spares the file system a marker for each checkpoint file.
            existed_before = os.path.isdir(path) or (os.path.exists(path) and not self._pins.is_recent(path))
            if is_own_module or existed_before or path in self._seen or os.path.exists(self._pins.copy_path(path)):
                self._pins.note_written(path)

    def _on_command(self, argv: Any, directory: Any) -> None:
        words = [os.fsdecode(word) for word in argv] if isinstance(argv, (list, tuple)) else []
        for command in (words, *commands.inline_commands(words)):
            names = commands.written_files(command)
            self._on_write(*(os.path.join(os.fsdecode(directory or ""), name) for name in names))


def _handle(handler: Callable[..., None], *arguments: Any) -> None:
    if is_paused():
        return
    with paused():
        try:
            handler(*arguments)
        except (FileNotFoundError, ValueError, TypeError):  # the program's own call reports what is wrong with it
            pass
        except OSError as error:
            warn("pinning", f"a restart may pick up edits to your files, because one could not be pinned: {error}")


def _is_text(content: bytes) -> bool:
    """Compiled code writes binary files without Python's knowledge, as in torch.save. So they are never pinned."""
    try:
        return "\0" not in content.decode()
    except UnicodeDecodeError:
        return False

"""Keeps the files that a `checkpoint` method overwrites or deletes when slurm-ft calls it after a failure.

submitit would not have made that call, so it must destroy nothing. The survivor may hold the bad state that made its
peer fail, and the deadline may end it in the middle of a write.

The files of the last `preserved.MAX_REPLACED` calls are kept until the run succeeds, and a warning says where. This
covers writes through Python, torch and safetensors, to files that the user owns and may write.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from slurm_ft.run_folder import preserved
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refresh_names


@contextlib.contextmanager
def keep(run: str, replica: str) -> Iterator[None]:
    """Preserves the files that this process destroys within the context."""
    series = preserved.next_replaced(run, replica)
    files = _ReplacedFiles(run, series)
    observer.before_save.subscribe(files.before_save, first=True)
    observer.before_write.subscribe(files.before_write, first=True)
    observer.before_rename.subscribe(files.before_rename, first=True)
    observer.before_remove.subscribe(files.before_remove, first=True)
    try:
        yield
    finally:
        observer.before_save.unsubscribe(files.before_save)
        observer.before_write.unsubscribe(files.before_write)
        observer.before_rename.unsubscribe(files.before_rename)
        observer.before_remove.unsubscribe(files.before_remove)
        preserved.delete_old_replaced(run, replica)


def refresh(run: str, replica: str) -> None:
    """Keeps this node's cache from leading a retry to the preserved files, in place of the new ones."""
    refresh_names(link.path for series in preserved.all_replaced(run, replica) for link in series.links())


class _ReplacedFiles:
    def __init__(self, run: str, series: preserved.Series) -> None:
        self._run = Path(run).resolve()
        self._series = series
        self._seen: set[Path] = set()  # only the version from before the call matters

    def before_save(self, file: Any, saved: Any) -> None:
        if observer.is_path(file):  # torch opens it in C++
            self.before_write(os.fsdecode(file), os.O_TRUNC)

    def before_write(self, path: str, flags: int) -> None:
        if flags & os.O_TRUNC:
            self._before_loss(path, in_place=True)

    def before_rename(self, source: str, target: str) -> None:
        self.before_remove(target)

    def before_remove(self, path: str) -> None:
        if not os.path.islink(path):
            self._before_loss(path, in_place=False)

    def _before_loss(self, path: str, in_place: bool) -> None:
        file = Path(path).resolve()
        is_ours = file.is_relative_to(self._run) or preserved.OUTSIDE_FOLDER in file.parts
        if is_ours or file in self._seen or "__pycache__" in file.parts:
            return
        self._seen.add(file)
        try:
            if lookup.is_file(file) and _may_preserve(file.stat()):
                self._preserve(file, in_place)
        except OSError as error:
            warn("not_preserved", f"cannot keep {file} from being overwritten or deleted: {error.strerror}")

    def _preserve(self, file: Path, in_place: bool) -> None:
        link = self._series.add(file)
        link.set_aside(str(file), in_place)
        warn(
            f"replaced:{self._series.folder}",
            f"`checkpoint()` replaces {file} after a failure. In case the new state is bad, the earlier files are "
            f"kept in {link.root} until the run succeeds",
        )


def _may_preserve(status: os.stat_result) -> bool:
    """Returns whether a file may hold the function's state. Other files are not even linked."""
    is_own = status.st_uid == os.geteuid()
    is_writable = bool(status.st_mode & stat.S_IWUSR)
    return is_own and is_writable and status.st_size > 0

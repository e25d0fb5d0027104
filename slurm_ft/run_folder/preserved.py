"""Keeps the checkpoints of a program that starts over instead of resuming.

A *series* is the checkpoints of successive attempts, each of which has resumed from the one before:

    preserved/<replica>/<series>/
        written/<rank>    the files that the rank has written (train/runtime/guards/checkpoint_guard.py)
        files/            hard links to them, made by the agents before each further attempt
        links.json        the list of those links
        abandoned         exists once an attempt has started over; that attempt begins the next series

If the attempt resumes, the links are dropped. They take no space until the program deletes or replaces its files.
Checkpoints on another file system are linked into the user's topmost folder there. Ranks import this module.

`preserved/<replica>/replaced/<number>/` has the files that one call of a submitit function's `checkpoint` method has
destroyed (submitit_plugin/replaced_files.py), in the same format.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.util import kept_files, lookup, private
from slurm_ft.util.coherence import current_stat, refresh_names, refreshed
from slurm_ft.util.json_lines import append_line, encode_lines, read_lines

FOLDER = "preserved"
OUTSIDE_FOLDER = ".slurm-ft-preserved"
STARTED_OVER = "started_over:"
"""Precedes the replica in the key of the warning that says where the checkpoints are."""
MAX_FILES = 20_000
"""Limits the delay of a restart if a program writes a file for each sample. The newest files are kept."""
REPLACED = "replaced"
MAX_REPLACED = 6
"""The default budgets allow as many attempts without progress, each of which may save the same bad state again."""


class PreservedFile(NamedTuple):
    """One preserved file.

    Attributes:
        path: Where the program has written it.
        kept: Where it is preserved.
        root: The folder with the series' files on that file system.
        identity: Its inode and its mtime in nanoseconds, which a rename does not change.
        size: Its size in bytes.
        steps: The optimizer steps before it was written, or None for a file that only lies beside a checkpoint.
        is_linked: False on a file system without hard links. A rank then moves the file before it destroys it.
    """

    path: str
    kept: str
    root: str
    identity: tuple[int, int]
    size: int
    steps: int | None
    is_linked: bool

    def set_aside(self, path: str, in_place: bool) -> None:
        """Keeps the data at `kept` when the program destroys this file. An empty file may take its place.

        Args:
            path: The file's current real path.
            in_place: The program is about to truncate the file. Otherwise it deletes it, or renames another over it.

        Raises:
            OSError: The data cannot be kept.
        """
        if self.is_linked and not in_place:
            return
        if in_place and not os.access(path, os.W_OK):  # the program's write will fail, and destroy nothing
            return
        status = os.stat(path)
        folder = Path(self.kept).parent
        if not self.is_linked:
            private.make_folder(folder)
        # A file system may map user IDs. slurm-ft has created that folder, so a new file would get the same owner.
        would_change_owner = status.st_uid != os.geteuid() and status.st_uid != folder.stat().st_uid
        if in_place and would_change_owner:
            raise PermissionError(errno.EPERM, "it belongs to another user")
        if self.is_linked:
            kept_files.empty_if_linked(path)
        else:
            os.rename(path, self.kept)
            Path(path).touch(stat.S_IMODE(status.st_mode))


class Series:
    """One series of checkpoints. Several agents or ranks may call the same method at once."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._list = folder / "links.json"
        self._marker = folder / "abandoned"

    @property
    def is_abandoned(self) -> bool:
        return lookup.exists(refreshed(self._marker))

    @property
    def has_links(self) -> bool:
        refresh_names([str(self._list)])
        return lookup.exists(self._list)

    def links(self) -> list[PreservedFile]:
        try:
            lines = read_lines(refreshed(self._list))
        except FileNotFoundError:
            return []
        return [PreservedFile(**{**line, "identity": tuple(line["identity"])}) for line in lines]

    def record(self, rank: str, **fields: Any) -> None:
        """Adds a line with `trained`, and for a written file also `path` and `steps` as in `PreservedFile`.

        `trained` says whether the optimizer has stepped.
        """
        append_line(self.folder / "written" / rank, **fields)

    def link(self) -> None:
        """Links the recorded files, and lets this node see their current versions."""
        records = self._records()
        refresh_names(record["path"] for record in records)
        if self.has_links:  # no attempt has written a checkpoint since
            return
        if all(record["steps"] is None for record in records):
            return
        links = self._link_files({record["path"]: record["steps"] for record in records})
        has_checkpoint = any(link.steps is not None for link in links)
        # If another node has finished first, its ranks may have deleted files that this one did not see.
        if has_checkpoint and not self.has_links:
            private.write(self._list, encode_lines(link._asdict() for link in links))

    def _link_files(self, steps: dict[str, int | None]) -> list[PreservedFile]:
        """Links the newest of these files that still exist. `steps` maps each path to its `PreservedFile.steps`."""
        base = Path(os.path.commonpath([os.path.dirname(path) for path in steps])).parent
        files = list(_regular_files(steps))
        files.sort(key=lambda file: file[1].st_mtime_ns)
        roots: dict[str, tuple[Path, bool]] = {}  # the result of `_choose_root` for each folder
        links = []
        for path, status in files[-MAX_FILES:]:
            with contextlib.suppress(FileNotFoundError):
                name = Path(path).relative_to(base)
                folder = os.path.dirname(path)
                if folder not in roots:
                    roots[folder] = self._choose_root(Path(path), name)
                root, can_link = roots[folder]
                is_linked = can_link and kept_files.link(Path(path), root / name)
                identity = status.st_ino, status.st_mtime_ns
                kept = str(root / name)
                links.append(PreservedFile(path, kept, str(root), identity, status.st_size, steps.get(path), is_linked))
        return links

    def add(self, file: Path) -> PreservedFile:
        """Links one file, given by its real path. Only one process may add to a series."""
        private.make_folder(self.folder)
        name = file.relative_to(file.anchor)
        root, is_linked = self._choose_root(file, name)
        status = file.stat()
        identity = status.st_ino, status.st_mtime_ns
        link = PreservedFile(str(file), str(root / name), str(root), identity, status.st_size, None, is_linked)
        append_line(self._list, **link._asdict())
        return link

    def _records(self) -> list[dict[str, Any]]:
        """Returns the ranks' records of written files, ordered by step.

        It omits what a program with an optimizer writes before its first step. That is a cache, not a checkpoint.
        """
        journals = lookup.glob(refreshed(self.folder / "written"), "*")
        lines = [line for journal in journals for line in read_lines(journal)]
        has_trained = any(line["trained"] for line in lines)
        records = [line for line in lines if "path" in line and line["trained"] == has_trained]
        return sorted(records, key=lambda record: record["steps"] or 0)

    def _choose_root(self, file: Path, name: Path) -> tuple[Path, bool]:
        """Returns the first root into which `file` can be linked and True, or one to which it may be moved and False.

        Even one file system refuses links between quota projects or bind mounts, so each root is tried.
        """
        device = file.stat().st_dev
        roots = [self.folder / "files"] if self.folder.stat().st_dev == device else []
        key = hashlib.sha256(os.fsencode(self.folder)).hexdigest()[:12]
        for folder in reversed(file.parents[:-1]):
            status = folder.stat()
            is_shared = status.st_mode & 0o002
            if status.st_dev == device and status.st_uid == os.geteuid() and not is_shared:
                roots.append(folder / OUTSIDE_FOLDER / key)
        for root in roots:
            if kept_files.link(file, root / name):
                return root, True
            _remove_empty((root / name).parent, root)
        return (roots[0] if roots else self.folder / "files"), False

    def drop_links(self) -> None:
        roots = {Path(link.root) for link in self.links()}
        try:
            self._list.unlink()
        except FileNotFoundError:  # another rank was faster
            return
        for root in roots:
            shutil.rmtree(root, ignore_errors=True)
            _remove_empty(root, root)

    def abandon(self) -> bool:
        """Ends the series and keeps its links. Returns True in only one of the ranks that call it."""
        try:
            self._marker.touch(private.FILE_MODE, exist_ok=False)
        except FileExistsError:
            return False
        return True

    def delete(self) -> None:
        self.drop_links()
        shutil.rmtree(self.folder, ignore_errors=True)


def all_series(run: str | Path, replica: str) -> list[Series]:
    """Returns a replica's series, oldest first."""
    return _series_in(Path(run, FOLDER, replica))


def current_series(run: str | Path, replica: str) -> Series:
    """Returns the series that new checkpoints belong to. Its folder may not exist yet."""
    known = all_series(run, replica)
    if known and not known[-1].is_abandoned:
        return known[-1]
    return _following(known, Path(run, FOLDER, replica))


def next_replaced(run: str | Path, replica: str) -> Series:
    """Returns the place for what the next call of a `checkpoint` method destroys. Its folder does not exist yet."""
    folder = Path(run, FOLDER, replica, REPLACED)
    return _following(_series_in(folder), folder)


def all_replaced(run: str | Path, replica: str) -> list[Series]:
    return _series_in(Path(run, FOLDER, replica, REPLACED))


def delete_old_replaced(run: str | Path, replica: str) -> None:
    for series in all_replaced(run, replica)[:-MAX_REPLACED]:
        series.delete()


def _series_in(parent: Path) -> list[Series]:
    folders = [folder for folder in lookup.glob(refreshed(parent), "*") if folder.name.isdecimal()]
    return [Series(folder) for folder in sorted(folders, key=lambda folder: int(folder.name))]


def _following(known: list[Series], parent: Path) -> Series:
    number = int(known[-1].folder.name) + 1 if known else 1
    return Series(parent / str(number))


def steps_of(links: list[PreservedFile]) -> int:
    return max((link.steps or 0 for link in links), default=0)


def delete_superseded(run: str | Path, replica: str) -> None:
    """Keeps two abandoned series, so that restarts cannot fill the disk: the newest, and the one that got furthest."""
    abandoned = [series for series in all_series(run, replica) if series.is_abandoned]
    furthest = max(abandoned, key=lambda series: steps_of(series.links()), default=None)
    for series in abandoned[:-1]:
        if series is not furthest:
            series.delete()


def finish(run: Path) -> None:
    """Forgets the current series of a run that has succeeded, unless its links are all that is left of a file."""
    with contextlib.suppress(OSError):
        for replica in lookup.glob(Path(run, FOLDER), "*"):
            series = current_series(run, replica.name)
            if all(os.path.exists(link.path) for link in series.links()):
                series.delete()
            for replaced in all_replaced(run, replica.name):
                replaced.delete()
            _remove_empty(replica / REPLACED, run / FOLDER)


def _regular_files(paths: Iterable[str]) -> Iterator[tuple[str, os.stat_result]]:
    for path in paths:
        with contextlib.suppress(OSError):
            if stat.S_ISREG(os.lstat(path).st_mode):
                yield path, current_stat(path)


def _remove_empty(folder: Path, root: Path) -> None:
    """Removes the empty folders from `folder` up to `root`, and an OUTSIDE_FOLDER above that."""
    for each in (folder, *folder.parents):
        if each.is_relative_to(root) or each.name == OUTSIDE_FOLDER:
            with contextlib.suppress(OSError):
                each.rmdir()

"""Keeps the files of earlier attempts when the program overwrites, replaces or deletes them.

Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

from slurm_ft.run_folder.preserved import PreservedFile
from slurm_ft.train.runtime.guards.guarded_attempt import GuardedAttempt


class ThreatenedFile(NamedTuple):
    """A preserved file that the program is about to destroy."""

    link: PreservedFile
    path: str  # the real path at which the program does so
    in_place: bool  # whether it writes into the file, rather than replacing or deleting it


class FileProtector:
    """Finds the preserved file at a path, and sets it aside. Its methods may raise OSError."""

    def __init__(self, attempt: GuardedAttempt, report: Callable[[str, str], None]) -> None:
        self._attempt = attempt
        self._report = report

    def find(self, path: str, in_place: bool) -> ThreatenedFile | None:
        """Returns the preserved file that destroying `path` would harm, if any."""
        earlier = self._attempt.earlier
        if not earlier.by_identity:
            return None
        link = earlier.find(os.stat(path, follow_symlinks=in_place))
        path = os.path.realpath(path)
        if link is None or path == os.path.realpath(link.kept):
            return None
        return ThreatenedFile(link, path, in_place)

    def set_aside(self, file: ThreatenedFile) -> None:
        """Makes sure that the file survives. An empty file may take its place."""
        link, path, in_place = file
        if not link.is_linked and not self._is_still_preserved(link):
            return
        try:
            link.set_aside(path, in_place)
        except FileNotFoundError:  # another rank was faster
            pass
        except OSError as error:
            self._report("not_preserved", f"cannot keep {path} from being overwritten or deleted: {error.strerror}")

    def _is_still_preserved(self, link: PreservedFile) -> bool:
        """Returns False once some rank has resumed, and has dropped the links."""
        return any(link in series.links() for series in self._attempt.all_series())

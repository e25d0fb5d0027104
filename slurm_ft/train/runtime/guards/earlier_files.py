"""The files that earlier attempts have written and the agents have preserved, as checkpoint_guard.py sees them.

They are set aside when the program overwrites, replaces or deletes them.
Like hooks.py, this module needs only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import NamedTuple

from slurm_ft.run_folder import preserved
from slurm_ft.run_folder.preserved import PreservedFile
from slurm_ft.train.runtime.monitors.own_saves import is_checkpoint_name

MIN_STEP_SHARE = 0.5
MIN_SIZE_SHARE = 0.1
"""A program has resumed only if it loads a file that is this recent and this large, compared with the others. An early
file may be a cache, and a small one a history of losses."""
SUBMITIT_REMEDY = (
    "submit the function again with the arguments that make it load that file. A retry resumes by itself if the "
    "function loads its latest checkpoint whenever there is one"
)


class EarlierFiles:
    """An index of a replica's preserved files, as they were when this process started.

    Attributes:
        by_identity: All of them, by inode and modification time.
        resume_points: Those that may hold a training's state.
        open_series: The series that this attempt is expected to continue, if any.
        steps: The optimizer steps of that series.
        known_checkpoints: Its files that surely are checkpoints. A file that is merely rewritten may be a log.
    """

    def __init__(self, run: str, replica: str) -> None:
        self.by_identity: dict[tuple[int, int], PreservedFile] = {}
        self.resume_points: set[PreservedFile] = set()
        self.open_series: preserved.Series | None = None
        self.steps = 0
        self.known_checkpoints: set[PreservedFile] = set()
        for series in preserved.all_series(run, replica):
            links = series.links()
            self.by_identity.update((link.identity, link) for link in links)
            self.resume_points.update(_resume_points(links))
            if links and not series.is_abandoned:
                self.open_series = series
                self.steps = preserved.steps_of(links)
                self.known_checkpoints = {link for link in links if _is_known_checkpoint(link)}

    def accept_any_checkpoint(self) -> list[PreservedFile]:
        """Makes each recorded checkpoint a resume point, however old or small it is. Returns these checkpoints."""
        saved = [link for link in self.by_identity.values() if link.steps is not None]
        self.resume_points.update(saved)
        return saved

    def add_known_checkpoint(self, link: PreservedFile) -> None:
        self.known_checkpoints.add(link)

    def find(self, status: os.stat_result) -> PreservedFile | None:
        """Returns the preserved file that has this status, if any."""
        return self.by_identity.get((status.st_ino, status.st_mtime_ns))

    def find_copy(self, path: str, size: int) -> PreservedFile | None:
        """Returns the resume point that the user has copied back to `path`, if any."""
        path = os.path.realpath(path)
        for point in self.resume_points:
            if point.path == path and point.size == size:
                return point
        return None

    def is_likely_state(self, link: PreservedFile) -> bool:
        """Returns whether a file is a known checkpoint or, where none is known, a resume point."""
        if self.known_checkpoints:
            return link in self.known_checkpoints
        return link in self.resume_points

    def is_place_to_keep(self, path: str) -> bool:
        """Returns whether a preserved file without a hard link is moved to `path` when it is set aside."""
        return any(path == link.kept for link in self.by_identity.values() if not link.is_linked)

    def latest_checkpoint(self) -> PreservedFile:
        """Returns the most advanced of the known checkpoints, and among equals the largest."""
        return max(self.known_checkpoints, key=lambda link: (steps_before(link), link.size))


def steps_before(link: PreservedFile) -> int:
    """Returns the optimizer steps after which a file was written, or 0 if it is no checkpoint."""
    return 0 if link.steps is None else link.steps


def _is_known_checkpoint(link: PreservedFile) -> bool:
    if link.steps is None:
        return False
    return link.steps > 0 or is_checkpoint_name(link.path)


def _resume_points(links: list[PreservedFile]) -> list[PreservedFile]:
    """Returns the files that hold the training's state, the most advanced last."""
    min_steps = MIN_STEP_SHARE * preserved.steps_of(links)
    recent = [link for link in links if link.steps is not None and link.steps >= min_steps]
    min_size = MIN_SIZE_SHARE * max((link.size for link in recent), default=0)
    large = [link for link in recent if link.size >= min_size]
    return sorted(large, key=steps_before)


def describe_start_over(all_series: list[preserved.Series]) -> str:
    """Returns the warning for a program that has started over."""
    newest = []
    for series in all_series:
        if series.is_abandoned:
            newest += _resume_points(series.links())[-1:]
    best = max(newest, key=steps_before)
    steps = f", written after {best.steps} optimizer steps," if best.steps else ""
    places = " and ".join(link.root for link in newest)
    remedy = "submit again with the script's option for resuming"
    if os.environ.get("SUBMITIT_EXECUTOR") == "slurm_ft":
        remedy = SUBMITIT_REMEDY
    return (
        f"the program has started over instead of loading its latest checkpoint. Its earlier checkpoints are kept in "
        f"{places}. To resume, stop the run, copy {best.kept}{steps} and the files that belong to it back to "
        f"{os.path.dirname(best.path)}, and {remedy}"
    )


def describe_rewritten_files(series: preserved.Series) -> str:
    """Returns the warning for a function that may have had no checkpoint to load."""
    places = " and ".join(sorted({link.root for link in series.links()}))
    return (
        f"the retry was not seen to load a checkpoint. The function's earlier files are kept in {places}. "
        f"If it has started over, stop the run, copy its checkpoint back, and {SUBMITIT_REMEDY}"
    )


class GuardedAttempt:
    """One rank's attempt. Its `CheckpointGuard` tells it what happens, and the other parts only read it.

    Attributes:
        earlier: The files of the attempts before it.
        steps: Its optimizer steps so far.
        is_checkpointable: Whether the program is a submitit function with a `checkpoint` method.
        must_resume: Whether the run is to end if that function ignores its checkpoint.
    """

    def __init__(self, run: str, replica: str, rank: str) -> None:
        self.run = run
        self.replica = replica
        self.rank = rank
        self.earlier = EarlierFiles(run, replica)
        self.steps = 0
        self.is_checkpointable = False
        self.must_resume = False

    def record_step(self, step: int) -> None:
        self.steps = step

    def mark_checkpointable(self, must_resume: bool) -> None:
        self.is_checkpointable = True
        self.must_resume = must_resume

    @property
    def counts_any_file(self) -> bool:
        """Whether each rewritten file may be a checkpoint, and reading any written file may be a resume."""
        uses_optimizer = self.steps > 0 or self.earlier.steps > 0
        return self.is_checkpointable and not uses_optimizer

    @property
    def must_resume_from_any_file(self) -> bool:
        return self.must_resume and self.counts_any_file

    def current_series(self) -> preserved.Series:
        return preserved.current_series(self.run, self.replica)

    def all_series(self) -> list[preserved.Series]:
        return preserved.all_series(self.run, self.replica)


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

"""Tells a job that the user has submitted from one that continues an earlier job automatically."""

from __future__ import annotations

import hashlib
import os
import shutil
import time
from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Any

from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup, private, secrets
from slurm_ft.util.files import read_json, write_json

if TYPE_CHECKING:  # ranks read the submission, and import as little as they can
    from slurm_ft.core.spec import RunSpec


@dataclass(frozen=True)
class Submission:
    """The contents of `submission.json`. The field names are stored.

    Attributes:
        id: Stays the same in requeued jobs and in the jobs of a chain.
        job_id: Its latest job.
        command: A digest of its command and `--env`, or "" in an earlier release.
        pins_files: False with `--no-pin-files`.
        force_resume: True with `--force-resume`.
        success: The last earlier submission that has ended with exit code 0, if any.
        turn: Counts the run's jobs, except those that only take over after a failure.
        same_as: The IDs of the earlier submissions that are known to have had the same command and files.
    """

    id: str = ""
    job_id: str = ""
    command: str = ""
    pins_files: bool = True
    force_resume: bool = False
    success: Success | None = None
    turn: int = 0
    same_as: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Success:
    """What the submission `id`, which has ended with exit code 0, was made from, and the IDs of those `since`.

    `files` are those of train/world/results.py, or None if they were not pinned. `t` is the Unix time at which the
    next submission began, so a later checkpoint is no part of this result. It is 0 in an earlier release.
    """

    command: str
    files: dict[str, Any] | None
    since: list[str]
    id: str = ""
    t: float = 0.0


def begin_submission(
    paths: RunPaths,
    job_id: str,
    continued_jobs: Collection[str],
    spec: RunSpec | None = None,
    succeeded_with: dict[str, Any] | None = None,
    follows_failure: bool = False,
    has_same_files: Callable[[], bool] = lambda: False,
) -> None:
    """Records the job that starts. It keeps the submission's ID if the previous job is one of `continued_jobs`.

    `succeeded_with` has the previous job's files, if that has ended with exit code 0. `follows_failure` says that it
    has lost its nodes or its head. `has_same_files()` says whether the files that it has pinned are unchanged.
    """
    previous = read_submission(paths)
    paths.paused.unlink(missing_ok=True)
    if previous.job_id in continued_jobs:
        _record_prologue(paths)
        current = replace(previous, job_id=job_id, turn=previous.turn if follows_failure else previous.turn + 1)
    else:
        current = Submission(secrets.token_hex(8), job_id, turn=previous.turn + 1)
        success = previous.success
        if succeeded_with is not None:
            files = succeeded_with if previous.pins_files else None
            success = Success(previous.command, files, since=[], id=previous.id, t=time.time())
        if success is not None:
            current = replace(current, success=replace(success, since=[*success.since, current.id]))
        is_same_command = spec is not None and spec.replica.pin_files and previous.command == _digest_command(spec)
        if is_same_command and previous.pins_files and has_same_files():
            current = replace(current, same_as=[*previous.same_as, previous.id])
        _unpin_files(paths)
        paths.snapshots_off.unlink(missing_ok=True)  # unlike a requeued job, this one may have more memory
    if spec is not None:
        command = _digest_command(spec)
        current = replace(current, command=command, pins_files=spec.replica.pin_files, force_resume=spec.force_resume)
    write_json(paths.submission, asdict(current), 0o600, sync=True)


def _digest_command(spec: RunSpec) -> str:
    given = repr((list(spec.replica.command), sorted(spec.replica.environment.items())))
    return hashlib.sha256(given.encode()).hexdigest()[:16]


def _record_prologue(paths: RunPaths) -> None:
    """Records for how long the job's script has run so far. What it has written is no edit (train/world/pins.py)."""
    job_start = os.environ.get("SLURM_JOB_START_TIME", "")  # since Slurm 23.02
    file = paths.pinned / "prologues" / job_start
    if job_start.isdecimal() and not lookup.exists(file):
        private.make_folder(file.parent)
        private.write(file, str(time.time() - int(job_start)))


def _unpin_files(paths: RunPaths) -> None:
    """Lets the new submission read the user's files as they are now (train/world/pins.py)."""
    if lookup.exists(paths.pinned):  # renamed first, because NFS cannot delete a file that a dying rank has open
        paths.pinned.rename(paths.pinned.with_name(f"unpinned.{secrets.token_hex(4)}"))
    for folder in lookup.glob(paths.secret, "unpinned.*"):
        shutil.rmtree(folder, ignore_errors=True)
    paths.pinned.mkdir(mode=0o700, parents=True)
    (paths.pinned / "started").touch(mode=0o600)


def read_submission(paths: RunPaths) -> Submission:
    """Returns the current submission. Its ID is "" if no head has started."""
    fields = read_json(paths.submission) if lookup.exists(paths.submission) else {}
    success = fields.pop("success", None)
    return Submission(**fields, success=Success(**success) if success else None)

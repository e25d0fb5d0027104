"""The folder that represents a submitted script while its job is queued.

Only the job knows its run folder. Until it starts, `status`, `cancel` and the other commands use a folder that `submit`
has created. That is usually the run folder itself. Otherwise the job moves its files, and leaves a link for whoever
is still watching it.

If the script computes its folder, the queued run appears as `runs/<job name>-<job id>` in the submission directory. The
user may delete that link once the job has started. A script uses the same folders as under plain sbatch, unless
`submit` was given `--run-dir` or `--runs`.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import time
from collections.abc import Callable, Mapping
from pathlib import Path

from slurm_ft import env
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import liveness
from slurm_ft.run_folder import job_record, naming
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.files import read_json

POLL_INTERVAL = 1.0


def default(runs: str, name: str, is_per_task: bool) -> str:
    """Returns the pattern of the default run folder, or one among the job records if `runs` cannot be written."""
    parent = Path(runs).absolute()
    existing = next(folder for folder in (parent, *parent.parents) if os.path.exists(folder))
    if not os.access(existing, os.W_OK):
        parent = job_record.directories(os.environ)[0]
    return f"{parent}/{name}-{'%j' if is_per_task else '%A'}"


def hand_over(paths: RunPaths, environ: Mapping[str, str]) -> None:
    """Moves what `submit` has written to the job's first run folder. The run does not depend on that."""
    pattern = environ.get(env.QUEUE_FOLDER)
    if not pattern:
        return
    queued = RunPaths(naming.expand(pattern, environ["SLURM_JOB_ID"], environ))
    own_jobs = {environ.get(name) for name in (env.FIRST_JOB, "SLURM_ARRAY_JOB_ID", "SLURM_JOB_ID")}
    with contextlib.suppress(OSError, RunFolderError):
        if queued.root.resolve() == paths.root.resolve() or lookup.exists(queued.spec):
            return
        if lookup.exists(queued.submitted) and read_json(queued.submitted).get("job_id") in own_jobs:
            for file in filter(lookup.exists, (queued.chain, queued.stop, queued.submitted)):
                shutil.move(file, paths.root / file.name)
            queued.remove_empty()
        if not naming.is_fixed(pattern):  # a link without a job ID in its name could misdirect a later run
            queued.root.parent.mkdir(parents=True, exist_ok=True)
            queued.root.symlink_to(paths.root)


def await_run_folder(queued: RunPaths, job_id: str, submitted_at: float, gone: Callable[[], bool]) -> RunPaths:
    """Returns the job's first run folder once that is known, or `queued` if the job is gone without one."""
    while True:
        has_ended = gone()
        record = job_record.find(job_id, os.environ)
        if record and record.start and record.stages:
            is_recent = record.t > submitted_at - job_record.CLOCK_TOLERANCE
            if is_recent and record.submit_dir == os.getcwd():  # otherwise it is of another job with this ID
                return RunPaths(record.stages[0].root)
        if lookup.is_symlink(queued.root):
            return RunPaths(queued.root.resolve())
        holder = liveness.holder(queued)
        has_started_here = holder and (holder.job_id == job_id or holder.at > submitted_at)
        if has_started_here or has_ended:
            return queued
        time.sleep(POLL_INTERVAL)

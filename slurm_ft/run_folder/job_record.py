"""Records which runs a Slurm job has, so that its later incarnations and the user's commands can find them.

A record is the file `<job>.<origin>.json`. `<origin>` is a digest of the cluster and the submission directory, because
clusters share home directories and reuse job IDs. A record is only ever a help: every error here means "no record".
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import socket
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from pathlib import Path

from slurm_ft import env
from slurm_ft.util import lookup, private

LIFETIME = 60 * 24 * 3600.0
"""Seconds after the last start of its job for which a record is kept."""
CLOCK_TOLERANCE = 60.0
"""Seconds by which a job's record may seem older than its submission. An older one is that of a reused job ID."""
PRUNE_EVERY = 50
"""One job in this many deletes old records, so that a large array does not list the directory in each task."""
MAX_READS = 8
"""A search opens only the newest files, because large arrays leave thousands."""


@dataclass
class ScriptStage:
    """The `slurm-ft run` commands of a script that ask for the same folder. The field names are stored.

    Attributes:
        asked: The folder that the script has last asked for.
        root: The folder that it got, which differs if it continues an earlier run.
        folder: That of its latest run: `root`, then `root.2` and so on.
        incarnation: The last to reach this stage, as "<job ID>.<restart count>".
        program: The name of its program.
        words: Its `--run-dir`, working directory and arguments, without what is new in every job.
    """

    asked: str
    root: str
    folder: str
    incarnation: str
    program: str = ""
    words: list[str] = field(default_factory=list)


@dataclass
class JobRecord:
    """`start` tells a job from an older one with the same ID, and `t` is the Unix time of the last change.

    `start` is "" in the record that `submit` writes for the time in the queue.
    """

    submit_dir: str
    start: str
    t: float
    stages: list[ScriptStage]


def directories(environ: Mapping[str, str]) -> list[Path]:
    """Returns the place for records, and the one for a job that cannot write there."""
    state = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return [Path(state, "slurm-ft", "jobs"), Path(environ.get("SLURM_SUBMIT_DIR", ""), ".slurm-ft", "jobs")]


def incarnation(environ: Mapping[str, str]) -> str:
    return f"{environ['SLURM_JOB_ID']}.{environ.get('SLURM_RESTART_COUNT') or 0}"


def read_own(environ: Mapping[str, str]) -> list[ScriptStage]:
    """Returns the stages that this job, its earlier incarnations and the earlier jobs of its chain have recorded."""
    name = _file_name(environ.get(env.FIRST_JOB, ""), environ)
    record = _newest([directory / name for directory in directories(environ)])
    if record is None:
        return []
    is_continuation = env.FIRST_JOB in environ or not incarnation(environ).endswith(".0")
    is_from_this_start = record.start == _start(environ)
    return record.stages if is_continuation or is_from_this_start else []


def write_own(stages: list[ScriptStage], environ: Mapping[str, str]) -> None:
    record = JobRecord(environ.get("SLURM_SUBMIT_DIR", ""), _start(environ), time.time(), stages)
    for directory in directories(environ):
        with contextlib.suppress(OSError):
            private.make_folder(directory)
            for job_id in {"", environ.get(env.FIRST_JOB, "")}:
                private.write(directory / _file_name(job_id, environ), json.dumps(asdict(record)))
            _prune(directory, environ["SLURM_JOB_ID"])
            return


def write_only_run(folder: Path, environ: Mapping[str, str]) -> None:
    """Records the run of a job whose folder cannot change, because no script computes it."""
    write_own([ScriptStage(str(folder), str(folder), str(folder), incarnation(environ))], environ)


def write_submitted(job_id: str, folder: Path, environ: Mapping[str, str]) -> None:
    """Lets commands find a queued run by its job ID. The file has a name of its own, so the job never reads it."""
    stage = ScriptStage(str(folder), str(folder), str(folder), incarnation="")
    directory = directories(environ)[0]
    with contextlib.suppress(OSError):
        # Backdated, because the job's own record must win, and may exist already.
        record = JobRecord(os.getcwd(), "", time.time() - CLOCK_TOLERANCE, [stage])
        private.make_folder(directory)
        private.write(directory / f"{job_id}.submitted.json", json.dumps(asdict(record)))


def add_run(folder: Path, environ: Mapping[str, str]) -> None:
    """Like `write_only_run`, but keeps the job's other runs. A job has a run for each of its meshes."""
    others = [stage for stage in read_own(environ) if stage.folder != str(folder)]
    write_own([*others, ScriptStage(str(folder), str(folder), str(folder), incarnation(environ))], environ)


def claim_for_array(folder: Path, environ: Mapping[str, str]) -> JobRecord | None:
    """Records the one run of a whole job array. Returns the record that exists already, if any.

    Of tasks that call this at the same time, only one finds no record.
    """
    name = _array_file_name(environ)
    for directory in directories(environ):
        with contextlib.suppress(OSError):
            private.make_folder(directory)
            draft = directory / f".{name}.{incarnation(environ)}"
            private.write(draft, _array_record(folder, environ))
            try:
                os.link(draft, directory / name)  # unlike a rename, it fails if the name exists
            except FileExistsError:
                return _newest([directory / name])
            finally:
                draft.unlink()
            return None
    return None


def write_for_array(folder: Path, environ: Mapping[str, str]) -> None:
    """Replaces or renews the record of `claim_for_array`."""
    for directory in directories(environ):
        with contextlib.suppress(OSError):
            private.make_folder(directory)
            private.write(directory / _array_file_name(environ), _array_record(folder, environ))
            return


def _array_record(folder: Path, environ: Mapping[str, str]) -> str:
    stage = ScriptStage(str(folder), str(folder), str(folder), incarnation(environ))
    record = JobRecord(environ.get("SLURM_SUBMIT_DIR", ""), _start(environ), time.time(), [stage])
    return json.dumps(asdict(record))


def find(job_id: str, environ: Mapping[str, str]) -> JobRecord | None:
    """Returns the record of the latest job with this ID, such as `123` or `123_4`, or with any for `*`."""
    is_own = job_id == environ.get("SLURM_JOB_ID")
    pattern = _file_name("", environ) if is_own else f"{job_id}.*.json"
    files = list[Path]()
    for directory in directories(environ):
        with contextlib.suppress(OSError):
            files += lookup.glob(directory, pattern)
    return _newest(sorted(files, key=_modified_at)[-MAX_READS:])


def _modified_at(file: Path) -> float:
    with contextlib.suppress(OSError):
        return file.stat().st_mtime
    return 0.0


def _file_name(job_id: str, environ: Mapping[str, str]) -> str:
    """Returns the name for this job, or for the job `job_id` of its chain."""
    job = job_id or environ.get("SLURM_ARRAY_JOB_ID") or environ["SLURM_JOB_ID"]
    task = f"_{environ['SLURM_ARRAY_TASK_ID']}" if "SLURM_ARRAY_TASK_ID" in environ else ""
    return f"{job}{task}.{_origin(environ)}.json"


def _array_file_name(environ: Mapping[str, str]) -> str:
    return f"{environ['SLURM_ARRAY_JOB_ID']}.{_origin(environ)}.json"


def _origin(environ: Mapping[str, str]) -> str:
    origin = repr((environ.get("SLURM_CLUSTER_NAME"), environ.get("SLURM_SUBMIT_DIR")))
    return hashlib.sha256(origin.encode()).hexdigest()[:8]


def _start(environ: Mapping[str, str]) -> str:
    """Returns what tells this job from an older one with the same ID.

    Slurm sets the variable since 23.02. Before that, the session of the batch script stands in for it.
    """
    return environ.get("SLURM_JOB_START_TIME") or f"{socket.gethostname()}:{os.getsid(0)}"


def _newest(files: list[Path]) -> JobRecord | None:
    records = []
    for file in files:
        with contextlib.suppress(OSError, private.NotPrivate, ValueError, KeyError, TypeError):
            with private.open_checked(file) as stream:  # a record decides which checkpoints a job loads
                fields = json.load(stream)
            stages = [ScriptStage(**stage) for stage in fields["stages"]]
            records.append(JobRecord(fields["submit_dir"], fields["start"], float(fields["t"]), stages))
    return max(records, key=lambda record: record.t, default=None)


def _prune(directory: Path, job_id: str) -> None:
    is_due = job_id.isdecimal() and int(job_id) % PRUNE_EVERY == 0
    if not is_due:
        return
    for file in lookup.glob(directory, "*.json"):
        with contextlib.suppress(OSError):
            if time.time() - file.stat().st_mtime > LIFETIME:
                file.unlink()

"""Starts a run on this machine, without Slurm.

The head is `python -m slurm_ft.submit.local_run RUN-DIR JOB-ID`. It runs in the background after setsid, so it
outlives the terminal. A JSON RunSpec on its standard input replaces the one in the run folder.
"""

from __future__ import annotations

if __name__ == "__main__":
    from slurm_ft.util import garbage

    garbage.collect_rarely()

import json
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

from slurm_ft.control.commands import clear_stop
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import LaunchError, SlurmFTError
from slurm_ft.head.session import open_run, supervise_run
from slurm_ft.observe.liveness import session_start
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import naming
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.placement import local_placement, new_job_id
from slurm_ft.submit.submitted_run import Submitted
from slurm_ft.util.coherence import open_for_writing
from slurm_ft.util.files import read_json
from slurm_ft.util.own_python import own_python

START_TIMEOUT = 120.0


def start(spec: RunSpec, submission: Submitted) -> Submitted:
    """Starts a local run in the background, and returns once its head has written the first event.

    Raises LaunchError with the head's output if the head exits before that.
    """
    paths = submission.paths
    clear_stop(paths)
    open_run(paths, spec)
    size = log_size(paths.events)
    with open(paths.head_log, "ab", opener=open_for_writing) as log, tempfile.TemporaryFile("w+") as request:
        json.dump(spec.to_json(), request)
        request.seek(0)
        log_offset = log.tell()
        head = subprocess.Popen(
            [*own_python(), "-m", "slurm_ft.submit.local_run", str(paths.root), submission.job_id],
            stdin=request,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
    deadline = time.monotonic() + START_TIMEOUT
    while session_start(paths, size) is None:
        if head.poll() is not None or time.monotonic() > deadline:
            head.terminate()  # a slow head must not start the run after the failure was reported
            head.wait()
            reason = paths.head_log.read_bytes()[log_offset:].decode(errors="replace").strip()
            timed_out = time.monotonic() > deadline
            reason = f"timeout after {START_TIMEOUT:g} s" if timed_out else reason or f"exit code {head.returncode}"
            raise LaunchError(f"the run did not start: {reason.removeprefix('error: ')}", f"see {paths.head_log}")
        time.sleep(0.02)
    # Reap the head if it exits before this process, so that it leaves no zombie.
    threading.Thread(target=head.wait, name="slurm-ft head", daemon=True).start()
    return submission


def main() -> None:
    paths = RunPaths(sys.argv[1])
    try:
        request = sys.stdin.read()
        spec = RunSpec.from_json(json.loads(request) if request else read_json(paths.spec))
        code = supervise_run(paths, local_placement(spec, sys.argv[2]), spec=spec)
        for line in exit_summary(paths, code):
            print(line, file=sys.stderr)
        sys.exit(code)
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


def new_submission(spec: RunSpec, runs: Path, run_dir: str | None) -> Submitted:
    """Chooses the job ID and the run folder of a local run."""
    job_id = new_job_id(runs, spec.name)
    return Submitted(job_id, RunPaths(naming.expand(run_dir, job_id) if run_dir else runs / f"{spec.name}-{job_id}"))


if __name__ == "__main__":
    main()

"""The head of a run on Kubernetes: `python -m slurm_ft.submit.kubernetes RUN-DIR RUN TAIL [EPOCH HOST]`.

If the head's process or pod dies, its Job starts another. If its node dies, Kubernetes may keep the pod as long as the
node is registered, so an agent starts a new head, as on Slurm. A head that finds another one active waits for the run
to end, because the Job must finish with the run's exit code.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
from pathlib import Path

from slurm_ft import env
from slurm_ft import lease as leases
from slurm_ft.controller.head import HeadLocation
from slurm_ft.controller.session import open_run, supervise_run
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import SlurmFTError
from slurm_ft.files import read_json
from slurm_ft.launch.base import Session
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import KEYS_DIR, SECRET_DIR
from slurm_ft.launch.kubernetes.head_pod import finish_job
from slurm_ft.launch.kubernetes.launcher import hosts
from slurm_ft.launch.kubernetes.manifests import SPEC_FILE
from slurm_ft.lease import RENEW
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.submit.takeover import take_over


def main() -> None:
    """Runs the Job's head or, if EPOCH and HOST are given, a replacement head that an agent started."""
    verbose = "--verbose" in sys.argv
    run_dir, run, tail, *failover = (arg for arg in sys.argv[1:] if arg != "--verbose")
    paths = RunPaths(run_dir)
    try:
        spec = RunSpec.from_json(read_json(Path(SECRET_DIR, SPEC_FILE)))
        open_run(paths, spec)
        for name in os.listdir(KEYS_DIR):
            with contextlib.suppress(FileExistsError):
                (paths.secret / name).symlink_to(Path(KEYS_DIR, name))  # keeps the keys off the shared volume
        address = os.environ[env.ADDRESS]
        with stream_to_job_log(paths, tail, verbose):
            if failover:
                code = take_over(paths, int(failover[0]), failover[1], address)
            else:
                code = _supervise_or_wait(paths, HeadLocation(run, tuple(hosts(spec.hosts)), "head", address), spec)
        print(*exit_summary(paths, code), sep="\n", flush=True)
        if failover:
            finish_job(Api(), run)
    except SlurmFTError as error:
        error.show()
        code = error.exit_code
    sys.exit(code if code < 128 else 1)  # the Job would treat a signal's exit code as a killed pod, and restart it


def _supervise_or_wait(paths: RunPaths, placement: HeadLocation, spec: RunSpec) -> int:
    """Supervises the run, or waits while another head holds the lease. Returns the run's exit code."""
    while True:
        claim = leases.newest(paths.lease)
        same_job = paths.session.exists() and Session.read(paths).job_id == placement.job_id
        if same_job and claim is not None and claim.ended is not None:
            return claim.ended
        try:
            return supervise_run(paths, placement, same_session=same_job, spec=spec)
        except leases.Held:
            time.sleep(RENEW)


if __name__ == "__main__":
    main()

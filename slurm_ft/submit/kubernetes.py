"""The head of a run on Kubernetes: `python -m slurm_ft.submit.kubernetes RUN-DIR RUN TAIL [--verbose] [EPOCH]`.

If the head's process or pod dies, its Job starts another. If its node dies, Kubernetes may keep the pod as long as the
node is registered, so an agent starts a new head, as on Slurm. A head that finds another one active waits for the run
to end, because the Job must finish with the run's exit code.

A run that ends with EXIT_TRY_AGAIN, after a suspension or lost nodes, does not end its Job. The Job's next head resumes
it, under the conditions of a requeue.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import time
from pathlib import Path

from slurm_ft import env
from slurm_ft.control.commands import clear_stop
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_TRY_AGAIN, SlurmFTError
from slurm_ft.head.head import HeadLocation, print_status
from slurm_ft.head.headless import record_end
from slurm_ft.head.requeue import RESUBMIT
from slurm_ft.head.session import open_run, release_run, run_head, supervise_run
from slurm_ft.head.session_ending import summarize_last_session
from slurm_ft.launch.base import Session
from slurm_ft.launch.kubernetes.api import Api
from slurm_ft.launch.kubernetes.entry import KEYS_DIR, SECRET_DIR
from slurm_ft.launch.kubernetes.head_pod import finish_job
from slurm_ft.launch.kubernetes.launcher import hosts
from slurm_ft.launch.kubernetes.manifests import NODE_NAME, SPEC_FILE, TERMINATION_LOG
from slurm_ft.observe.summary import exit_summary
from slurm_ft.run_folder import lease as leases
from slurm_ft.run_folder.event_log import read
from slurm_ft.run_folder.lease import RENEW
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.submit.job_log import stream_to_job_log
from slurm_ft.util import log_level, lookup
from slurm_ft.util.files import read_json
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry

EXIT_REPLACE = 128 + signal.SIGTERM
"""An exit code after which the Job starts another head, as soon as it is not suspended."""


def main() -> None:
    """Runs the Job's head or, if EPOCH is given, a replacement head that an agent started."""
    ignore_stdio_errors()
    log_level.configure("head")
    verbose = "--verbose" in sys.argv
    run_dir, run, tail, *failover = (arg for arg in sys.argv[1:] if arg != "--verbose")
    paths = RunPaths(run_dir)
    try:
        spec = RunSpec.from_json(read_json(Path(SECRET_DIR, SPEC_FILE)))
        open_run(paths, spec)
        for name in os.listdir(KEYS_DIR):
            with contextlib.suppress(FileExistsError):
                (paths.secret / name).symlink_to(Path(KEYS_DIR, name))  # keeps the keys off the shared volume
        node = os.environ.get(NODE_NAME, "head")
        location = HeadLocation(run, tuple(hosts(spec.hosts)), node, os.environ[env.ADDRESS])
        with stream_to_job_log(paths, tail, verbose, output="none"):
            if failover:
                code = _take_over(paths, location, spec, int(failover[0]))
            else:
                code = supervise_or_wait(paths, location, spec)
        print(*exit_summary(paths, code), sep="\n", flush=True)
        if failover:
            finish_job(Api(), run, wait=code != EXIT_TRY_AGAIN)
            return
        if code == EXIT_TRY_AGAIN and not _may_resume(paths, spec):
            sys.exit(code)
    except leases.Deposed:
        print_status("another head has taken over this run")
        return
    except SlurmFTError as error:
        error.show()
        code = error.exit_code
    if code == EXIT_TRY_AGAIN:
        sys.exit(EXIT_REPLACE)
    if code < 128:
        sys.exit(code)
    # The Job would take a signal's exit code for a killed pod, and restart it. `submit` gets the code from this file.
    with contextlib.suppress(OSError):
        Path(TERMINATION_LOG).write_text(str(code))
    sys.exit(1)


def _may_resume(paths: RunPaths, spec: RunSpec) -> bool:
    """Returns whether the Job's next head should resume a run that has ended with EXIT_TRY_AGAIN, and logs why."""
    end = retry(lambda: summarize_last_session(read(paths.events), EXIT_TRY_AGAIN))
    if end.reason is not Reason.NODES_LOST:
        return True
    why_not = end.futility if spec.policy.requeue else "the run has --no-requeue"
    print_status(
        f"not resumed: {why_not} ({RESUBMIT})" if why_not else "the Job's next head resumes the run in new pods"
    )
    return not why_not


def supervise_or_wait(paths: RunPaths, location: HeadLocation, spec: RunSpec) -> int:
    """Starts or resumes the run, or joins the session that this Job has already begun. Returns the run's exit code."""
    announced = False
    while True:
        claim = retry(leases.newest, paths.lease)
        same_job = lookup.exists(paths.session) and retry(Session.read, paths).job_id == location.job_id
        if same_job and claim is not None and claim.ended != EXIT_TRY_AGAIN:
            return _stand_by(paths, location, spec)
        if not same_job and claim is not None and claim.ended is not None:
            clear_stop(paths)  # it was meant for the previous Job
        try:
            return supervise_run(paths, location, spec=spec)
        except leases.Held as error:
            if not announced:
                print_status(f"{error.message}; waiting for it to end")
            announced = True
            time.sleep(RENEW)


def _stand_by(paths: RunPaths, location: HeadLocation, spec: RunSpec) -> int:
    """Waits for the run's exit code, and takes over whenever the run has no head.

    This head is ready, so it does not wait for a pod that an agent has only just requested.
    """
    watch = leases.LeaseWatch()
    while True:
        claim = leases.newest_if_readable(paths.lease)  # an unreadable lease restarts the timeout
        stale = watch.unchanged(time.monotonic(), claim) >= leases.STALE
        if claim is not None and claim.ended is not None:
            return claim.ended
        if claim is not None and (stale or claim.is_pending) and retry(_claim_after, claim, paths, location):
            with contextlib.suppress(leases.Deposed):
                return _take_over(paths, location, spec, claim.epoch + 1, ends_job=True)
        time.sleep(RENEW / 2)


def _claim_after(last: leases.Claim, paths: RunPaths, location: HeadLocation) -> bool:
    """Claims the next epoch, and records for how long the run has had no head. Returns False if another was first."""
    now = time.time()
    lost_at = last.at - last.silence if last.is_pending else leases.renewed_at(paths.lease, last.epoch)
    silence = max(now - lost_at, leases.STALE)
    claim = leases.Claim(
        last.epoch + 1, location.host, leases.machine(), os.getpid(), location.job_id, now, silence, last.last_head, now
    )
    return leases.take(paths.lease, claim)


def _take_over(paths: RunPaths, location: HeadLocation, spec: RunSpec, epoch: int, ends_job: bool = False) -> int:
    """Continues the session under a claimed epoch, and returns the run's exit code. Raises Deposed.

    If this head fails, another one takes over, unless the failure `ends_job`.
    """
    lease = retry(leases.Lease.resume, paths.lease, epoch, location.host)
    try:
        code = run_head(paths, spec, location, lease, lambda: None)
    except SlurmFTError as error:
        if ends_job:
            record_end(paths, error.exit_code, error.message)
            release_run(paths, spec, lease, error.exit_code)
        raise
    release_run(paths, spec, lease, code)
    return code


if __name__ == "__main__":
    main()

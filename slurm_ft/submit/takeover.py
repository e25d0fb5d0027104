"""The replacement head after a failover: `python -m slurm_ft.submit.takeover --run-dir DIR --epoch N ...`.

An agent claims the lease epoch and starts this program in a new job step, or as a local process (agent/failover.py). It
continues the first head's session and takes on two duties of the batch script. It sets a timer for the time limit,
because Slurm signals only the batch script. When the run ends, it requeues the job like the first head, or else cancels
it. Before cancelling it waits briefly, because a first head that was only paused ends the job itself, with the run's
exit code.

Without `--epoch`, no head could be started and the agent has ended the run. The keepers' last write and the
requeue are left to do.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import signal
import sys
import time
from collections.abc import Callable
from functools import partial

from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import EXIT_DONE, EXIT_TRY_AGAIN, RunFailed, SlurmFTError
from slurm_ft.head.dependents import redirected
from slurm_ft.head.head import HeadLocation, print_status
from slurm_ft.head.headless import record_end, store_held_states
from slurm_ft.head.requeue import RetryBudget, requeue_or_end
from slurm_ft.head.session import release_run, run_head
from slurm_ft.launch.base import Session
from slurm_ft.launch.clusters import backend_of
from slurm_ft.node.rank_command import is_mesh_worker
from slurm_ft.run_folder.lease import RENEW, Deposed, Lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, SlurmClient, Unreachable
from slurm_ft.submit.job_log import append_to_job_log, continue_job_log
from slurm_ft.submit.scripts import run_line, shell
from slurm_ft.submit.scripts.script import fetch_job_script
from slurm_ft.submit.time_limit import NO_ALARM, failover_alarm
from slurm_ft.util.files import read_json
from slurm_ft.util.processes import redirect_output
from slurm_ft.util.stdio import ignore_stdio_errors
from slurm_ft.util.storage import retry

BATCH_EXIT_GRACE = 4.0
RETRY_DELAY = 30.0
SUBMITIT_TASK = "slurm_ft.submitit_plugin.task"
"""The module that the ranks of a submitit job run. The next argument in their command is submitit's folder."""


def end_job(job_id: str) -> None:
    """Cancels the job, which outlives the batch script's node. Retries until Slurm responds."""
    time.sleep(BATCH_EXIT_GRACE)
    if SlurmClient().is_ending(job_id):  # scancel would undo a requeue
        return
    while isinstance(result := SlurmClient().cancel(job_id), Unreachable):
        print(f"slurm-ft: cannot cancel job {job_id} yet: {result.reason}", file=sys.stderr, flush=True)
        time.sleep(RETRY_DELAY)


def release_dependents(job_id: str, log: Callable[[str], None]) -> None:
    """Lets the jobs that wait for this job's success start, although it will end as cancelled."""
    client = SlurmClient()
    waiting = RetryBudget().call(client.dependencies)
    if isinstance(waiting, Unreachable):
        log(f"jobs with --dependency=afterok:{job_id} cannot be released: {waiting.reason}")
        return
    released = {job: new for job, old in waiting.items() if (new := redirected(old, [job_id], job_id, "afterany"))}
    is_complete = bool(released) and _script_ends_with_run()
    for job, dependency in released.items():
        if is_complete and isinstance(client.set_dependency(job, dependency), Done):
            continue
        why = "Slurm has not changed its dependency" if is_complete else "the rest of the batch script has not run"
        remedy = f"`scontrol update JobId={job} Dependency={shlex.quote(dependency)}` releases it"
        log(f"job {job} will not start after this head failover, because {why}: {remedy}")


def _script_ends_with_run() -> bool:
    """Later commands are lost with the script's node, and a dependent job may need their results."""
    script = fetch_job_script(os.environ)
    text = script.text if script else ""
    runs = run_line.run_commands(text) or list(shell.commands(text))[-1:]
    return all(command.last or "exec" in command.prefixes for command in runs)


def _log(paths: RunPaths, message: str) -> None:
    print_status(message)
    append_to_job_log(paths, f"slurm-ft: {message}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run-dir", required=True)
    parser.add_argument("--epoch", type=int)
    parser.add_argument("--host")
    parser.add_argument("--address", help="The address at which other nodes reach this node.")
    options = parser.parse_args()
    paths = RunPaths(options.run_dir)
    redirect_output(paths.head_log, paths.head_log)
    ignore_stdio_errors()
    try:
        if options.epoch is None:
            requeue_headless(paths)
        else:
            sys.exit(take_over(paths, options.epoch, options.host, options.address))
    except SlurmFTError as error:
        error.show()
        sys.exit(error.exit_code)


def requeue_headless(paths: RunPaths) -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # as in `run_head`
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    store_held_states(paths, spec.policy)
    if not is_mesh_worker(spec.replica.command):
        _finish_job(paths, spec, retry(Session.read, paths), EXIT_TRY_AGAIN)


def take_over(paths: RunPaths, epoch: int, host: str, address: str) -> int:
    """Runs the head under the lease `epoch` that an agent has claimed. Returns the run's exit code."""
    lease = retry(Lease.resume, paths.lease, epoch)
    spec = RunSpec.from_json(retry(read_json, paths.spec))
    session = retry(Session.read, paths)
    backend = backend_of(spec.cluster)
    placement = HeadLocation(session.job_id, session.hosts, host, address)
    try:
        alarm = failover_alarm(spec.policy, session.allocation.slurm_id) if backend.has_time_limit else NO_ALARM
        with continue_job_log(paths):
            code = run_head(paths, spec, placement, lease, *alarm)
    except Deposed:
        return 0
    except RunFailed as error:
        error.show()
        if _is_replaced(lease, spec.policy.orphan_timeout):
            return error.exit_code
        record_end(paths, error.exit_code, error.message)
        code = error.exit_code
    owns_job = backend.uses_slurm and not is_mesh_worker(spec.replica.command)  # a mesh's job belongs to its program
    requeued = False
    try:
        requeued = owns_job and _finish_job(paths, spec, session, code)
        if owns_job and code == EXIT_DONE:
            release_dependents(session.allocation.slurm_id, partial(_log, paths))
    finally:
        # Only now: a deposed first head exits on the release, and its job could then no longer be requeued.
        release_run(paths, spec, lease, code)
        if owns_job and not requeued:
            end_job(session.allocation.slurm_id)
    return code


def _is_replaced(lease: Lease, timeout: float) -> bool:
    """Waits for another node to take over, where the controller may work. There may be no agent left to do so."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if lease.deposed_by():
                return True
        time.sleep(RENEW)
    return False


def _finish_job(paths: RunPaths, spec: RunSpec, session: Session, code: int) -> bool:
    """Does the batch script's cleanup at the end of the run. Returns whether the job was requeued."""
    command = spec.replica.command
    if SUBMITIT_TASK in command:
        from slurm_ft.submit.submitit_results import finish_submitit_job

        folder = command[command.index(SUBMITIT_TASK) + 1]
        return finish_submitit_job(paths, spec, folder, session.allocation.slurm_id, code) == EXIT_TRY_AGAIN
    outcome = requeue_or_end(paths, session, code, spec.policy.requeue, limit=spec.policy.max_requeues)
    if outcome.message:
        _log(paths, outcome.message)
    return outcome.next == session.job_id


if __name__ == "__main__":
    main()

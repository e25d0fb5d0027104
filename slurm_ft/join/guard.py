"""Ends a joined job whose batch script has died with its node.

    python -m slurm_ft.join.guard JOB NODE

A job with --no-kill outlives that node, and would hold its other nodes until its time limit. The controller cannot end
it, because the run may be over before Slurm has given the node up. So the guard runs on another node of the job.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence

from slurm_ft.launch.base import Session
from slurm_ft.launch.slurm.srun_command import INDEPENDENT_TASKS, NO_FABRIC, helper_argv, step_environment
from slurm_ft.slurm.client import JobView, SlurmClient, Unreachable
from slurm_ft.slurm.hostlist import expand
from slurm_ft.util.own_python import own_python
from slurm_ft.util.processes import die_with_parent

POLL_INTERVAL = 30.0


@contextlib.contextmanager
def guarding(own: Session, program: Sequence[str] = ("-m", __name__)) -> Iterator[None]:
    """Runs the guard during the block, if this process is on one of several nodes of its job.

    `program` has Python's arguments for it, which the job's ID and this node follow.
    """
    here = os.environ.get("SLURMD_NODENAME", "")
    others = [host for host in own.hosts if host != here]
    if here not in own.hosts or not others:
        yield
        return
    argv = [*own_python(), *program, own.allocation.slurm_id, here]
    options = ("--gres=none", NO_FABRIC, "--exact", *INDEPENDENT_TASKS)
    client = subprocess.Popen(
        helper_argv(own.allocation, "sft-guard", others[-1:], argv, *options),
        env=step_environment(os.environ, ""),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # Ctrl-C is for the leave
        preexec_fn=die_with_parent(os.getpid(), signal.SIGTERM),
    )
    try:
        yield
    finally:
        client.terminate()


def has_lost_node(job_id: str, host: str) -> bool:
    """Returns whether Slurm has removed the node from the job."""
    view = SlurmClient().job(job_id)
    return isinstance(view, JobView) and bool(view.nodelist) and host not in expand(view.nodelist)


def cancel(job_id: str) -> None:
    """Replicas on the job's other nodes then leave as usual."""
    while isinstance(SlurmClient().cancel(job_id), Unreachable):
        time.sleep(POLL_INTERVAL)


def guard(job_id: str, script_host: str) -> None:
    time.sleep(POLL_INTERVAL)
    while not has_lost_node(job_id, script_host):
        time.sleep(POLL_INTERVAL)
    cancel(job_id)


if __name__ == "__main__":
    guard(*sys.argv[1:])

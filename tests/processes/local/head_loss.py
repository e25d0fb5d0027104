"""Kills the head of a local run, and recognizes the takeover."""

from __future__ import annotations

import os
import signal

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.run_folder.event_log import read
from tests.processes.local.running import Run

QUICK = Policy(kill_grace=0.3, stop_grace=0.5, head_timeout=8.0, backoff=0.1)


def head_processes(run: Run) -> list[int]:
    """Returns the pids of the head, the Lighthouse and the controller."""
    modules = ("slurm_ft.controller.", "slurm_ft.submit.local_run", "slurm_ft.submit.takeover")
    return [pid for pid, cmdline in run.ours() if any(module in cmdline for module in modules)]


def lose_the_head(run: Run) -> None:
    """Stops all head processes before killing them, so that none sees another die. Children go first, because the
    kernel resumes a stopped process whose parent dies."""
    pids = sorted(head_processes(run), reverse=True)
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            os.kill(pid, number)


def started(run: Run, epoch: int) -> bool:
    events = read(run.paths.events)
    return any(event.kind is Kind.ADOPTED and event.epoch == epoch for event in events)

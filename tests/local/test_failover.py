"""Head failover in local runs. To simulate the loss of the head node, the tests kill the head's processes."""

from __future__ import annotations

import os
import signal

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import read
from tests.local.running import Run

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


def newest_claim(run: Run) -> lease.Claim:
    claim = lease.newest(run.paths.lease)
    assert claim is not None
    return claim


def started(run: Run, epoch: int) -> bool:
    events = read(run.paths.events)
    return any(event.kind is Kind.ADOPTED and event.epoch == epoch for event in events)


@pytest.mark.long
def test_head_failover_restarts_no_rank(run: Run) -> None:
    run.start_with(QUICK, replicas=2)
    ranks = [run.trains(0), run.trains(1)]
    lose_the_head(run)
    run.wait_until(lambda: started(run, 2), "a second head has all agents")
    run.inject(1, "kill")  # the new head must handle failures too
    run.trains(1, attempt=2)
    assert run.trains(0) == ranks[0] and os.path.exists(f"/proc/{ranks[0]}")
    lose_the_head(run)
    run.wait_until(lambda: started(run, 3), "a third head has all agents")
    assert newest_claim(run).epoch == 3
    run.finish()
    run.wait_until(lambda: run.events(Kind.RUN_ENDED), "the run ends")
    assert run.events(Kind.RUN_ENDED)[0].data["code"] == 0
    assert run.all_gone()
    assert newest_claim(run).ended == 0
    assert len(run.events(Kind.RUN_STARTED)) == 1
    assert run.attempts(0) == [(1, "")]
    assert run.attempts(1) == [(1, ""), (2, "in place")]
    assert [event.epoch for event in run.events(Kind.HEAD_STARTED)] == [1, 2, 3]

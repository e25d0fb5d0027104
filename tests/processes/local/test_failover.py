"""Head failover in local runs. To simulate the loss of the head node, the tests kill the head's processes."""

from __future__ import annotations

import os

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder import lease
from tests.processes.local.head_loss import QUICK, lose_the_head, started
from tests.processes.local.running import Run


def newest_claim(run: Run) -> lease.Claim:
    claim = lease.newest(run.paths.lease)
    assert claim is not None
    return claim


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

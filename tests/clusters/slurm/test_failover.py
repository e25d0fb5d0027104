"""Failover on a real Slurm: a dead or paused head node, no possible successor, and a slurmctld outage."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
from itertools import pairwise
from pathlib import Path

import pytest

from slurm_ft.agent.failover import MAX_TRIES, srun_was_unanswered
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.run_folder import lease
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, Job, job_ids
from tests.clusters.slurm.managed_job import SECONDS, Managed
from tests.support.processes import lives
from tests.support.requirements import needs_torchft
from tests.support.waiting import wait_until

QUICK = Policy(kill_grace=1.0, stop_grace=2.0, head_timeout=8.0, orphan_timeout=60.0, backoff=0.1)
HEAD = ("supervise_run.py", "slurm_ft.controller.", "slurm_ft.submit.takeover")


def _committed(job: Job, replica: int) -> list[Event]:
    return [event for event in job.events(Kind.COMMIT, replica) if event.data["committed"]]


@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
@needs_torchft
def test_run_survives_the_loss_of_its_head_node_in_the_same_job(devcluster: DevCluster, submit, tmp_path) -> None:
    """There is one job and one session, and no healthy rank restarts."""
    job: Job = submit("--replicas", "3", "--spares", "1",
                      "--", "python", str(PROGRAMS / "user_localsgd.py"), str(tmp_path / "end"))  # fmt: skip
    for replica in range(3):
        job.until(Kind.COMMIT, replica)
    dead = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    devcluster.kill_host(dead)
    try:
        job.until(Kind.COMMIT, 0, lambda e: e.data["attempt"] == 2 and e.data["committed"])
        out = job.finish_training(tmp_path / "end")
    finally:
        devcluster.revive_host(dead)
    assert [event.epoch for event in job.events(Kind.HEAD_STARTED)] == [1, 2]
    assert len(job_ids(job)) == 1
    assert job.events(Kind.HOST_REPLACED, 0)[0].data["bad"] == dead
    for replica in (1, 2):  # the healthy replicas
        assert len(job.events(Kind.RANKS_STARTED, replica)) == 1
        steps = [event.data["step"] for event in _committed(job, replica)]
        assert all(after == before + 1 for before, after in pairwise(steps)), steps
    report = job.slurm_ft("report", str(job.run))
    print(report)
    line = next(line for line in report.splitlines() if "head head lost  detected" in line)
    assert all(stage in line for stage in ("head ", "controller ", "adopted ", "committed ", "(to node")), line
    assert f"no heartbeat from the head on {dead} for" in out
    assert "DONE:0" in job.slurm_ft("status", str(job.run))


def test_paused_head_is_deposed_without_harm(managed, devcluster: DevCluster) -> None:
    """First kills the controller and one srun client, which must not affect any rank either."""
    job: Managed = managed(QUICK)
    ranks = job.ranks()
    os.kill(next(iter(job.processes("slurm_ft.controller.main"))), signal.SIGKILL)
    job.adopted(1)
    clients = job.processes("--job-name=sft-r1-s1 ")
    for pid in sorted(clients, reverse=True):  # srun's guard process first, or it would cancel the job step
        os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not any(map(lives, clients)), SECONDS, "the srun client is gone")

    old = job.processes(*HEAD, "srun --jobid")
    for pid in old:
        os.kill(pid, signal.SIGSTOP)
    job.adopted(2)
    for pid in old:
        with contextlib.suppress(ProcessLookupError):  # the deposed head kills its children as soon as it continues
            os.kill(pid, signal.SIGCONT)
    job.wait_until(lambda: len(old.keys() & job.processes(*HEAD, "srun --jobid").keys()) == 1, "its children exit")
    assert job.ranks() == ranks
    job.slurm_ft("inject", str(job.run), "--replica", "2", "--kind", "kill")
    job.until(Kind.PROGRESSED, 2, lambda e: e.data["attempt"] == 2)
    assert job.slurm_state() == "RUNNING 0:0"
    job.done()
    assert job.ended() == 0
    # The deposed head waits for the run and passes its exit code to Slurm.
    wait_until(lambda: job.slurm_state() == "COMPLETED 0:0", SECONDS, "the job is over")
    assert not job.events(Kind.STEP_EXITED, 1)[0].t < job.events(Kind.RANK_DONE, 1)[0].t
    assert [len(job.events(Kind.RANKS_STARTED, replica)) for replica in range(3)] == [1, 1, 2]
    assert [len(job.events(Kind.STEP_LAUNCHED, replica)) for replica in range(3)] == [1, 1, 1]
    assert [event.epoch for event in job.events(Kind.RUN_ENDED)] == [2]


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
def test_job_is_requeued_when_failover_is_impossible(managed, devcluster: DevCluster, tmp_path: Path) -> None:
    srun = tmp_path / "bin" / "srun"
    srun.parent.mkdir()
    srun.write_text(f'#!/bin/sh\n[ -e {tmp_path}/broken ] && exit 97\nexec /usr/bin/srun "$@"\n')
    srun.chmod(0o755)
    job: Managed = managed(Policy(kill_grace=1.0, head_timeout=8.0, orphan_timeout=24.0), 3, str(srun.parent))
    dead = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    (tmp_path / "broken").touch()
    devcluster.kill_host(dead)
    try:
        wait_until(lambda: job.slurm_state().startswith("PENDING"), 2 * SECONDS, "the job is requeued")
    finally:
        subprocess.run(["scancel", job.job_id], env=job.environ, timeout=30)
        devcluster.revive_host(dead)
    ended = job.events(Kind.RUN_ENDED)
    assert [event.data["code"] for event in ended] == [75]
    assert "no node could take over from the head on node" in ended[0].data["why"]
    claim = lease.newest(job.paths.lease)
    assert claim is not None and claim.ended == 75


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
def test_head_starts_after_a_slurmctld_outage(managed, devcluster: DevCluster) -> None:
    """The only surviving agent fails MAX_TRIES times while slurmctld is down."""
    job: Managed = managed(Policy(kill_grace=1.0, head_timeout=8.0, orphan_timeout=60.0), 2)
    dead = job.events(Kind.RUN_STARTED)[0].data["head_host"]
    devcluster.stop_slurmctld()
    devcluster.kill_host(dead)
    try:
        try:
            tried_again = job.paths.lease / str(2 + MAX_TRIES)
            job.wait_until(tried_again.exists, "the agent tries once more than MAX_TRIES")
            assert srun_was_unanswered(job.paths.head_log, 0)
        finally:
            devcluster.start_slurmctld()
        job.wait_until(lambda: job.events(Kind.ADOPTED), "a new head has the agent")
        assert len(job.ranks()) == 1
        job.done()
        job.until(Kind.RANK_DONE, 1, lambda e: e.data["attempt"] == 1)
        job.slurm_ft("stop", str(job.run))
        job.ended()
    finally:
        devcluster.revive_host(dead)


@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
def test_slurmctld_outage_delays_only_new_job_steps(managed, devcluster: DevCluster) -> None:
    """In-place restarts still work. A new job step waits without using up the restart budget."""
    job: Managed = managed(Policy(kill_grace=1.0, step=Budget(1, 1800.0), backoff=0.1))
    devcluster.stop_slurmctld()
    try:
        job.slurm_ft("inject", str(job.run), "--replica", "1", "--kind", "kill")
        job.until(Kind.PROGRESSED, 1, lambda e: e.data["attempt"] == 2)
        job.kill_agent(2)
        job.wait_until(lambda: len(_unanswered(job)) >= 2, "two launches time out")
        why = "the scheduler does not respond; retrying the launch in"
        job.wait_until(lambda: why in job.slurm_ft("explain", str(job.run)), "explain shows the outage")
    finally:
        devcluster.start_slurmctld()
    job.until(Kind.PROGRESSED, 2, lambda e: e.data["attempt"] == 2)
    job.done()
    assert job.ended() == 0
    assert len(job.events(Kind.RANKS_STARTED, 0)) == len(job.events(Kind.STEP_LAUNCHED, 0)) == 1


def _unanswered(job: Job) -> list[Event]:
    return [event for event in job.events(Kind.STEP_EXITED, 2) if event.data.get("unanswered")]

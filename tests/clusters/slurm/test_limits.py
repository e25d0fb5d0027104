"""Time limits on a real Slurm: the run saves, exits, and resumes from its checkpoint in the next job."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import ENDLESS, queue, sessions, warn
from tests.clusters.slurm.ledger import no_gap, program
from tests.support.waiting import wait_until


@pytest.mark.compares
def test_run_saves_requeues_and_resumes_at_the_time_limit(
    devcluster: DevCluster,
    submit,
    tmp_path: Path,
) -> None:
    """The job keeps its id, and nothing from the first session is overwritten or repeated."""
    job = submit("--replicas", "1", "--", *program(tmp_path, 40))
    job.until(Kind.PROGRESSED, 0)
    job_id = sessions(job)[0]
    warn(job, job_id)
    job.wait_until(lambda: job.events(Kind.RUN_ENDED))
    assert job.events(Kind.RUN_ENDED)[0].data["code"] == 75
    saved = job.events(Kind.SAVE_ENDED)[0].data
    assert saved["complete"]
    (tmp_path / "go").touch()
    out = job.finish(0)  # `submit` follows the run into its second session

    assert "the job is requeued" in out
    assert sessions(job) == [job_id, job_id]
    assert [e.data["attempt"] for e in job.events(Kind.RANKS_STARTED)] == [1, 2]
    assert [e.data["restart"] for e in job.events(Kind.RUN_STARTED)] == [0, 1]
    assert job.events(Kind.RANKS_STARTED)[1].data["rung"] == ""  # a requeue does not count as a restart
    assert not job.events(Kind.RANK_FAILED)
    second = [line.split()[2] for line in (tmp_path / "ledger").read_text().splitlines() if line.split()[1] == "2"]
    assert int(second[0]) == saved["step"] + 1 if second else saved["step"] == 40
    no_gap(tmp_path, 40)
    assert (job.run / "replicas/0/attempt_1/0.log").exists() and (job.run / "replicas/0/attempt_2/0.log").exists()


@pytest.mark.compares
def test_chain_resumes_in_its_next_job_and_cancels_the_rest_when_done(
    devcluster: DevCluster,
    submit,
    tmp_path: Path,
) -> None:
    job = submit("--replicas", "1", "--chain", "3", "--", *program(tmp_path, 60))
    job.until(Kind.PROGRESSED, 0)
    job.wait_until((job.run / "chain.json").exists)
    links = json.loads((job.run / "chain.json").read_text())["links"]
    assert len(links) == 3 and set(links) <= set(queue(devcluster))
    warn(job, links[0])
    job.wait_until(lambda: len(sessions(job)) == 2, "the next job of the chain")
    (tmp_path / "go").touch()
    out = job.finish(0)

    assert f"the run continues in job {links[1]}, the next job of its chain" in out
    assert sessions(job) == links[:2]
    assert [event.data["code"] for event in job.events(Kind.RUN_ENDED)] == [75, 0]
    no_gap(tmp_path, 60)
    wait_until(lambda: not set(links) & set(queue(devcluster)), 30, "the third link is cancelled")
    argv = ["scontrol", "show", "job", links[2]]
    assert "JobState=CANCELLED" in subprocess.check_output(argv, env=job.environ, text=True), "it must never start"
    assert "incidents: 0" in job.slurm_ft("report", str(job.run))


def test_stop_cancels_the_rest_of_the_chain(
    devcluster: DevCluster,
    submit,
    tmp_path: Path,
) -> None:
    job = submit("--replicas", "1", "--chain", "2", "--", *program(tmp_path, 60))
    job.until(Kind.PROGRESSED, 0)
    job.wait_until((job.run / "chain.json").exists)
    job.slurm_ft("stop", str(job.run))
    job.finish(143)
    assert job.events(Kind.SAVE_ENDED)[0].data["complete"]
    wait_until(lambda: not queue(devcluster), 30, "the second link is cancelled")


@pytest.mark.usefixtures("impatient_cluster")
def test_run_continues_with_fewer_replicas_without_a_spare(
    devcluster: DevCluster,
    submit,
    tmp_path: Path,
) -> None:
    """Slurm removes the dead node from the job and rejects new job steps on it at once, so nothing hangs."""
    job = submit("--replicas", "2", "--min-replicas", "1", "--", *ENDLESS)
    job.until(Kind.PROGRESSED, 1)
    job.until(Kind.PROGRESSED, 0)
    dead = job.events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    devcluster.kill_host(dead)
    try:
        parked = job.until(Kind.PARKED, 1)
        assert parked.data["hosts"] == [dead]
        job.until(Kind.PROGRESS, 0, lambda e: e.t > parked.t)
        job.until(Kind.STRANDED, 1)
        text = f"Slurm has removed {dead} from the job; the other replicas continue"
        job.wait_until(lambda: text in job.slurm_ft("explain", str(job.run)), "explain shows the loss")
        job.slurm_ft("stop", str(job.run))
        job.finish(143)
    finally:
        devcluster.revive_host(dead)
    assert len(job.events(Kind.RANKS_STARTED, 0)) == 1

"""Injected faults in a real job: hangs, failures of shared services, and node failures."""

from __future__ import annotations

import pytest

from slurm_ft.controller.lighthouse import quorum_ids
from slurm_ft.core.events import Kind
from tests.clusters.slurm.jobs import PROGRAMS, Job

HANG_AFTER = "15"
"""Exceeds the program's collective timeout of 10 s. Peers of a hung rank can block for that long, and must not count as
hung themselves."""


@pytest.mark.long
def test_job_survives_a_hang_a_lighthouse_crash_and_a_stalled_log(submit, tmp_path) -> None:
    program = ("python", str(PROGRAMS / "user_localsgd.py"), str(tmp_path / "end"))
    job: Job = submit("--replicas", "3", "--hang-after", HANG_AFTER, "--", *program)
    for replica in range(3):
        job.until(Kind.COMMIT, replica)

    job.slurm_ft("inject", str(job.run), "--kind", "lighthouse")
    for replica in range(3):  # the new Lighthouse skips far past the earlier quorum ids
        job.until(Kind.COMMIT, replica, lambda e: e.data["quorum_id"] > quorum_ids.MARGIN and e.data["committed"])

    for kind, phrase in (("slow-fs", "is not responding"), ("disk-full", "cannot be written")):
        job.slurm_ft("inject", str(job.run), "--kind", kind, "--seconds", "2")
        job.noted(phrase, "events waited in memory")

    job.slurm_ft("inject", str(job.run), "--replica", "1", "--kind", "gil-deadlock")
    failed = job.until(Kind.RANK_FAILED, 1)
    assert failed.data["hung"] is True
    assert job.until(Kind.RANKS_STARTED, 1, lambda e: e.data["attempt"] == 2).data["rung"] == "in place"
    job.until(Kind.COMMIT, 1, lambda e: e.data["attempt"] == 2 and e.data["committed"])
    assert "Current thread" in (job.run / "replicas/1/attempt_1/0.log").read_text(), "the stacks are in its log"

    job.finish_training(tmp_path / "end")
    for replica in (0, 2):
        assert len(job.events(Kind.RANKS_STARTED, replica)) == 1
    assert not job.events(Kind.STEP_EXITED, 0)[0].data.get("code")
    quorums = [event.data["quorum_id"] for event in job.events(Kind.QUORUM, 0)]
    assert quorums == sorted(quorums), "quorum ids must not be reused"


@pytest.mark.cold
@pytest.mark.long
@pytest.mark.usefixtures("impatient_cluster")
def test_frozen_node_is_replaced_by_a_spare(submit, tmp_path) -> None:
    """This fault needs no root. As with a dead node, no connection is reset."""
    job: Job = submit(
        "--replicas", "2", "--spares", "1", "--", "python", str(PROGRAMS / "until.py"), str(tmp_path / "end")
    )
    job.until(Kind.PROGRESSED, 0)
    job.until(Kind.PROGRESSED, 1)
    job.slurm_ft("inject", str(job.run), "--replica", "1", "--kind", "host")
    assert "no heartbeat" in job.until(Kind.AGENT_LOST, 1).data["what"]
    job.until(Kind.HOST_REPLACED, 1)
    job.until(Kind.PROGRESSED, 1, lambda e: e.data["attempt"] == 2)
    (tmp_path / "end").touch()
    job.finish(0)
    assert len(job.events(Kind.RANKS_STARTED, 0)) == 1
    assert "agent lost" in job.slurm_ft("report", str(job.run))

"""Training on a real Slurm, with real job steps, torch ranks and SIGKILL."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.run_folder import event_log
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import ENDLESS, PROGRAMS, SLURM_FT, job_ids, processes_with
from tests.support.requirements import needs_torchft
from tests.support.waiting import STARTUP


def test_run_exits_with_0_when_all_replicas_succeed(submit) -> None:
    job = submit("--replicas", "3", "--", "python", str(PROGRAMS / "steps.py"), "20")
    job.finish(0)
    assert len(job.events(Kind.RANK_DONE)) == 3
    assert not job.events(Kind.RANK_FAILED)
    assert "incidents: 0" in job.slurm_ft("report", str(job.run))


@needs_torchft
def test_replica_survives_two_kills_in_a_row(submit, tmp_path) -> None:
    """Uses a plain torchft script."""
    job = submit("--replicas", "2", "--", "python", str(PROGRAMS / "user_localsgd.py"), str(tmp_path / "end"))
    job.until(Kind.COMMIT, 0)
    job.until(Kind.COMMIT, 1)
    job.kill_rank(1)
    job.until(Kind.COMMIT, 1, lambda e: e.data["attempt"] == 2 and e.data["committed"])
    job.kill_rank(1)
    job.until(Kind.COMMIT, 1, lambda e: e.data["attempt"] == 3 and e.data["committed"])
    job.finish_training(tmp_path / "end")
    assert {event.data["attempt"] for event in job.events(Kind.RANKS_STARTED, 0)} == {1}
    assert [event.data["rung"] for event in job.events(Kind.RANKS_STARTED, 1)] == ["", "in place", "in place"]


def test_a_program_that_always_crashes_ends_the_run_and_its_first_traceback_is_shown(submit) -> None:
    crash = ("python", str(PROGRAMS / "crash.py"))
    job = submit("--replicas", "1", "--restarts-in-place", "1", "--restarts-by-step", "1", "--", *crash)
    job.finish(93)
    explained = job.slurm_ft("explain", str(job.run))
    assert "FileNotFoundError: no such data set: tokens.bin" in explained
    assert "line 5, in load" in explained
    assert len(job.events(Kind.RANKS_STARTED)) == 3


@pytest.mark.usefixtures("impatient_cluster")
def test_dead_node_is_replaced_by_a_spare_in_the_same_job(devcluster: DevCluster, submit, tmp_path) -> None:
    job = submit("--replicas", "2", "--spares", "1", "--", "python", str(PROGRAMS / "until.py"), str(tmp_path / "end"))
    job.until(Kind.PROGRESSED, 1)
    job.until(Kind.PROGRESSED, 0)
    job.wait_until(lambda: list(job.run.glob("spares/*.log")), "a standby agent runs on the spare")
    dead = job.events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    devcluster.kill_host(dead)
    try:
        replaced = job.until(Kind.HOST_REPLACED, 1)
        job.until(Kind.PROGRESSED, 1, lambda e: e.data["attempt"] == 2)
        # The next controller must adopt the job step, although it has a standby's name.
        (before,) = job.events(Kind.CONTROLLER_STARTED)
        os.kill(before.data["pid"], signal.SIGKILL)
        job.wait_until(lambda: job.events(Kind.ADOPTED), "another controller")
        (tmp_path / "end").touch()
        job.finish(0)
    finally:
        devcluster.revive_host(dead)
    assert replaced.data == {"bad": dead, "spare": job.events(Kind.RUN_STARTED)[0].data["spares"][0]}
    assert job.events(Kind.STEP_LAUNCHED, 1)[-1].data["name"].startswith("sft-spare-")
    assert [len(job.events(Kind.RANKS_STARTED, replica)) for replica in (0, 1)] == [1, 2]
    assert len(job_ids(job)) == 1
    assert "(on a spare node)" in job.slurm_ft("report", str(job.run))


def test_a_killed_srun_client_does_not_leave_its_ranks_behind(submit) -> None:
    """The job step outlives its srun client, and is cancelled before the next one starts on its node."""
    job = submit("--replicas", "1", "--", *ENDLESS)
    job.until(Kind.PROGRESSED, 0)
    os.kill(int(job.events(Kind.STEP_LAUNCHED, 0)[-1].data["pid"]), signal.SIGKILL)
    job.until(Kind.PROGRESSED, 0, lambda e: e.data["attempt"] == 2)
    assert len([pid for pid in processes_with(str(job.run)) if _is_rank(pid)]) == 1
    job.stop_and_expect_cancelled()


def _is_rank(pid: str) -> bool:
    try:
        argv = Path(f"/proc/{pid}/cmdline").read_bytes().decode().split("\0")
    except OSError:  # a helper, such as squeue, has exited since it was listed
        return False
    return "until.py" in str(argv[2:3])


def test_scancel_stops_the_run_gracefully(submit) -> None:
    job = submit("--replicas", "2", "--", *ENDLESS)
    job.until(Kind.PROGRESSED, 0)
    subprocess.run(["scancel", next(iter(job_ids(job)))], env=job.environ, check=True, timeout=30)
    job.finish(143)
    assert job.events(Kind.STOP_REQUESTED)


def test_each_replica_has_all_the_gpus_and_cpus_of_its_host(submit) -> None:
    """srun does not inherit --cpus-per-task, and no GPU may be listed twice."""
    show = "import os; print(os.environ['ROCR_VISIBLE_DEVICES'], os.environ['SLURM_CPUS_PER_TASK'], flush=True)"
    job = submit("--replicas", "2", "--gpus-per-node", "4", "--ranks-per-node", "2", "--cpus-per-node", "4",
                 "--", "python", "-c", show)  # fmt: skip
    job.finish(0)
    logs = sorted(job.run.glob("replicas/*/attempt_1/*.log"))
    assert [log.read_text().strip() for log in logs] == ["0,1,2,3 2"] * 4  # two CPUs for each of a node's two ranks


def test_more_replicas_than_nodes_stay_pending_with_a_warning(submit) -> None:
    job = submit("--replicas", "9", "--no-wait", "--", "python", str(PROGRAMS / "steps.py"), "1")
    out = job.finish(0)
    subprocess.run(["scancel", "--state=PENDING", "--partition=dev"], env=job.environ, check=True, timeout=30)
    assert "warning: the job cannot start on the nodes that are up" in out
    assert "Requested node configuration is not available" in out


def test_run_in_a_batch_script_defaults_to_one_replica_on_all_nodes(devcluster: DevCluster, tmp_path: Path) -> None:
    script = tmp_path / "job.sh"
    script.write_text(
        "#!/bin/bash\n#SBATCH -N 3 --no-kill\n"
        f"exec {SLURM_FT} run --run-dir {tmp_path}/run -- {sys.executable} {PROGRAMS}/steps.py 5\n"
    )
    subprocess.run(
        ["sbatch", "--wait", "--output=/dev/null", str(script)],
        env=devcluster.environ, check=True, timeout=STARTUP, capture_output=True,
    )  # fmt: skip
    events = list(event_log.read(tmp_path / "run" / "events.jsonl"))
    ended = [event for event in events if event.kind is Kind.RUN_ENDED]
    assert ended[-1].data["code"] == 0
    assert "the program has finished" in ended[-1].data["why"]
    (started,) = [event for event in events if event.kind is Kind.RUN_STARTED]
    assert [len(hosts) for hosts in started.data["replicas"]] == [3]

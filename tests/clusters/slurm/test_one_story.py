"""All views name the same, true cause of a failure. Another job can wait for the success of a chain."""

import html
import json
import re
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.observe.text import utc_time
from tests.clusters.slurm.batch_run import BatchRun
from tests.clusters.slurm.jobs import SLURM_FT
from tests.clusters.slurm.user_folder import Folder
from tests.support.waiting import STARTUP, wait_until

PAIR = Path(__file__).parent / "programs" / "pair.py"
LOOP = PAIR.with_name("saving_loop.py")
WRAPPER = f"sh -c 'python {PAIR} kill || (sleep $((RANK * 600)); exit 1)'"
"""That of the killed rank outlasts the survivor's."""
HEADER = "#!/bin/bash\n#SBATCH --no-kill --open-mode=append --output=job.log\n"
STORIES = {
    "kill": ("", WRAPPER, "rank 1 died behind its wrapper on node2"),
    "node": ("--spares 1 --timeout agent=3", f"python {PAIR} wait", "node2"),
    "raise": ("--timeout backoff=0.1", f"python {PAIR} raise", "rank 1 exited with code 1: ValueError: bad batch"),
    "hang": ("--hang-after 0.5", f"python {PAIR} hang", "rank 1 on node2 is at step 4 in load_batch (pair.py:"),
}


def is_over(folder, job):
    return not folder.call("squeue", "--noheader", "--states=PENDING,RUNNING,COMPLETING", f"--jobs={job}").strip()


def views(folder):
    """Returns the job log, `status`, `explain`, `report` and the dashboard's page."""

    def command(*arguments):
        result = CliRunner().invoke(cli, [*arguments, str(folder / "run")])
        assert result.exit_code == 0, result.output
        return result.stdout

    command("report", "--html", str(folder / "page.html"))
    page = html.unescape((folder / "page.html").read_text())
    return [(folder / "job.log").read_text(), command("status"), command("explain"), command("report"), page]


def assert_only_cause(cause, shown):
    """Rank 0 fails too when it loses its peer, but no view may blame it."""
    for view in shown:
        assert cause in view
        assert "rank 0 exited" not in view
        assert "RuntimeError" not in view


@pytest.mark.parametrize("fault", STORIES)
@pytest.mark.usefixtures("impatient_cluster")
def test_all_views_name_the_true_cause(devcluster, tmp_path, fault):
    options, command, cause = STORIES[fault]
    folder = Folder(devcluster, tmp_path)
    (tmp_path / "job.sbatch").write_text(f"{HEADER}exec {SLURM_FT} run --run-dir run {options} -- {command}\n")
    nodes = "node[1-3]" if fault == "node" else "node[1-2]"
    job = folder.call("sbatch", "--parsable", f"--nodelist={nodes}", "job.sbatch").strip()
    BatchRun(tmp_path / "run").wait_until((tmp_path / "struck").exists, "the fault")
    try:
        if fault == "node":
            devcluster.kill_host("node2")
        wait_until(lambda: "run ended with" in (tmp_path / "job.log").read_text(), STARTUP)
    finally:
        if fault == "node":
            devcluster.revive_host("node2")
    wait_until(lambda: is_over(folder, job), STARTUP)

    log, *others = views(tmp_path)
    assert_only_cause(cause, [log, *others])
    assert ("it has failed" in others[-1]) is (fault == "raise")
    if fault == "node":
        assert all("node2 was lost" in view for view in (log, *others))
    if fault != "raise":
        own_lines = re.findall(r"(?m)^(?: *[\d.]+s  (?!training step \d)|slurm-ft|run |warning).*", log)
        assert "training again" in log and len(own_lines) <= 10, log
        assert "incidents: 1" in others[2] and not re.search("replica |commit|keeper", log + others[0] + others[1])


def test_stop_is_no_failure_in_any_view_or_in_slurm(submit, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("job.sbatch").write_text(f"{HEADER}#SBATCH --nodes=2\nexec slurm-ft run -- python {PAIR} wait\n")
    job = submit("--", "job.sbatch")
    job.wait_until(Path("struck").exists, "both ranks wait")
    job.stop_and_expect_cancelled()

    shown = views(tmp_path)
    assert_only_cause("(stopped): the user requested a stop", shown)
    *_, report, page = shown
    assert "incidents: 0" in report
    assert "it has failed" not in page


@pytest.mark.usefixtures("impatient_cluster")
def test_views_agree_with_slurm_through_three_jobs(devcluster, tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_CONF", devcluster.environ["SLURM_CONF"])
    monkeypatch.setenv("PATH", devcluster.environ["PATH"])
    folder = Folder(devcluster, tmp_path)
    command = f"{SLURM_FT} run --run-dir run --timeout agent=5 -- python {LOOP}"
    (tmp_path / "job.sbatch").write_text(f"{HEADER}#SBATCH --requeue --signal=B:USR2@120\nexec {command}\n")
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "stop").write_text("999999")  # of a job that was cancelled before it could start
    job = folder.call("sbatch", "--parsable", "--nodes=2", "job.sbatch").strip()
    starts = []
    ends = []

    def slurm(field):
        return folder.call("env", "SLURM_TIME_FORMAT=%s", "squeue", "-h", "-tall", f"-j{job}", f"-O{field}:").strip()

    def data(view):
        return json.loads(CliRunner().invoke(cli, [view, str(tmp_path / "run"), "--json"]).stdout or "{}")

    def await_training(attempt, step=0):
        def trains(row):
            return row["state"] == "TRAINING" and row["attempt"] == attempt and (row["step"] or 0) > step

        wait_until(lambda: any(map(trains, data("status").get("replicas", ()))), STARTUP)

    def settled_views():
        """Slurm defers the update that excludes a lost node, and an update clears the job's reason for a moment."""
        shown = views(tmp_path)[1:]
        return [] if any("has not considered the job yet" in view for view in shown) else shown

    def check(*texts):
        for view in wait_until(settled_views, STARTUP):
            assert all(text in view for text in texts) and "given up" not in view, view
        is_pending = slurm("state") == "PENDING"
        jobs = int(slurm("restartcnt")) + (not is_pending)
        for view in ("status", "explain", "report"):
            run = data(view)["run"]
            assert bool(run["queued"]) is is_pending
            assert [(row["job_id"], row["requeues"]) for row in run["jobs"]] == [(job, n) for n in range(jobs)]

    def pass_through_queue(attempt, why):
        wait_until(lambda: slurm("state") == "PENDING", STARTUP)
        ends.append(time.time())
        folder.call("scontrol", "update", f"JobId={job}", "StartTime=now+1hour")
        wait_until(lambda: slurm("reason") == "BeginTime", STARTUP)
        check("QUEUED", "begin time", utc_time(int(slurm("starttime"))), why)
        step = data("status")["training"]["step"]
        folder.call("scontrol", "update", f"JobId={job}", "StartTime=now")
        await_training(attempt, step + 10)
        starts.append(int(slurm("starttime")))
        check("RUNNING", "recovered in a later job")

    try:
        await_training(1, 10)
        starts.append(int(slurm("starttime")))
        folder.call(SLURM_FT, "inject", "run", "--kind", "kill")
        await_training(2, data("status")["training"]["step"] + 10)
        check("RUNNING", "SIGKILL")

        node = data("status")["replicas"][0]["hosts"][1]
        devcluster.kill_host(node)
        try:
            pass_through_queue(3, f"{node} failed")
            folder.call("scancel", "--batch", "--signal=USR2", job)  # Slurm's warning before the time limit
            pass_through_queue(4, "time limit")
        finally:
            # The last job must not get this node. slurmctld retries a kill that the node has missed after 60 s
            # (RPC_RETRY_INTERVAL in its source), and a requeued job has the same step IDs.
            devcluster.revive_host(node)

        (tmp_path / "enough").touch()
        wait_until(lambda: slurm("state") == "COMPLETED", STARTUP)
        ends.append(time.time())
    finally:
        folder.call("scancel", "--quiet", job)
    check("DONE:0")
    status = data("status")["run"]
    report = data("report")
    assert status["total_restarts"] == report["run"]["total_restarts"] >= 3  # a launch on the lost node counts
    assert status["total_elapsed"] == report["run"]["total_elapsed"]
    assert report["goodput"]["possible"] <= status["total_elapsed"] <= sum(ends) - sum(starts)


def test_job_that_waits_for_a_chain_starts_after_its_success(devcluster, tmp_path):
    folder = Folder(devcluster, tmp_path)
    program = "sh -c 'if [ -e started ]; then touch finished; else touch started; sleep 600; fi'"
    (tmp_path / "job.sbatch").write_text(f"{HEADER}exec {SLURM_FT} run --save-within 1 -- {program}\n")
    job = folder.call(SLURM_FT, "submit", "--local-run-dir", "--chain", "3", "--parsable", "job.sbatch").split()[-1]
    folder.call("sbatch", f"--dependency=afterok:{job}", "--wrap", "cp finished followed")
    wait_until((tmp_path / "started").exists, STARTUP)
    folder.call("scancel", "--batch", "--signal=USR2", job)
    wait_until((tmp_path / "followed").exists, STARTUP)

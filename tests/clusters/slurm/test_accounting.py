"""`slurm-ft report --sacct` with a real slurmdbd and MariaDB."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_USAGE, LaunchError
from slurm_ft.testing import devcluster_accounting
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, SLURM_FT, Job
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def accounted(slurm_programs: None, slurm_root: str) -> Iterator[DevCluster]:
    """A cluster of two nodes with accounting."""
    try:
        devcluster_accounting.find_database(slurm_root)
    except LaunchError as error:
        pytest.skip(f"{error.message} ({error.hint})")
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    with DevCluster(
        hosts=2, folder=parent / "c", die_with=os.getpid(), slurm_root=slurm_root, accounting=True
    ) as cluster:
        yield cluster
        daemons = [process for process in cluster.processes() if process.role in ("slurmdbd", "mariadbd")]
        assert len(daemons) == 2
    assert not cluster.processes()
    shutil.rmtree(parent)


def test_report_matches_sacct_and_explains_the_derived_exit_code(accounted: DevCluster, tmp_path: Path) -> None:
    end = tmp_path / "end"
    job = Job(accounted, tmp_path, "--replicas", "2", "--", "python", str(PROGRAMS / "until.py"), str(end))
    job.until(Kind.PROGRESSED, 0)
    job.until(Kind.PROGRESSED, 1)
    job.kill_rank(0)
    job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == 2)
    job.kill_agent(1)
    job.until(Kind.PROGRESSED, 1, lambda event: event.data["attempt"] == 2)
    end.touch()
    job.finish(0)
    job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]

    def all_steps_accounted() -> bool:
        argv = ["sacct", "--noheader", "--parsable2", f"--jobs={job_id}", "--format=state"]
        states = subprocess.run(argv, env=job.environ, capture_output=True, text=True, timeout=30).stdout.split()
        return len(states) >= 5 and "RUNNING" not in states

    wait_until(all_steps_accounted, 30, "sacct shows that all job steps have ended")
    accounting = json.loads(job.slurm_ft("report", str(job.run), "--sacct", "--json"))["accounting"]
    assert [(row["id"], row["state"], row["exit_code"]) for row in accounting["jobs"]] == [(job_id, "COMPLETED", "0:0")]
    steps = {step["name"]: step["slurm"] for step in accounting["steps"]}
    assert set(steps) == {"sft-r0-s1", "sft-r1-s1", "sft-r1-s2"}
    assert steps["sft-r0-s1"]["exit_code"] == steps["sft-r1-s2"]["exit_code"] == "0:0"
    assert steps["sft-r1-s1"]["exit_code"] == "0:9"
    assert steps["sft-r1-s1"]["nodelist"] == steps["sft-r1-s2"]["nodelist"]
    argv = ["sacct", "--noheader", "--allocations", "--parsable2", f"--jobs={job_id}", "--format=comment"]
    comment = subprocess.run(argv, env=job.environ, capture_output=True, text=True, timeout=30).stdout
    assert comment.startswith("slurm-ft: exit code 0, 2 restarts, step "), comment
    derived = accounting["jobs"][0]["derived_exit_code"]
    assert derived == "0:9"
    [note] = [note for note in accounting["notes"] if "derived exit code" in note]
    assert f"step {steps['sft-r1-s1']['id']} (sft-r1-s1)" in note and "the run succeeded" in note
    assert any("recovered in place" in note for note in accounting["notes"])
    text = job.slurm_ft("report", str(job.run), "--sacct")
    assert "sft-r1-s2 COMPLETED" in text and "note: " in text


def test_without_accounting_report_gives_a_clear_error(devcluster: DevCluster, tmp_path: Path) -> None:
    run = tmp_path / "run"
    run.mkdir()
    started = {"t": 1.0, "event": "run_started", "job_id": "1", "replicas": 1}
    (run / "events.jsonl").write_text(json.dumps(started) + "\n")
    (run / "run.json").write_text("{}")
    environ = {**devcluster.environ}
    result = subprocess.run(
        [SLURM_FT, "report", str(run), "--sacct"], env=environ, capture_output=True, text=True, timeout=60
    )
    assert result.returncode == EXIT_USAGE, result.stderr
    assert "error: this cluster keeps no accounting: Slurm accounting storage is disabled" in result.stderr
    assert result.stdout == ""

"""The job comment shows the run's status, unless the user has set a comment."""

from __future__ import annotations

import re
import subprocess
import time
from pathlib import Path

from slurm_ft.core.events import Kind
from tests.clusters.slurm.jobs import PROGRAMS, Job


def comment(job: Job) -> str:
    """Returns the comment from `scontrol show job`, or '' if there is none."""
    job_id = job.events(Kind.RUN_STARTED)[0].data["job_id"]
    argv = ["scontrol", "show", "job", job_id]
    out = subprocess.run(argv, env=job.environ, capture_output=True, text=True, timeout=30).stdout
    match = re.search(r"^ *Comment=(.*?) *$", out, re.MULTILINE)
    return match[1] if match else ""


def test_comment_shows_restarts_and_exit_code(submit, tmp_path: Path) -> None:
    end = tmp_path / "end"
    job: Job = submit("--replicas", "1", "--", "python", str(PROGRAMS / "until.py"), str(end))
    job.until(Kind.PROGRESSED, 0)
    state = job.run / "state.json"
    job.wait_until(state.exists)
    job.wait_until(lambda: '"ends": 1' in state.read_text(), "state.json has the job's end time")
    assert 0 < float(re.search(r'"ends": ([\d.]+)', state.read_text())[1]) - time.time() < 600
    assert comment(job) == "", "no comment before the first incident"
    job.kill_rank(0)
    job.until(Kind.PROGRESSED, 0, lambda event: event.data["attempt"] == 2)
    end.touch()
    job.finish(0)
    assert re.fullmatch(r"slurm-ft: exit code 0, 1 restart, step \d+", comment(job)), comment(job)


def test_users_comment_is_preserved(submit) -> None:
    job: Job = submit(
        "--replicas", "1", "--sbatch-arg=--comment=my | best run", "--", "python", str(PROGRAMS / "steps.py"), "5"
    )
    job.finish(0)
    assert comment(job) == "my | best run"

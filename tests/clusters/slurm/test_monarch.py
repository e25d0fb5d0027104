"""Monarch in one Slurm job: a spare replaces a dead node while the other nodes keep running."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.support.requirements import needs_monarch
from tests.support.waiting import STARTUP, wait_until

PROGRAM = Path(__file__).with_name("programs") / "monarch_program.py"

pytestmark = needs_monarch


@pytest.mark.usefixtures("impatient_cluster")
@pytest.mark.compares
def test_a_dead_hosts_worker_loop_is_replaced_on_a_spare_of_the_same_job(
    devcluster: DevCluster, tmp_path: Path
) -> None:
    script = tmp_path / "job.sh"
    script.write_text(f"#!/bin/bash\ncd {tmp_path}\nexec {sys.executable} -u {PROGRAM} 3 1 wait\n")
    out = tmp_path / "out.txt"
    options = ["--nodes=4", "--no-kill", "--no-requeue", "--ntasks-per-node=1", f"--output={out}", "--time=5"]
    argv = ["sbatch", "--parsable", *options, str(script)]
    environ = {**devcluster.environ, "TMPDIR": str(tmp_path)}
    job = subprocess.run(argv, env=environ, capture_output=True, text=True, check=True, timeout=30).stdout.strip()
    dead = ""
    try:
        wait_until(lambda: _running(devcluster, job), STARTUP, "the job has begun")
        wait_until(
            lambda: re.search("kill the host .+\n", _text(out)) or not _running(devcluster, job),
            STARTUP,
            "the program runs",
        )
        dead = _text(out).partition("kill the host ")[2].split()[0]
        devcluster.kill_host(dead)
        wait_until(
            lambda: _text(out).count("all placed [") == 2,
            STARTUP,
            "the program runs on all nodes again",
            exited=lambda: not _running(devcluster, job),
        )
        wait_until(lambda: not _running(devcluster, job), 60, "the job has ended")
    finally:
        subprocess.run(["scancel", job], env=environ, timeout=30)
        if dead:
            devcluster.revive_host(dead)
        print(_text(out))
    assert f"lost slot 1 on {dead}" in _text(out)
    last = _text(out).rpartition("all placed [")[2]
    assert dead not in last and last.count("node") == 3, _text(out)


def _text(path: Path) -> str:
    return path.read_text() if path.exists() else ""


def _running(cluster: DevCluster, job: str) -> bool:
    argv = ["squeue", "--noheader", f"--jobs={job}", "--format=%T"]
    result = subprocess.run(argv, env=cluster.environ, capture_output=True, text=True, timeout=30)
    return result.stdout.strip() in ("RUNNING", "COMPLETING")

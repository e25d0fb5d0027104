"""`--stage` on a real Slurm: every node, including a spare, runs from a local copy that is removed afterwards."""

from __future__ import annotations

import re
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm import jobs
from tests.clusters.slurm.jobs import PROGRAMS, Job
from tests.support.waiting import wait_until


@pytest.fixture
def python(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The Python of a small virtual environment, which finds slurm-ft and its dependencies through a .pth file."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "env"], check=True)
    (packages,) = (tmp_path / "env").glob("lib/python3*/site-packages")
    source = Path(__file__).parents[3]
    (packages / "shared.pth").write_text(f"{source}\n{sysconfig.get_path('purelib')}\n")
    slurm_ft = tmp_path / "env/bin/slurm-ft"
    slurm_ft.write_text(f"#!{tmp_path}/env/bin/python\nfrom slurm_ft.cli import main\nmain()\n")
    slurm_ft.chmod(0o755)
    monkeypatch.setattr(jobs, "SLURM_FT", str(slurm_ft))
    return tmp_path / "env/bin/python"


@pytest.fixture
def disk() -> Iterator[Path]:
    """A directory that simulates node-local disks, with a short path like /tmp."""
    with tempfile.TemporaryDirectory(prefix="d", dir="/tmp") as path:
        yield Path(path)


@pytest.mark.usefixtures("impatient_cluster")
def test_spare_starts_from_the_staged_copy_and_copies_are_removed(
    devcluster: DevCluster,
    submit,  # type: ignore[no-untyped-def]
    python: Path,
    disk: Path,
    tmp_path: Path,
) -> None:
    finish = tmp_path / "finish"
    program = (str(python), str(PROGRAMS / "where.py"), str(finish))
    job: Job = submit("--replicas", "2", "--spares", "1", "--stage", str(disk), "--", *program)
    job.until(Kind.PROGRESSED, 1)
    first_log = job.run / "replicas/1/attempt_1/0.log"
    job.wait_until(lambda: re.search(r"runs on .*\n", first_log.read_text()), what="the line has left the node")
    dead = job.events(Kind.AGENT_JOINED, 1)[-1].data["host"]
    devcluster.kill_host(dead)
    try:
        job.until(Kind.PROGRESSED, 1, lambda event: event.data["attempt"] == 2)
        finish.touch()
        out = job.finish()
    finally:
        devcluster.revive_host(dead)
    assert job.events(Kind.HOST_REPLACED, 1)
    for attempt in (1, 2):
        log = (job.run / f"replicas/1/attempt_{attempt}/0.log").read_text()
        assert re.search(rf"runs on {disk}/slurm-ft-\d+/python-\w+{python}\n", log), log
    assert "is on the nodes' local disks after" in out
    wait_until(lambda: not [*disk.glob("slurm-ft-*/*"), *disk.glob("*.tar")], 20, "nothing is left")


def test_every_node_is_heard_despite_output_options(devcluster, submit, python, disk, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    (tmp_path / "slurm-ft.toml").write_text('srun_args = ["--label", "--unbuffered"]')
    job = submit("--replicas", "1", "--spares", "2", "--stage", str(disk), "--", str(python), "-c", "pass")
    job.until(Kind.AGENT_JOINED, 0)
    assert "no copy" not in job.finish()
    lines = (job.run / "staging.log").read_text().splitlines()
    assert sorted(line for line in lines if "ready" in line) == [f"node{number}: ready" for number in (1, 2, 3)]

"""The diagnostics in the report of a failed test."""

import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

FAILING_TEST = """
from tests.processes.local.conftest import run
from tests.processes.local.running import CRASHES

def test_crash(run):
    run.program.write_text(CRASHES)
    run.start("--restarts-in-place=0", "--restarts-by-step=0")
    run.trains(0)
"""

FAILING_FIXTURE = """
import pytest
from slurm_ft.testing.devcluster import DevCluster

@pytest.fixture
def cluster(tmp_path_factory):
    cluster = DevCluster(folder=tmp_path_factory.mktemp("c"))
    (cluster.folder / "log").mkdir()
    (cluster.folder / "log" / "slurmctld.log").write_text("node2 is drained")
    return cluster

@pytest.fixture
def allocation(cluster, tmp_path):
    raise TimeoutError

def test_mesh(allocation):
    pass
"""


def run_failing(source, tmp_path):
    (tmp_path / "test_failing.py").write_text(source)
    argv = [sys.executable, "-m", "pytest", "-p", "tests.support.plugins.diagnostics", f"--basetemp={tmp_path}/kept"]
    argv += ["--config-file=/dev/null", f"--rootdir={tmp_path}", f"--confcutdir={tmp_path}"]
    result = subprocess.run([*argv, tmp_path / "test_failing.py"], cwd=ROOT, capture_output=True, text=True)
    assert result.returncode == 1, result.stdout + result.stderr
    return result


def test_a_failed_fixture_keeps_the_logs_of_its_cluster(tmp_path):
    result = run_failing(FAILING_FIXTURE, tmp_path)

    folder = tmp_path / "kept" / "test_mesh0"
    assert f"kept in {folder}" in result.stdout
    assert (folder / "cluster" / "log" / "slurmctld.log").read_text() == "node2 is drained"


def test_a_wait_fails_when_the_run_exits_and_the_report_has_the_evidence(tmp_path: Path) -> None:
    result = run_failing(FAILING_TEST, tmp_path)

    assert "the run exited while waiting for: attempt 1 of replica 0 trains" in result.stdout
    (events,) = tmp_path.glob("kept/test_crash0/*/events.jsonl")
    assert events.read_text().splitlines()[-1][:100] in result.stdout
    assert 'raise ValueError(f"no such data: {name}")' in result.stdout
    assert "no such data: corpus" in result.stdout.partition("; stderr:")[2]

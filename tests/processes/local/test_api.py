"""The Python API with real local runs: submitting, waiting and attaching."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft import ReplicaSpec, Run, RunSpec
from slurm_ft.api.cluster import _sbatch_options
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.errors import Permanent, RunFolderError, SpecError, UsageError
from tests.processes.local.running import run_command
from tests.support.waiting import STARTUP, wait_until

ENDLESS = 10**6
TRAINS = """
import sys, time
from slurm_ft.train import report
for step in range(1, int(sys.argv[1]) + 1):
    report(step, loss=1 / step)
    time.sleep(0.02)
print("trained")
"""


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[slurm_ft.Cluster]:
    """A cluster whose runs are stopped after the test, even if it fails."""
    local_cluster = slurm_ft.Cluster("local", runs=tmp_path / "runs", partition="ignored locally")
    yield local_cluster
    for folder in (tmp_path / "runs").iterdir() if (tmp_path / "runs").exists() else ():
        run = Run(folder)
        if run.exit_code is None:
            run.stop()
            run.wait(STARTUP)


def training_spec(steps: int, replicas: int = 1) -> RunSpec:
    return RunSpec("api", ReplicaSpec((sys.executable, "-c", TRAINS, str(steps))), replicas)


def test_submit_wait_and_inspect(cluster: slurm_ft.Cluster) -> None:
    run = cluster.submit(training_spec(5, replicas=2))
    report = run.result(STARTUP)
    assert run.exit_code == 0 and report.incidents == ()
    assert run.wait(0) == 0
    assert run.logs(1).endswith("trained\n")
    assert run.status().replicas[1].step == 5
    assert repr(run).startswith(f"<Run api-{run.job_id}: DONE")
    assert "<td>DONE</td>" in run._repr_html_()
    with pytest.raises(RunFolderError, match="replica 7"):
        run.logs(7)


def test_failed_run_raises_by_exit_code_with_the_first_traceback(cluster: slurm_ft.Cluster) -> None:
    spec = RunSpec("bad", ReplicaSpec((sys.executable, "-c", "open('/no/such/corpus')")),
                   policy=Policy(in_place=Budget(0, 60), step=Budget(0, 60)))  # fmt: skip
    with pytest.raises(Permanent, match=r"FileNotFoundError(.|\n)*/no/such/corpus"):
        cluster.submit(spec).result(STARTUP)


def test_another_process_attaches_to_a_run_and_sees_all_its_events(cluster: slurm_ft.Cluster, tmp_path: Path) -> None:
    run = cluster.submit(training_spec(40))
    script = (
        "import sys, asyncio, slurm_ft\n"
        "async def kinds(run): return [str(event.kind) async for event in run.events()]\n"
        "run = slurm_ft.Run.attach(sys.argv[1], sys.argv[2])\n"
        "found = asyncio.run(kinds(run))\n"
        "print(found[0], found[-1], run.wait(), run.spec.name)\n"
    )
    argv = [sys.executable, "-c", script, run.job_id, str(tmp_path / "runs")]
    out = run_command(argv)
    assert out.stdout.split() == ["head_started", "run_ended", "0", "api"], out.stderr


def test_events_stream_while_the_run_is_active(cluster: slurm_ft.Cluster) -> None:
    run = cluster.submit(training_spec(ENDLESS))

    async def first_progress() -> None:
        async for event in run.events():
            if event.kind is Kind.PROGRESSED:
                run.stop()
            if event.kind is Kind.STOP_REQUESTED:
                return

    asyncio.run(asyncio.wait_for(first_progress(), STARTUP))
    assert run.wait(STARTUP) == 143


def test_with_block_stops_runs_on_exception_and_otherwise_waits(
    cluster: slurm_ft.Cluster,
) -> None:
    with pytest.raises(ZeroDivisionError), cluster:
        run = cluster.submit(training_spec(ENDLESS))
        wait_until(lambda: run.status().step, STARTUP)
        raise ZeroDivisionError
    assert run.exit_code == 143
    with cluster:
        run = cluster.submit(training_spec(3))
    assert run.exit_code == 0


def test_wait_timeout_leaves_the_run_active(cluster: slurm_ft.Cluster) -> None:
    run = cluster.submit(training_spec(ENDLESS))
    with pytest.raises(TimeoutError):
        run.wait(0.3)
    assert run.exit_code is None
    assert "TERM" in run.cancel()
    assert run.wait(STARTUP) == 143
    assert "already ended" in run.cancel()


def test_invalid_input_is_rejected_before_the_start(cluster: slurm_ft.Cluster, tmp_path: Path) -> None:
    with pytest.raises(SpecError, match="--min-replicas"):
        cluster.submit(RunSpec("x", ReplicaSpec(("true",)), 1, policy=Policy(min_replicas=2)))
    with pytest.raises(UsageError, match="unknown cluster kind"):
        slurm_ft.Cluster("slum")
    with pytest.raises(RunFolderError, match="no run"):
        Run.attach("last", tmp_path / "none")


def test_sbatch_options_keep_zero_and_drop_false() -> None:
    options = {"mem": 0, "exclusive": False, "nice": None, "requeue": True}
    assert _sbatch_options(options) == ({"mem": "0"}, ["--requeue"])


def test_importing_the_package_imports_nothing_heavy() -> None:
    script = (
        "import sys, slurm_ft; slurm_ft.__version__; "
        "print([n for n in ('torch', 'zmq', 'submitit', 'click') if n in sys.modules])"
    )
    out = run_command([sys.executable, "-c", script]).stdout
    assert out.strip() == "[]"

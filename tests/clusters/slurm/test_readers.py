"""All Slurm readers must return the same results: squeue's text, scontrol, squeue --json and pyslurm.

Readers that are unavailable on this machine are skipped with the reason.
"""

from __future__ import annotations

import dataclasses
import subprocess
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from slurm_ft.slurm.client import JobView, SlurmClient, Unknown, Unreachable, choose
from slurm_ft.slurm.commands import Commands
from slurm_ft.slurm.hostlist import expand
from slurm_ft.slurm.reader import CommandReader, SlurmReader
from slurm_ft.slurm.units import NoTime
from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import wait_until

Query = Callable[[str], JobView | Unknown | Unreachable]
UNUSUAL_NAME = b"d\xe9j\xe0|vu a\nb " + uuid.uuid4().hex[:6].encode()


def slurm(cluster: DevCluster, *command: str | bytes, text: str | None = None) -> str:
    result = subprocess.run(
        command, env=cluster.environ, input=text and text.encode(), capture_output=True, timeout=30, check=True
    )
    return result.stdout.decode().strip()


@pytest.fixture(scope="module")
def jobs(patient_cluster: DevCluster) -> Iterator[dict[str, str]]:
    """A running job on two nodes, and a pending array with special characters in its name."""
    sleeper = "#!/bin/bash\nexec sleep 300\n"
    common = ("sbatch", "--parsable", "--output=/dev/null")
    running = slurm(patient_cluster, *common, "-N2", "--time=0:30:00", "--no-kill", "--job-name=two", text=sleeper)
    waiting = slurm(patient_cluster, *common, "--array=0-3%2", "--hold", b"--job-name=" + UNUSUAL_NAME, text=sleeper)
    client = SlurmClient(reader=CommandReader(commands(patient_cluster)))

    def runs() -> bool:
        view = client.job(running)
        return isinstance(view, JobView) and view.state.state.running

    wait_until(runs, what="the job runs")
    yield {"running": running, "waiting": waiting}
    slurm(patient_cluster, "scancel", running, waiting)
    wait_until(lambda: set(patient_cluster.states().values()) == {"idle"}, 30, "all hosts idle again")


def commands(cluster: DevCluster) -> Commands:
    return Commands(run=with_path(cluster), environ=cluster.environ)


def with_path(cluster: DevCluster) -> Callable[..., subprocess.CompletedProcess[bytes]]:
    """Returns a subprocess.run that resolves programs on the cluster's PATH."""

    def run(argv: list[str], **options: object) -> subprocess.CompletedProcess[bytes]:
        program = next(
            (str(path) for folder in cluster.environ["PATH"].split(":") if (path := Path(folder, argv[0])).exists()),
            argv[0],
        )
        return subprocess.run([program, *argv[1:]], **options)  # type: ignore[call-overload,no-any-return]

    return run


@pytest.fixture(params=["commands", "scontrol", "json", "pyslurm"])
def reader(request: pytest.FixtureRequest, patient_cluster: DevCluster, monkeypatch: pytest.MonkeyPatch) -> SlurmReader:
    slurm_commands = commands(patient_cluster)
    if request.param == "commands":
        return CommandReader(slurm_commands)
    if request.param != "pyslurm":
        command_reader = CommandReader(slurm_commands)
        query = command_reader.by_scontrol if request.param == "scontrol" else command_reader.by_json
        return FallbackReader(slurm_commands, name=request.param, query=query)
    monkeypatch.setenv("SLURM_CONF", patient_cluster.environ["SLURM_CONF"])
    choice = choose(slurm_commands)
    if not choice.reader.name.startswith("pyslurm"):
        pytest.skip(choice.why)
    return choice.reader


@dataclasses.dataclass(frozen=True)
class FallbackReader(CommandReader):
    """A CommandReader that always uses one of its fallbacks for unparsable squeue output."""

    query: Query = lambda job_id: Unreachable("no query is set")

    def job(self, job_id: str) -> JobView | Unknown | Unreachable:
        return self.query(job_id)


def test_running_job(reader: SlurmReader, jobs: dict[str, str]) -> None:
    view = reader.job(jobs["running"])
    assert isinstance(view, JobView), view
    assert view.state.state.running
    assert (len(expand(view.nodelist)), view.nodes, view.time_limit) == (2, 2, 1800)
    assert isinstance(view.time_left, int) and 1500 < view.time_left <= 1800
    assert (view.restarts, view.requeue, view.reason) == (0, True, "None")
    assert (view.job_id, view.array_id) == (jobs["running"], jobs["running"])


def test_pending_array(reader: SlurmReader, jobs: dict[str, str]) -> None:
    view = reader.job(jobs["waiting"])
    assert isinstance(view, JobView), view
    assert view.state.state.pending
    assert (view.nodelist, view.reason, view.time_limit) == ("", "JobHeldUser", NoTime.UNLIMITED)
    assert view.array_id.startswith(f"{jobs['waiting']}_[0-3")


def test_missing_job_is_unknown(reader: SlurmReader, jobs: dict[str, str]) -> None:
    assert reader.job("4711") == Unknown("4711")


def test_my_jobs_preserves_special_characters_in_names(reader: SlurmReader, jobs: dict[str, str]) -> None:
    listed = reader.my_jobs()
    assert not isinstance(listed, Unreachable)
    names = {view.job_id: view.name for view in listed}
    assert names[jobs["running"]] == "two"
    # pyslurm cannot return a name that is not UTF-8.
    assert names[jobs["waiting"]] in (UNUSUAL_NAME.decode("utf-8", "replace"), "")


def test_job_steps_are_listed(reader: SlurmReader, jobs: dict[str, str]) -> None:
    listed = reader.steps(jobs["running"])
    assert not isinstance(listed, Unknown | Unreachable)
    assert [(step.step_id, step.name) for step in listed] == [(f"{jobs['running']}.batch", "batch")]
    assert listed[0].nodelist.startswith("node")

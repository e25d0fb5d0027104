"""A real Slurm, and runs on it. It starts once and exits with the test process, even if that is killed."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.errors import LaunchError
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.nfs.cluster import NfsCluster
from tests.clusters.slurm.jobs import Job, active_jobs, processes_with
from tests.clusters.slurm.managed_job import SECONDS, Managed
from tests.support.waiting import wait_until


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    here = Path(__file__).parent
    for item in items:
        if here in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.fixture(scope="session")
def slurm_root(pytestconfig: pytest.Config) -> str:
    """The prefix of the Slurm release to test (scripts/dev/slurm_matrix), or '' for the installed one."""
    return str(pytestconfig.getoption("--slurm-root"))


@pytest.fixture(scope="session")
def slurm_programs(slurm_root: str) -> None:
    try:
        config.find_programs(slurm_root=slurm_root)
    except LaunchError as error:
        pytest.skip(f"{error.message} ({error.hint})")


@pytest.fixture(scope="session")
def needs_stepmgr(slurm_programs: None, slurm_root: str) -> None:
    version = subprocess.run([config.program("slurmctld", slurm_root), "-V"], capture_output=True, text=True).stdout
    if tuple(map(int, version.split()[-1].split(".")[:2])) < (24, 5):
        pytest.skip(f"{version.strip()} has no --stepmgr")


@pytest.fixture
def short_folder(slurm_programs: None) -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets. Stops any cluster that the test leaves there."""
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    yield parent / "c"
    DevCluster(folder=parent / "c").down(grace=0)
    shutil.rmtree(parent)


@contextlib.contextmanager
def four_nodes(slurm_root: str, node_timeout: int, first_job: int) -> Iterator[DevCluster]:
    """Clusters of one process need different job IDs, because submitit remembers which jobs have finished."""
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    shape: dict[str, Any] = {"hosts": 4, "gpus": 4, "node_timeout": node_timeout, "slurm_root": slurm_root}
    with DevCluster(
        folder=parent / "c", die_with=os.getpid(), extra_conf=f"FirstJobId={first_job}", **shape
    ) as cluster:
        yield cluster
    shutil.rmtree(parent)


@pytest.fixture(scope="session")
def patient_cluster(slurm_programs: None, slurm_root: str) -> Iterator[DevCluster]:
    """A loaded machine does not make it lose a node or a message."""
    with four_nodes(slurm_root, node_timeout=60, first_job=1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def impatient_cluster(slurm_programs: None, slurm_root: str) -> Iterator[DevCluster]:
    """It notices a dead node within about 10 s, but also gives up on any message after 2 s."""
    with four_nodes(slurm_root, node_timeout=5, first_job=1001) as cluster:
        yield cluster


@pytest.fixture
def devcluster(request: pytest.FixtureRequest) -> DevCluster:
    """Four nodes with four fake GPUs each, shared between tests.

    A test that kills a node must revive it, and selects its cluster with `usefixtures("impatient_cluster")`.
    """
    loses_nodes = "impatient_cluster" in request.fixturenames
    return request.getfixturevalue("impatient_cluster" if loses_nodes else "patient_cluster")


@pytest.fixture
def submit(devcluster: DevCluster, tmp_path: Path):  # type: ignore[no-untyped-def]
    """Submits runs, and checks afterwards that no job or process remains."""
    jobs: list[Job] = []

    def start(*arguments: str, folder: str = "") -> Job:
        path = tmp_path / folder if folder else tmp_path
        path.mkdir(exist_ok=True)
        jobs.append(Job(devcluster, path, *arguments))
        return jobs[-1]

    yield start
    for job in jobs:
        if job.process.poll() is None:
            subprocess.run(["scancel", "--full", "--user", "root"], env=job.environ, timeout=30)
            job.process.kill()
            job.process.wait()
    wait_until(lambda: not active_jobs(devcluster), 30, "the queue is empty")
    wait_until(lambda: not processes_with(str(tmp_path)), 30, "no process of the run is left")


@pytest.fixture
def managed(devcluster: DevCluster, tmp_path: Path) -> Iterator[Callable[..., Managed]]:
    """Starts runs, and checks afterwards that no job or process remains."""
    jobs: list[Managed] = []

    def start(policy: Policy, replicas: int = 3, path: str = "") -> Managed:
        jobs.append(Managed(devcluster, tmp_path, policy, replicas, path))
        jobs[-1].wait_until(lambda: len(jobs[-1].events(Kind.STEP_LAUNCHED)) == replicas, "all steps are launched")
        jobs[-1].trains()
        return jobs[-1]

    yield start
    if any(not job.events(Kind.RUN_ENDED) for job in jobs):
        subprocess.run(["scancel", "--full", "--user", "root"], env=devcluster.environ, timeout=30)
    wait_until(lambda: not active_jobs(devcluster), SECONDS, "the queue is empty")
    wait_until(lambda: not processes_with(str(tmp_path)), 30, "no process of the run is left")


@pytest.fixture
def nfs_cluster(request, short_folder, slurm_root, tmp_path):
    """Slurm does not notice a dead node in time to help. An indirect parameter has the model's options."""
    shape = {"hosts": 3, "node_timeout": 300, "proctrack": "pgid", "slurm_root": slurm_root}
    with NfsCluster(tmp_path / "shared", getattr(request, "param", {}), folder=short_folder, **shape) as cluster:
        yield cluster

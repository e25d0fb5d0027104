"""A real Slurm that starts once and exits with the test process, even if that is killed."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.errors import LaunchError
from slurm_ft.testing import devcluster_config as config
from slurm_ft.testing.devcluster import DevCluster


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

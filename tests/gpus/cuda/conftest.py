"""Tests on torch's real CUDA code. pytest itself keeps the development environment's torch, for the references."""

import os
import platform
import shutil

import pytest
from cuda_rig import machine, packages

from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.conftest import short_folder, slurm_programs, slurm_root  # noqa: F401
from tests.gpus.cuda.rig import Rig


@pytest.fixture(scope="session")
def rig_variables(pytestconfig, tmp_path_factory):
    """The environment variables that activate the rig. Builds it if necessary, which takes two minutes."""
    if platform.machine() != "x86_64" or not shutil.which("g++"):
        pytest.skip("the CUDA rig needs x86-64 and g++")
    stack = packages.STACKS[pytestconfig.getoption("--cuda-stack") or "default"]
    return machine.assemble(tmp_path_factory.mktemp("rig"), stack)


@pytest.fixture
def rig(rig_variables, tmp_path):
    """The rig for one test, which fails if a process logs a gap or a violation that the test has not taken."""
    rig = Rig(rig_variables, tmp_path)
    yield rig
    assert rig.take_findings() == []


@pytest.fixture
def cluster(rig, short_folder):  # noqa: F811
    """Four nodes with two GPUs each, for one test. It stops before the rig's findings are read."""
    with DevCluster(hosts=4, gpus=2, folder=short_folder, die_with=os.getpid()) as cluster:
        yield cluster

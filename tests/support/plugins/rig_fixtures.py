"""Offers the CUDA rig to the tests of all folders. pytest itself keeps its own torch, for the references."""

import importlib.util
import platform
import shutil

import pytest
from cuda_rig import machine, packages

from tests.gpus.cuda.rig import Rig


@pytest.fixture(scope="session")
def rig_variables(pytestconfig, tmp_path_factory):
    """The environment variables that activate the rig. Builds it if necessary, which takes two minutes."""
    if platform.machine() != "x86_64" or not shutil.which("g++"):
        pytest.skip("the CUDA rig needs x86-64 and g++")
    if importlib.util.find_spec("torchft") is None:
        pytest.skip("needs slurm-ft[train]")
    stack = packages.STACKS[pytestconfig.getoption("--cuda-stack") or "default"]
    return machine.assemble(tmp_path_factory.mktemp("rig"), stack)


@pytest.fixture
def rig(rig_variables, tmp_path):
    """The rig for one test, which fails if a process logs a gap or a violation that the test has not taken."""
    rig = Rig(rig_variables, tmp_path)
    yield rig
    assert rig.take_findings() == []

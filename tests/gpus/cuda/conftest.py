"""Tests on torch's real CUDA code."""

import os

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.conftest import short_folder, slurm_programs, slurm_root  # noqa: F401


@pytest.fixture
def cluster(rig, short_folder):  # noqa: F811
    """Four nodes with two GPUs each, for one test. It stops before the rig's findings are read."""
    with DevCluster(hosts=4, gpus=2, folder=short_folder, die_with=os.getpid()) as cluster:
        yield cluster

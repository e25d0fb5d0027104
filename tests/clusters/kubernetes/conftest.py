"""A real Kubernetes cluster, if its binaries are installed. `scripts/dev/kubernetes_test` downloads them."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from slurm_ft.errors import SlurmFTError
from slurm_ft.testing import devcluster_network
from tests.clusters.kubernetes import kubecluster_config as config
from tests.clusters.kubernetes.kubecluster import KubeCluster


@pytest.fixture(scope="package")
def kubernetes() -> Iterator[KubeCluster]:
    """Two nodes with four fake GPUs each. A test that kills a node must revive it."""
    try:
        config.check_machine()
    except SlurmFTError as error:
        pytest.skip(f"{error.message} ({error.hint})")
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    parent = Path(tempfile.mkdtemp(prefix="sft-", dir="/tmp"))
    with KubeCluster(nodes=2, gpus=4, folder=parent / "c") as cluster:
        without_root = {"pod-security.kubernetes.io/enforce": "restricted"}
        cluster.api("/api/v1/namespaces/default", {"metadata": {"labels": without_root}}, "PATCH")
        yield cluster
    shutil.rmtree(parent)

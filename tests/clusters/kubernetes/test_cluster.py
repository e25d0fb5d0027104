"""The test cluster itself: pods run on its nodes, reach each other, and fail as in production."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any

import pytest

from slurm_ft.testing import devcluster_processes as processes
from tests.clusters.kubernetes.kubecluster import KubeCluster
from tests.clusters.kubernetes.pod_template import amd_template
from tests.support.images import IMAGE
from tests.support.waiting import STARTUP, wait_until

PODS = "/api/v1/namespaces/default/pods"
SERVE = "cd /runs && touch served && exec python -m http.server 8000"
FETCH = "until python -c 'import urllib.request as r; r.urlopen(\"http://{}:8000/served\")'; do sleep 0.1; done"


def pod(name: str, node: str, command: str) -> dict[str, Any]:
    spec = amd_template()["spec"]
    (container,) = spec["containers"]
    container |= {"name": "main", "image": IMAGE, "command": ["sh", "-c", command]}
    container["volumeMounts"] = [{"name": "runs", "mountPath": "/runs"}]
    volumes = [{"name": "runs", "persistentVolumeClaim": {"claimName": "runs"}}]
    spec |= {"nodeSelector": {"kubernetes.io/hostname": node}, "volumes": volumes}
    return {"metadata": {"name": name}, "spec": {**spec, "restartPolicy": "Never"}}


def until(cluster: KubeCluster, name: str, predicate: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    wait_until(
        lambda: predicate(cluster.api(f"{PODS}/{name}")["status"]), STARTUP, f"the expected status of pod {name}"
    )
    return cluster.api(f"{PODS}/{name}")["status"]


@pytest.mark.long
def test_pods_communicate_and_pod_and_node_failures_are_detected(kubernetes: KubeCluster) -> None:
    kubernetes.api(PODS, pod("server", "node1", SERVE))
    address = until(kubernetes, "server", lambda status: status["phase"] == "Running")["podIP"]
    kubernetes.api(PODS, pod("client", "node2", FETCH.format(address)))
    until(kubernetes, "client", lambda status: status["phase"] == "Succeeded")
    assert (kubernetes.runs / "served").exists()
    processes.send(kubernetes.processes_of("server"), signal.SIGKILL)
    ended = until(kubernetes, "server", lambda status: status["phase"] == "Failed")
    assert ended["containerStatuses"][0]["state"]["terminated"]["exitCode"] == 137
    kubernetes.kill_node("node2")
    assert not kubernetes.processes("node2")
    wait_until(lambda: kubernetes.states()["node2"] != "Ready", STARTUP, "the dead node is not Ready")
    kubernetes.revive_node("node2")
    assert kubernetes.states() == {"node1": "Ready", "node2": "Ready"}
    for name in ("server", "client"):
        kubernetes.api(f"{PODS}/{name}", method="DELETE")

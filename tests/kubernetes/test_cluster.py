"""The pretended Kubernetes: pods run on its nodes, reach each other, and are lost as on a real one."""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import Any
from urllib.error import HTTPError

from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing.images import IMAGE
from slurm_ft.testing.kubecluster import KubeCluster
from tests.waiting import wait_until

PODS = "/api/v1/namespaces/default/pods"
SERVE = "cd /runs && touch served && exec python -m http.server 8000"
FETCH = "until python -c 'import urllib.request as r; r.urlopen(\"http://{}:8000/served\")'; do sleep 0.1; done"


def pod(name: str, node: str, command: str) -> dict[str, Any]:
    container = {"name": "main", "image": IMAGE, "command": ["sh", "-c", command]}
    container["volumeMounts"] = [{"name": "runs", "mountPath": "/runs"}]
    volumes = [{"name": "runs", "persistentVolumeClaim": {"claimName": "runs"}}]
    spec = {"nodeSelector": {"kubernetes.io/hostname": node}, "volumes": volumes, "containers": [container]}
    return {"metadata": {"name": name}, "spec": {**spec, "restartPolicy": "Never"}}


def until(cluster: KubeCluster, name: str, true: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    wait_until(lambda: true(cluster.api(f"{PODS}/{name}")["status"]), 60, f"the pod {name} is so")
    return cluster.api(f"{PODS}/{name}")["status"]


def test_pods_of_two_nodes_reach_each_other_and_a_killed_one_and_a_dead_node_are_seen(kubernetes: KubeCluster) -> None:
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
    wait_until(lambda: kubernetes.states()["node2"] != "Ready", 30, "the dead node is missed")
    kubernetes.revive_node("node2")
    assert kubernetes.states() == {"node1": "Ready", "node2": "Ready"}
    for name in ("server", "client"):
        kubernetes.api(f"{PODS}/{name}", method="DELETE")


def test_a_service_account_may_what_its_role_says(kubernetes: KubeCluster) -> None:
    try:
        kubernetes.request(PODS, user="system:serviceaccount:default:default").close()
    except HTTPError as error:
        assert error.code == 403
    else:
        raise AssertionError("somebody without a role reads pods")

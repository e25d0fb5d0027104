"""Starts and stops the test Kubernetes cluster, and injects node failures.

The control plane shares one network namespace. Each node has its own network, PID and mount namespaces, so killing its
init removes all its processes and mounts.
"""

from __future__ import annotations

import dataclasses
import json
import os
import signal
import ssl
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from http.client import HTTPResponse
from pathlib import Path
from types import MappingProxyType
from typing import Any
from urllib.error import HTTPError

from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.testing import devcluster_network
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing.devcluster_config import SYSTEM_FOLDERS
from slurm_ft.testing.devcluster_network import Network, sweep
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, Process
from slurm_ft.testing.folder_cluster import INIT, FolderCluster, detach, in_use, outside_slurm
from tests.clusters.kubernetes import kubecluster_config as config
from tests.clusters.kubernetes.kubecluster_config import CLAIM, CONTROL, Shape
from tests.support.images import CHECKOUT

COMMAND_TIMEOUT = 10.0
CGROUPS = Path("/sys/fs/cgroup")


class KubeCluster(FolderCluster):
    """A real Kubernetes cluster on this machine. Needs root. As a context manager, it calls `up` and `down`.

    Example:
        ```python
        with KubeCluster(nodes=2) as cluster:
            subprocess.run(["kubectl", "get", "nodes"], env=cluster.environ)
        ```

    Args:
        nodes: Number of nodes, from 1 to 7.
        gpus: Fake amd.com/gpu devices per node.
        folder: Cluster directory. Defaults to a per-user directory.
        die_with: Stop the cluster when this PID exits. Defaults to this process; 0 disables it.

    Raises:
        UsageError: `nodes` or `gpus` is out of range.
    """

    MODULE = "tests.clusters.kubernetes.kubecluster"
    WATCHER_VARIABLES = MappingProxyType({"PYTHONPATH": str(CHECKOUT)})
    START_SECONDS = 240.0

    def __init__(
        self,
        nodes: int = 2,
        gpus: int = 0,
        folder: str | os.PathLike[str] | None = None,
        die_with: int | None = None,
    ) -> None:
        self.shape = Shape(nodes, gpus)
        super().__init__(folder or f"/tmp/slurm-ft-kubecluster-{os.getuid()}", die_with)

    @property
    def nodes(self) -> tuple[str, ...]:
        """The node names."""
        return self.shape.names

    @property
    def network(self) -> Network:
        """The network namespaces of the nodes."""
        return Network(self.folder, (CONTROL, *self.nodes))

    @property
    def runs(self) -> Path:
        """The directory behind the PersistentVolumeClaim `runs`, shared by all nodes and this machine."""
        return self.folder / CLAIM

    @property
    def settings(self) -> dict[str, str]:
        """The environment variables that point kubectl at this cluster."""
        return {"KUBECONFIG": str(self.folder / "kubeconfig")}

    # -- start and stop

    def _check_machine(self) -> None:
        if reason := devcluster_network.unavailable_reason():
            raise UsageError(f"cannot run Kubernetes on this machine: {reason}")
        config.check_machine()

    def _load_shape(self) -> None:
        self.shape = config.read_shape(self.folder)

    def _start(self) -> None:
        deadline = time.monotonic() + self.START_SECONDS
        sweep(in_use)
        self.shape = dataclasses.replace(self.shape, subnet=self.network.choose_subnet())
        address = self._address(CONTROL)
        config.write_files(self.folder, self.shape, address)
        self._start_watcher()
        self.network.make(self.shape.subnet)
        self._take_service_address()
        for group in _groups(self.folder):
            group.mkdir(exist_ok=True)
        daemons = config.daemons(self.folder, self.shape, address)
        for name in ("etcd", "kube-apiserver"):
            self._spawn(CONTROL, name, daemons[name])
        self._await(lambda: self._responds("/readyz"), deadline, "kube-apiserver", "etcd")
        for name in ("kube-controller-manager", "kube-scheduler"):
            self._spawn(CONTROL, name, daemons[name])
        for node in self.nodes:
            self._boot(node)
        ready = dict.fromkeys(self.nodes, "Ready")
        self._await(lambda: self.states() == ready, deadline, *self.nodes)
        for node in self.nodes:
            self._advertise_gpus(node)
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        self._await(lambda: self._responds(account), deadline, "kube-controller-manager")
        self.claim(CLAIM, self.runs)

    def _take_service_address(self) -> None:
        """Assigns the API server its service IP directly, which makes kube-proxy unnecessary."""
        address = f"{config.service_address(self.shape.subnet)}/32"
        inside = self.network.inside(CONTROL, ["ip", "addr", "add", address, "dev", "lo"])
        subprocess.run(inside, check=True, capture_output=True, timeout=COMMAND_TIMEOUT)

    def _spawn(self, host: str, name: str, command: list[str]) -> None:
        """Starts a detached daemon on `host`, logging to `name`.out."""
        path = os.pathsep.join([os.environ.get("PATH", os.defpath), *SYSTEM_FOLDERS])
        environment = outside_slurm() | {CLUSTER_TAG: str(self.folder), HOST: host, "PATH": path}
        command = [sys.executable, "-I", "-S", str(INIT), *command]
        if host != CONTROL:
            command = ["unshare", "--pid", "--fork", "--kill-child", *command]
        with open(self.folder / "log" / f"{name}.out", "wb") as out:
            detach(self.network.inside(host, command), environment, out, cwd=self.folder)

    def _boot(self, node: str) -> None:
        address = self._address(node)
        mac = ":".join(["02", "00", *(f"{int(number):02x}" for number in address.split("."))])
        arguments = (str(self.folder), node, address, mac, self._address(CONTROL))
        self._spawn(node, node, ["sh", "-c", config.NODE, "sh", *arguments])

    def _address(self, host: str) -> str:
        return self.network.address(self.shape.subnet, host)

    def _stop(self, grace: float) -> None:
        """Kills all nodes and their pods at once. They have no state worth a graceful shutdown."""
        members = [process for process in self.processes() if process.role != "watcher"]
        processes.send([process for process in members if process.role == "init"], signal.SIGKILL, wait=20.0)
        if survivors := processes.end(self.processes, time.monotonic() + 20):
            raise LaunchError(f"these processes cannot be killed: {', '.join(map(str, survivors))}")
        self.network.remove()
        for group in _groups(self.folder):
            for inner, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    os.rmdir(inner)

    # -- nodes

    def kill_node(self, node: str) -> None:
        """Disconnects a node and kills it with all its pods."""
        self._check_node(node)
        self.network.cut(node)
        processes.send(self.processes(node), signal.SIGKILL, wait=20.0)

    def revive_node(self, node: str) -> None:
        """Restarts a killed node and waits until it is ready.

        Raises:
            UsageError: The node does not exist or is still running.
        """
        self._check_node(node)
        if self.processes(node):
            raise UsageError(f"{node} is alive", hint=f"`… kill-node {node}` first")
        self.network.heal(node)
        began = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        self._boot(node)
        self._await(lambda: self._ready_since(node) >= began, time.monotonic() + self.START_SECONDS, node)
        self._advertise_gpus(node)

    def cut(self, node: str) -> None:
        """Disconnects a node and its pods from the network. They keep running."""
        self._check_node(node)
        self.network.cut(node)

    def heal(self, node: str) -> None:
        """Reconnects a node after `cut`."""
        self._check_node(node)
        self.network.heal(node)

    def processes_of(self, pod: str, namespace: str = "default") -> list[Process]:
        """Returns the processes in a pod's containers, starting with the main process."""
        status = self.api(f"/api/v1/namespaces/{namespace}/pods/{pod}")["status"]
        ids = [item["containerID"].rpartition("/")[2] for item in status["containerStatuses"] if "containerID" in item]
        return [process for process in self.processes() if any(name in _group_of(process.pid) for name in ids)]

    def restart_api_server(self) -> None:
        """Kills and restarts the API server, and waits until it is ready. Watches break; stored objects survive."""
        server = [process for process in self.processes(CONTROL) if process.name == "kube-apiserver"]
        processes.send(server, signal.SIGKILL, wait=20.0)
        command = config.daemons(self.folder, self.shape, self._address(CONTROL))["kube-apiserver"]
        self._spawn(CONTROL, "kube-apiserver", command)
        self._await(lambda: self._responds("/readyz"), time.monotonic() + self.START_SECONDS, "kube-apiserver")

    def states(self) -> dict[str, str]:
        """Returns Ready, NotReady or Unknown for each registered node, or {} if the API server does not respond."""
        try:
            nodes = self.api("/api/v1/nodes")["items"]
        except OSError:
            return {}
        return {node["metadata"]["name"]: _state(node) for node in nodes}

    def _ready_since(self, node: str) -> str:
        """Returns the time of the node's last Ready heartbeat, or '' if it is not ready."""
        conditions = self.api(f"/api/v1/nodes/{node}")["status"]["conditions"]
        heartbeats = [
            item["lastHeartbeatTime"] for item in conditions if (item["type"], item["status"]) == ("Ready", "True")
        ]
        return heartbeats[0] if heartbeats else ""

    def _check_node(self, node: str) -> None:
        if node not in self.nodes:
            raise UsageError(f"unknown node {node!r}", hint=f"there are {', '.join(self.nodes)}")

    def _advertise_gpus(self, node: str) -> None:
        """Adds the fake GPUs to a node's capacity, which kubelet resets at every boot."""
        if not self.shape.gpus:
            return
        count = {config.GPU: str(self.shape.gpus)}
        patch = {"status": {"capacity": count, "allocatable": count}}
        self.api(f"/api/v1/nodes/{node}/status", patch, "PATCH")

    # -- the API

    def api(self, path: str, body: dict[str, Any] | None = None, method: str = "") -> dict[str, Any]:
        """Sends a request to the API server as the administrator.

        Args:
            path: The URL path, such as "/api/v1/nodes".
            body: The JSON body.
            method: The HTTP method. Defaults to POST with a body and GET without.

        Returns:
            The JSON response, or {} if it is not a JSON object.

        Raises:
            OSError: The request failed. HTTP errors are `urllib.error.HTTPError`.
        """
        try:
            with self.request(path, body, method) as response:
                text = response.read()
        except HTTPError as error:
            error.add_note(error.read().decode(errors="replace"))
            raise
        document: dict[str, Any] = json.loads(text) if text.startswith(b"{") else {}
        return document

    def request(self, path: str, body: dict[str, Any] | None = None, method: str = "", user: str = "") -> HTTPResponse:
        """Like `api`, but returns the unread response, for example to stream a watch. Impersonates `user` if given."""
        kubeconfig = json.loads((self.folder / "kubeconfig").read_text())
        headers = {
            "Authorization": f"Bearer {kubeconfig['users'][0]['user']['token']}",
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        headers |= {"Impersonate-User": user} if user else {}
        url = kubeconfig["clusters"][0]["cluster"]["server"] + path
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, headers, method=method or None)
        context = ssl.create_default_context(cafile=config.certificate(self.folder))
        response: HTTPResponse = urllib.request.urlopen(request, timeout=COMMAND_TIMEOUT, context=context)
        return response

    def _responds(self, path: str) -> bool:
        try:
            self.api(path)
        except OSError:
            return False
        return True

    def claim(self, name: str, folder: Path, namespace: str = "default") -> None:
        """Creates a ReadWriteMany PersistentVolumeClaim that is backed by a directory on this machine."""
        os.makedirs(folder, exist_ok=True)
        size = {"storage": "1Gi"}
        volume = f"{namespace}-{name}"
        common = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        every_node = {"matchExpressions": [{"key": "kubernetes.io/os", "operator": "Exists"}]}
        target = {
            "local": {"path": str(folder)},  # the kubelet applies `fsGroup` to it, as to CSI volumes but not hostPath
            "nodeAffinity": {"required": {"nodeSelectorTerms": [every_node]}},
            "claimRef": {"name": name, "namespace": namespace},
        }
        self.api(
            "/api/v1/persistentvolumes",
            {"metadata": {"name": volume}, "spec": {**common, **target, "capacity": size}},
        )
        self.api(
            f"/api/v1/namespaces/{namespace}/persistentvolumeclaims",
            {"metadata": {"name": name}, "spec": {**common, "volumeName": volume, "resources": {"requests": size}}},
        )


def _state(node: dict[str, Any]) -> str:
    conditions = {item["type"]: item["status"] for item in node["status"].get("conditions", [])}
    return {"True": "Ready", "False": "NotReady"}.get(conditions.get("Ready", ""), "Unknown")


def _group_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return ""


def _groups(folder: Path) -> list[Path]:
    """Returns the pods' parent cgroup in every cgroup hierarchy."""
    roots = [CGROUPS] if (CGROUPS / "cgroup.controllers").exists() else CGROUPS.iterdir()
    return [root / config.cgroup(folder) for root in roots if not root.is_symlink()]

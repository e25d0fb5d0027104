"""The pretended Kubernetes itself: start, stop, lose a node, get it back.

etcd, the API server, the controller manager and the scheduler share one network namespace. Each node has its own, and
its own process numbers and mounts too: whatever runs on it ends with its first process, and takes its mounts along.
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
from typing import Any
from urllib.error import HTTPError

from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.testing import devcluster_network
from slurm_ft.testing import devcluster_processes as processes
from slurm_ft.testing import kubecluster_config as config
from slurm_ft.testing.devcluster_config import SYSTEM_FOLDERS, check_folder
from slurm_ft.testing.devcluster_network import Network, sweep
from slurm_ft.testing.devcluster_processes import CLUSTER_TAG, HOST, Process
from slurm_ft.testing.folder_cluster import INIT, FolderCluster, detach, in_use, outside_slurm
from slurm_ft.testing.kubecluster_config import CLAIM, CONTROL, Shape

ANSWER_SECONDS = 10.0
CGROUPS = Path("/sys/fs/cgroup")


class KubeCluster(FolderCluster):
    """A real Kubernetes on this machine.

    with KubeCluster(nodes=2) as cluster:
        subprocess.run(["kubectl", "get", "nodes"], env=cluster.environ)
    """

    MODULE = "slurm_ft.testing.kubecluster"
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

    @classmethod
    def attach(cls, folder: str | os.PathLike[str] | None = None) -> KubeCluster:
        """The cluster that is up in `folder`, started by whoever."""
        cluster = cls(folder=folder)
        check_folder(cluster.folder)
        cluster.shape = config.read_shape(cluster.folder)
        return cluster

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.shape.names

    @property
    def network(self) -> Network:
        return Network(self.folder, (CONTROL, *self.nodes))

    @property
    def runs(self) -> Path:
        """The folder behind the claim `runs`, which all nodes and this machine see."""
        return self.folder / CLAIM

    @property
    def settings(self) -> dict[str, str]:
        return {"KUBECONFIG": str(self.folder / "kubeconfig")}

    @property
    def environ(self) -> dict[str, str]:
        """The whole environment for a command that talks to this cluster."""
        return {**outside_slurm(), **self.settings}

    # -- start and stop

    def _check_machine(self) -> None:
        if why := devcluster_network.unavailable_reason():
            raise UsageError(f"no Kubernetes is possible here: {why}")
        config.check_machine()

    def _recall(self) -> None:
        with suppress(UsageError):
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
        self._await(lambda: self._answers("/readyz"), deadline, "kube-apiserver", "etcd")
        for name in ("kube-controller-manager", "kube-scheduler"):
            self._spawn(CONTROL, name, daemons[name])
        for node in self.nodes:
            self._boot(node)
        ready = dict.fromkeys(self.nodes, "Ready")
        self._await(lambda: self.states() == ready, deadline, *self.nodes)
        for node in self.nodes:
            self._pretend_gpus(node)
        account = "/api/v1/namespaces/default/serviceaccounts/default"
        self._await(lambda: self._answers(account), deadline, "kube-controller-manager")
        self.claim(CLAIM, self.runs)

    def _take_service_address(self) -> None:
        """No kube-proxy is needed for the one service that every pod uses: the API server."""
        address = f"{config.service_address(self.shape.subnet)}/32"
        inside = self.network.inside(CONTROL, ["ip", "addr", "add", address, "dev", "lo"])
        subprocess.run(inside, check=True, capture_output=True, timeout=ANSWER_SECONDS)

    def _spawn(self, host: str, name: str, command: list[str]) -> None:
        """Start a daemon on a host, as nobody's child. `name` is that of its log."""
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
        about = (str(self.folder), node, address, mac, self._address(CONTROL))
        self._spawn(node, node, ["sh", "-c", config.NODE, "sh", *about])

    def _address(self, host: str) -> str:
        return self.network.address(self.shape.subnet, host)

    def _stop(self, grace: float) -> None:
        """Pods go with their nodes, as in a power cut: nothing in them outlives the folder."""
        own = [process for process in self.processes() if process.role != "watcher"]
        processes.send([process for process in own if process.role == "init"], signal.SIGKILL, wait=20.0)
        if left := processes.end(self.processes, time.monotonic() + 20):
            raise LaunchError(f"these processes cannot be killed: {', '.join(map(str, left))}")
        self.network.remove()
        for group in _groups(self.folder):
            for inner, _, _ in os.walk(group, topdown=False):
                with suppress(OSError):
                    os.rmdir(inner)

    # -- nodes

    def kill_node(self, node: str) -> None:
        """The node dies with all its pods, and answers nobody."""
        self._check_node(node)
        self.network.cut(node)
        processes.send(self.processes(node), signal.SIGKILL, wait=20.0)

    def revive_node(self, node: str) -> None:
        """The node boots again; returns when it is ready."""
        self._check_node(node)
        if self.processes(node):
            raise UsageError(f"{node} is alive", hint=f"`… kill-node {node}` first")
        self.network.heal(node)
        began = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        self._boot(node)
        self._await(lambda: self._ready_since(node) >= began, time.monotonic() + self.START_SECONDS, node)
        self._pretend_gpus(node)

    def cut(self, node: str) -> None:
        """The node and its pods lose their network, and live on."""
        self._check_node(node)
        self.network.cut(node)

    def heal(self, node: str) -> None:
        self._check_node(node)
        self.network.heal(node)

    def processes_of(self, pod: str, namespace: str = "default") -> list[Process]:
        """What runs in the containers of a pod, the first process first."""
        status = self.api(f"/api/v1/namespaces/{namespace}/pods/{pod}")["status"]
        ids = [one["containerID"].rpartition("/")[2] for one in status["containerStatuses"] if "containerID" in one]
        return [process for process in self.processes() if any(name in _group_of(process.pid) for name in ids)]

    def restart_api_server(self) -> None:
        """It dies, and with it all watches; what it has stored is there again. Returns when it answers."""
        server = [process for process in self.processes(CONTROL) if process.name == "kube-apiserver"]
        processes.send(server, signal.SIGKILL, wait=20.0)
        command = config.daemons(self.folder, self.shape, self._address(CONTROL))["kube-apiserver"]
        self._spawn(CONTROL, "kube-apiserver", command)
        self._await(lambda: self._answers("/readyz"), time.monotonic() + self.START_SECONDS, "kube-apiserver")

    def states(self) -> dict[str, str]:
        """Ready, NotReady or Unknown for each node that has joined; empty when the API server is silent."""
        try:
            found = self.api("/api/v1/nodes")["items"]
        except OSError:
            return {}
        return {node["metadata"]["name"]: _state(node) for node in found}

    def _ready_since(self, node: str) -> str:
        """When the node last said that it is ready; empty when that was something else."""
        conditions = self.api(f"/api/v1/nodes/{node}")["status"]["conditions"]
        said = [item["lastHeartbeatTime"] for item in conditions if (item["type"], item["status"]) == ("Ready", "True")]
        return said[0] if said else ""

    def _check_node(self, node: str) -> None:
        if node not in self.nodes:
            raise UsageError(f"no node {node!r} here", hint=f"there are {', '.join(self.nodes)}")

    def _pretend_gpus(self, node: str) -> None:
        """A node forgets them whenever it boots."""
        if not self.shape.gpus:
            return
        count = {config.GPU: str(self.shape.gpus)}
        patch = {"status": {"capacity": count, "allocatable": count}}
        self.api(f"/api/v1/nodes/{node}/status", patch, "PATCH")

    # -- the API

    def api(self, path: str, body: dict[str, Any] | None = None, method: str = "") -> dict[str, Any]:
        """An answer of the API server, asked as its administrator. Raises urllib's HTTPError, an OSError."""
        try:
            with self.ask(path, body, method) as answer:
                text = answer.read()
        except HTTPError as error:
            error.add_note(error.read().decode(errors="replace"))
            raise
        found: dict[str, Any] = json.loads(text) if text.startswith(b"{") else {}
        return found

    def ask(self, path: str, body: dict[str, Any] | None = None, method: str = "", user: str = "") -> HTTPResponse:
        """The same as a response that is still to be read, such as that of a watch. `user`: in whose name."""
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
        answer: HTTPResponse = urllib.request.urlopen(request, timeout=ANSWER_SECONDS, context=context)
        return answer

    def _answers(self, path: str) -> bool:
        try:
            self.api(path)
        except OSError:
            return False
        return True

    def claim(self, name: str, folder: Path, namespace: str = "default") -> None:
        """A ReadWriteMany claim of this name, bound to a folder of this machine."""
        size, volume = {"storage": "1Gi"}, f"{namespace}-{name}"
        common = {"accessModes": ["ReadWriteMany"], "storageClassName": ""}
        target = {"hostPath": {"path": str(folder)}, "claimRef": {"name": name, "namespace": namespace}}
        self.api(
            "/api/v1/persistentvolumes",
            {"metadata": {"name": volume}, "spec": {**common, **target, "capacity": size}},
        )
        self.api(
            f"/api/v1/namespaces/{namespace}/persistentvolumeclaims",
            {"metadata": {"name": name}, "spec": {**common, "volumeName": volume, "resources": {"requests": size}}},
        )


def _state(node: dict[str, Any]) -> str:
    found = {item["type"]: item["status"] for item in node["status"].get("conditions", [])}
    return {"True": "Ready", "False": "NotReady"}.get(found.get("Ready", ""), "Unknown")


def _group_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cgroup").read_text()
    except OSError:
        return ""


def _groups(folder: Path) -> list[Path]:
    """The control group of the pods, in each hierarchy that there is."""
    tops = [CGROUPS] if (CGROUPS / "cgroup.controllers").exists() else CGROUPS.iterdir()
    return [top / config.cgroup(folder) for top in tops if not top.is_symlink()]

"""The addresses, daemon command lines and configuration files of the test Kubernetes cluster.

The directory contains devcluster.json (the shape; it also marks the directory as a cluster), control/ (keys and the API
server's certificate), kubeconfig, image.tar, log/, runs/ (the shared volume) and each node's /var/lib. YAML files are
written as JSON.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from slurm_ft.errors import UsageError
from slurm_ft.testing import devcluster_config
from slurm_ft.testing.devcluster_network import BLOCK, cluster_id
from slurm_ft.util import secrets
from tests.support import images

PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
FROM_DEBIAN = ("etcd", "containerd", "ctr", "runc", "openssl")
CNI = Path("/usr/lib/cni")
PACKAGES = "apt-get install etcd-server containerd runc containernetworking-plugins openssl iproute2 iptables"
CONTROL = "control"
CLAIM = "runs"
SERVICES = "198.19"
"""The service IP range, the other half of RFC 2544's test block. Pods reach the API server through it."""
ADDRESSES_PER_NODE = 32
MAX_NODES = 256 // ADDRESSES_PER_NODE - 1
GPU = "amd.com/gpu"

SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
"""Sysctls that kubelet would set machine-wide. Nodes see bind-mounted files instead, so the machine is unaffected."""

START_CONTAINERD = """\
containerd --config "$folder/containerd.toml" &
until ctr --connect-timeout 60s version >/dev/null; do kill -0 $! || exit; sleep 0.1; done"""
"""ctr waits for a missing socket, but fails at once on one that exists and does not listen yet."""

NODE = f"""\
set -e
folder=$1 host=$2 address=$3 mac=$4 gateway=$5
mount -t proc proc /proc
mount --make-rshared /
cd "$folder/sysctl"
for name in */* */*/*; do [ ! -f "$name" ] || mount --bind "$name" "/proc/sys/$name"; done
mount -t tmpfs tmpfs /run
mount --bind "$folder/$host" /var/lib
mount --bind "$folder/$host/log" /var/log
rm -rf /var/lib/cni
ip link delete cni0 2>/dev/null || true
ip addr flush dev eth0
ip link add cni0 address "$mac" type bridge
ip link set eth0 master cni0
ip addr add "$address/24" dev cni0
ip link set cni0 up
ip route add default via "$gateway"
{START_CONTAINERD}
ctr --connect-timeout 60s --namespace k8s.io images import "$folder/image.tar"
exec kubelet --config="$folder/kubelet.json" --kubeconfig="$folder/kubeconfig" --node-ip="$address"
"""
"""A node's boot script: mounts a private /proc and /var/lib, and bridges its pods onto the node network."""

CONTAINERD = """\
version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{image}"
  # Root may lack the right to lower these.
  restrict_oom_score_adj = true
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{cni}"
    conf_dir = "/var/lib/net.d"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    base_runtime_spec = "{folder}/container.json"
"""


@dataclass(frozen=True)
class Shape:
    """The cluster's size. `gpus` is the number of fake amd.com/gpu devices per node."""

    nodes: int = 2
    gpus: int = 0
    subnet: int = 0

    def __post_init__(self) -> None:
        if not 1 <= self.nodes <= MAX_NODES:
            raise UsageError(f"invalid --nodes {self.nodes}", hint=f"there can be 1 to {MAX_NODES}")
        if self.gpus < 0:
            raise UsageError(f"invalid --gpus {self.gpus}", hint="0 or more")

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(f"node{number}" for number in range(1, self.nodes + 1))


def check_machine() -> None:
    """Raises LaunchError if a required program is missing."""
    devcluster_config.find_programs((*FROM_DEBIAN, str(CNI / "bridge")), hint=f"`{PACKAGES}`")
    hint = "in a clone of slurm-ft, `PATH=$PATH:$(scripts/dev/kubernetes_test --only-fetch)` fetches them"
    devcluster_config.find_programs(PROGRAMS, hint=hint)


def pod_range(subnet: int, node: int) -> tuple[str, str]:
    """Returns the first and last pod address of a node. Nodes count from 1."""
    first = node * ADDRESSES_PER_NODE
    return f"{BLOCK}.{subnet}.{first}", f"{BLOCK}.{subnet}.{min(first + ADDRESSES_PER_NODE - 1, 254)}"


def service_address(subnet: int) -> str:
    """Returns the API server's address for pods: by convention, the first of the service range."""
    return f"{SERVICES}.{subnet}.1"


def cgroup(folder: Path) -> str:
    """Returns the parent cgroup of all pods."""
    return f"sft-{cluster_id(folder)}"


def write_files(folder: Path, shape: Shape, address: str) -> None:
    """Writes the cluster's files, replacing those of an earlier cluster. `address` is the API server's address."""
    devcluster_config.clear_folder(folder)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    folder.chmod(0o700)
    (folder / devcluster_config.MARKER).write_text(json.dumps({"kubernetes": asdict(shape)}) + "\n")
    for name in ("log", CONTROL, *shape.names):
        (folder / name).mkdir()
    (folder / CLAIM).mkdir()
    (folder / CLAIM).chmod(0o1777)
    _write_keys(folder, address)
    image = images.archive(folder / "image.tar")
    (folder / "containerd.toml").write_text(CONTAINERD.format(image=image, folder=folder, cni=CNI))
    (folder / "container.json").write_text(json.dumps(container()))
    (folder / "kubelet.json").write_text(json.dumps(kubelet(folder)))
    (folder / "resolv.conf").touch()
    for setting, value in SYSCTLS.items():
        (folder / "sysctl" / setting).parent.mkdir(parents=True, exist_ok=True)
        (folder / "sysctl" / setting).write_text(f"{value}\n")
    for number, name in enumerate(shape.names, 1):
        (folder / name / "log").mkdir()
        (folder / name / "net.d").mkdir()
        network = json.dumps(pod_network(shape.subnet, number, address))
        (folder / name / "net.d" / "pods.conflist").write_text(network)


def read_shape(folder: Path) -> Shape:
    try:
        return Shape(**json.loads((folder / devcluster_config.MARKER).read_text())["kubernetes"])
    except (OSError, ValueError, KeyError, TypeError):
        raise UsageError(f"no Kubernetes in {folder}", hint="start one: `… up`, or name it with --folder") from None


def _write_keys(folder: Path, address: str) -> None:
    """Writes the admin token, the service account signing key and the kubeconfig.

    The API server creates a self-signed certificate at startup.
    """
    token = secrets.token_hex(16)
    (folder / CONTROL / "tokens.csv").write_text(f'{token},admin,admin,"system:masters"\n')
    key = folder / CONTROL / "accounts.key"
    command = ["openssl", "ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", str(key)]
    subprocess.run(command, check=True, capture_output=True, timeout=60)
    server = {"server": f"https://{address}", "certificate-authority": str(certificate(folder))}
    content = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "local", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin"}}],
        "current-context": "local",
    }
    (folder / "kubeconfig").write_text(json.dumps(content, indent=1) + "\n")


def certificate(folder: Path) -> Path:
    return folder / CONTROL / "apiserver.crt"


def daemons(folder: Path, shape: Shape, address: str) -> dict[str, list[str]]:
    """The command lines of the control plane."""
    keys = folder / CONTROL
    kubeconfig = f"--kubeconfig={folder / 'kubeconfig'}"
    accounts = keys / "accounts.key"
    return {
        "etcd": ["etcd", f"--data-dir={folder / CONTROL / 'etcd'}", "--logger=zap", "--log-level=warn"],
        "kube-apiserver": [
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--secure-port=443",
            f"--advertise-address={address}",
            f"--cert-dir={keys}",
            f"--service-cluster-ip-range={SERVICES}.{shape.subnet}.0/24",
            f"--token-auth-file={keys / 'tokens.csv'}",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={accounts}",
            f"--service-account-signing-key-file={accounts}",
            "--kubelet-preferred-address-types=InternalIP",
        ],
        "kube-controller-manager": [
            "kube-controller-manager",
            kubeconfig,
            "--leader-elect=false",
            "--use-service-account-credentials=false",
            f"--service-account-private-key-file={accounts}",
            f"--root-ca-file={certificate(folder)}",
            "--node-monitor-period=1s",
            "--node-monitor-grace-period=10s",
        ],
        "kube-scheduler": ["kube-scheduler", kubeconfig, "--leader-elect=false"],
    }


def kubelet(folder: Path) -> dict[str, Any]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        # Only the machine and the cluster itself reach a node.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupDriver": "cgroupfs",
        "cgroupRoot": f"/{cgroup(folder)}",
        "failCgroupV1": False,
        "failSwapOn": False,
        "oomScoreAdj": 0,
        "resolvConf": str(folder / "resolv.conf"),
        "nodeLeaseDurationSeconds": 8,
        # Never evict pods or images because this machine's disk is full.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "0%", "nodefs.inodesFree": "0%", "imagefs.available": "0%"},
    }


def pod_network(subnet: int, node: int, gateway: str) -> dict[str, Any]:
    first, last = pod_range(subnet, node)
    addresses = {"subnet": f"{BLOCK}.{subnet}.0/24", "rangeStart": first, "rangeEnd": last, "gateway": gateway}
    ipam = {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": "0.0.0.0/0"}]}
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "ipam": ipam}]}


def container() -> dict[str, Any]:
    """Returns the base OCI spec: containerd's defaults plus mounts for this machine's Python."""
    result = subprocess.run(["ctr", "oci", "spec"], check=True, capture_output=True, timeout=60)
    spec: dict[str, Any] = json.loads(result.stdout)
    spec["mounts"] += [
        {"destination": path, "source": path, "type": "bind", "options": ["rbind", "ro"]} for path in _bind_paths()
    ]
    return spec


def _bind_paths() -> Iterator[str]:
    yield from (bind.split(":")[0] for bind in images.binds())
    if not images.CHECKOUT.is_relative_to(sys.prefix):
        yield os.fspath(images.CHECKOUT)

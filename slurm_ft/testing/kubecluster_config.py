"""What a pretended Kubernetes is made of, as text: its shape, its addresses, its daemons' command lines and files.

The folder holds everything: devcluster.json (the shape; its presence says that the folder is ours), control/ (keys and
the certificate of the API server), kubeconfig, image.tar, log/, runs/ (the volume), and for each node a folder that is
its /var/lib. All files are JSON, which is YAML too.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from slurm_ft.errors import LaunchError, UsageError
from slurm_ft.testing import devcluster_config, images
from slurm_ft.testing.devcluster_network import BLOCK, cluster_id

PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubelet")
FROM_DEBIAN = ("etcd", "containerd", "ctr", "runc", "openssl")
CNI = Path("/usr/lib/cni")
PACKAGES = "apt-get install etcd-server containerd runc containernetworking-plugins openssl iproute2 iptables"
CONTROL = "control"
CLAIM = "runs"
SERVICES = "198.19"
"""The other half of the block for testing networks: there the API server has a second address, for pods."""
ADDRESSES_A_NODE = 32
MAX_NODES = 256 // ADDRESSES_A_NODE - 1
GPU = "amd.com/gpu"

SYSCTLS = {
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "kernel/keys/root_maxkeys": 1000000,
    "kernel/keys/root_maxbytes": 25000000,
}
"""What kubelet sets for the whole machine. Each node finds them set, and the machine keeps its own."""

NODE = """\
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
containerd --config "$folder/containerd.toml" &
ctr --connect-timeout 60s --namespace k8s.io images import "$folder/image.tar"
exec kubelet --config="$folder/kubelet.json" --kubeconfig="$folder/kubeconfig" --node-ip="$address"
"""
"""A node boots: its own process numbers, mounts and /var/lib; its pods join the network that it is on itself."""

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
    """What the cluster looks like. `gpus`: pretended ones of each node, as amd.com/gpu."""

    nodes: int = 2
    gpus: int = 0
    subnet: int = 0

    def __post_init__(self) -> None:
        if not 1 <= self.nodes <= MAX_NODES:
            raise UsageError(f"--nodes {self.nodes}", hint=f"there can be 1 to {MAX_NODES}")
        if self.gpus < 0:
            raise UsageError(f"--gpus {self.gpus}", hint="0 or more")

    @property
    def names(self) -> tuple[str, ...]:
        return tuple(f"node{number}" for number in range(1, self.nodes + 1))


def check_machine() -> None:
    """Raise when a program is missing."""
    try:
        devcluster_config.find_programs(FROM_DEBIAN)
        missing = "" if (CNI / "bridge").exists() else f"{CNI}/bridge"
    except LaunchError as error:
        missing = error.message.rpartition(": ")[2]
    if missing:
        raise LaunchError(f"not installed on this machine: {missing}", hint=f"`{PACKAGES}`")
    try:
        devcluster_config.find_programs(PROGRAMS)
    except LaunchError as error:
        hint = "`PATH=$PATH:$(scripts/kubernetes_test --only-fetch)` fetches them"
        raise LaunchError(error.message, hint=hint) from None


def pod_range(subnet: int, node: int) -> tuple[str, str]:
    """First and last address of the pods on the node of this number, which begins at 1."""
    first = node * ADDRESSES_A_NODE
    return f"{BLOCK}.{subnet}.{first}", f"{BLOCK}.{subnet}.{min(first + ADDRESSES_A_NODE - 1, 254)}"


def service_address(subnet: int) -> str:
    """Where pods find the API server: the first address of the range of services, as in each Kubernetes."""
    return f"{SERVICES}.{subnet}.1"


def cgroup(folder: Path) -> str:
    """Below this group are those of all pods."""
    return f"sft-{cluster_id(folder)}"


def write_files(folder: Path, shape: Shape, address: str) -> None:
    """Fill the folder, throwing away what an earlier cluster left in it. `address`: the API server's."""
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
    """The administrator's token, the key that signs those of service accounts, and the file that leads kubectl here.

    The API server makes its own certificate when it starts, which is its own authority."""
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
    keys, kubeconfig = folder / CONTROL, f"--kubeconfig={folder / 'kubeconfig'}"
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
        # The machine's disk is its owner's business.
        "imageGCHighThresholdPercent": 100,
        "evictionHard": {"nodefs.available": "0%", "nodefs.inodesFree": "0%", "imagefs.available": "0%"},
    }


def pod_network(subnet: int, node: int, gateway: str) -> dict[str, Any]:
    first, last = pod_range(subnet, node)
    addresses = {"subnet": f"{BLOCK}.{subnet}.0/24", "rangeStart": first, "rangeEnd": last, "gateway": gateway}
    ipam = {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": "0.0.0.0/0"}]}
    return {"cniVersion": "0.4.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "cni0", "ipam": ipam}]}


def container() -> dict[str, Any]:
    """What each container begins with: containerd's own settings, and this machine's Python, which the image lacks."""
    done = subprocess.run(["ctr", "oci", "spec"], check=True, capture_output=True, timeout=60)
    spec: dict[str, Any] = json.loads(done.stdout)
    spec["mounts"] += [
        {"destination": place, "source": place, "type": "bind", "options": ["rbind", "ro"]} for place in _bound()
    ]
    return spec


def _bound() -> Iterator[str]:
    yield from (bind.split(":")[0] for bind in images.binds())
    if not images.CHECKOUT.is_relative_to(sys.prefix):
        yield os.fspath(images.CHECKOUT)

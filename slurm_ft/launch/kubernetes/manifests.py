"""Builds a run's Kubernetes manifests: a Job for the head, Secrets with shared files, and one pod per agent.

Every pod starts from the user's template, so security contexts, tolerations, node selectors and sidecars all work.
`submit` builds the agent pod once and stores it in the run's Secret. The controller adds each pod's name and command.
"""

from __future__ import annotations

import base64
import copy
import os
import posixpath
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import Any

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.slurm.units import parse_memory

Manifest = dict[str, Any]

APP_NAME = "slurm-ft"
"""The name of the slurm-ft container, and of the ServiceAccount, Role and RoleBinding that all runs share."""
RUN = "slurm-ft/run"
STEP = "slurm-ft/step"
HOST = "slurm-ft/host"
"""The keys of the labels that identify a pod's run, job step and logical node."""
HEAD = "head"
"""The value of the STEP label on head pods."""
EPOCH = "slurm-ft/epoch"
"""The key of the label with the lease epoch of a replacement head. The Job's own pods do not have it."""
MAY_EXIT = "slurm-ft/may-exit"
"""The key of the label that the controller puts on an evicted pod once it no longer needs the pod's ranks."""
CANCELLED = "slurm-ft/cancelled"
"""The key of the label that the controller puts on a pod before it deletes the pod with its whole grace period."""
IS_HEAD = "slurm-ft/is-head"
"""The key of the label that exempts head pods from the placement rules of the training pods."""
KILL_GRACE = 1
"""The shortest grace period with which a pod stays listed until its node has confirmed the exit."""
JOB_UID = "JOB_UID"
SECRET_UID = "RUN_SECRET_UID"
"""The environment variables with the UIDs of the Job and the Secret, which own the run's pods."""
POD_NAME = "RUN_POD_NAME"
NODE_NAME = "RUN_NODE_NAME"
"""The environment variables with the names of the pod and its node."""
POD_FILE = "pod.json"
HEAD_FILE = "head.json"
SPEC_FILE = "run.json"
REQUIREMENTS_FILE = "requirements.txt"
PACKAGE_DIR = "/etc/slurm-ft-package"
"""Where kubernetes_head.sh finds the parts of slurm-ft's archive."""
KILLED_EXIT_CODES = (137, 143)
"""Exit codes of a killed or evicted head, which the Job replaces. Any other exit code ends the Job."""
BASIC_RESOURCES = ("cpu", "memory", "ephemeral-storage")
NETWORK_ANNOTATIONS = (
    "k8s.v1.cni.cncf.io/networks",
    "networking.gke.io/interfaces",
    "networking.gke.io/default-interface",
)
"""The annotations with which Multus and GKE attach RDMA networks. They fail in a pod without the cards."""
REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED = "preferredDuringSchedulingIgnoredDuringExecution"
POD_AFFINITIES = ("podAffinity", "podAntiAffinity")
TERMINATION_LOG = "/dev/termination-log"
"""The kubelet copies this file into the status of a container that has exited."""
LONG_GRACE = 1800
"""Seconds that cover the wait for a sync step and the checkpoint of a large model."""
BACKOFF_LIMIT = 1_000
MAX_NAME_LENGTH = 35
"""How many characters of a run's name go into pod names, which are limited to 63."""
TEMPORARY_SOURCES = frozenset({"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"})
"""The kinds of volume that are deleted with their pod. `hostPath` is not among them, since sites mount Lustre so."""


@dataclass(frozen=True)
class PodOptions:
    """The user's choices for pods: image, (claim, mount path) pairs, resource limits and pod template.

    `grace` is the shortest grace period in seconds, and `hosts` the number of agent pods that the head supervises.
    """

    image: str = ""
    volumes: tuple[tuple[str, str], ...] = ()
    gpus: int = 0
    gpu_resource: str = "amd.com/gpu"
    cpus: int = 0
    memory: str = ""
    template: Mapping[str, Any] | None = None
    head_cpus: float = 0.0
    head_memory: str = ""
    grace: int = 120
    hosts: int = 1


def object_name(text: str) -> str:
    """Converts `text` to a valid Kubernetes object name."""
    return re.sub(r"[^a-z0-9-]+", "-", text.lower()).strip("-")[:MAX_NAME_LENGTH].strip("-") or "run"


def parse_volume(text: str) -> tuple[str, str]:
    """Parses `CLAIM:/PATH` into (claim, path). Raises UsageError."""
    claim, colon, path = text.partition(":")
    if not claim or not colon or not path.startswith("/"):
        raise UsageError(f"invalid --volume `{text}`", "write CLAIM:/PATH, as in --volume runs:/runs")
    return claim, path.rstrip("/") or "/"


def memory_quantity(text: str) -> str:
    """Converts a --mem value to a Kubernetes quantity, or to '' for 0, which means no limit. Raises UsageError."""
    size = parse_memory(text)
    if not size:
        return ""
    for unit, factor in (("Ti", 2**40), ("Gi", 2**30), ("Mi", 2**20), ("Ki", 2**10)):
        if size % factor == 0:
            return f"{size // factor}{unit}"
    return str(size)


def base_pod(options: PodOptions, run: str, account: str) -> Manifest:
    """Returns the user's template with the additions that head and agent pods both need.

    Agents get the head's permissions, because they start a new head during a failover. Raises UsageError if the
    template is incompatible.
    """
    pod: Manifest = copy.deepcopy(dict(options.template or {}))
    pod |= {"apiVersion": "v1", "kind": "Pod"}
    metadata = pod.setdefault("metadata", {})
    metadata["labels"] = {**(metadata.get("labels") or {}), "app.kubernetes.io/name": APP_NAME, RUN: run}
    spec = pod.setdefault("spec", {})
    if spec.get("shareProcessNamespace"):
        raise UsageError("the pod template sets shareProcessNamespace", "remove it: slurm-ft must run as PID 1")
    spec |= {"restartPolicy": "Never", "enableServiceLinks": False}
    spec["terminationGracePeriodSeconds"] = _grace_period(spec, options.grace)
    spec |= {"serviceAccountName": account, "automountServiceAccountToken": True}
    main = container(pod)
    if options.image:
        main["image"] = options.image
    if not main.get("image"):
        raise UsageError("no container image is specified", "pass --image IMAGE, or set one in the pod template")
    _mount(pod, "slurm-ft-run", {"secret": {"secretName": run, "defaultMode": 0o444}}, SECRET_DIR)
    # The default size of 64 MB is too small for data loaders.
    if "/dev/shm" not in {mount["mountPath"] for mount in main["volumeMounts"]}:
        _mount(pod, "slurm-ft-shm", {"emptyDir": {"medium": "Memory"}}, "/dev/shm")
    for number, (claim, path) in enumerate(options.volumes):
        _mount(pod, f"slurm-ft-{number}", {"persistentVolumeClaim": {"claimName": claim}}, path)
    for name, path in ((env.ADDRESS, "status.podIP"), (POD_NAME, "metadata.name"), (NODE_NAME, "spec.nodeName")):
        _set_default_env(main, name, {"valueFrom": {"fieldRef": {"fieldPath": path}}})
    _set_default_env(main, env.IN_POD, {"value": "1"})
    if level := os.environ.get(env.LOG_LEVEL):  # pods do not inherit the environment
        _set_default_env(main, env.LOG_LEVEL, {"value": literal(level)})
    return pod


def _grace_period(spec: Manifest, minimum: int) -> int:
    """Returns the seconds between SIGTERM and SIGKILL.

    slurm-ft exits as soon as it has saved, so a long period costs nothing, unless a sidecar ignores SIGTERM.
    """
    native_sidecars = any(item.get("restartPolicy") == "Always" for item in spec.get("initContainers", ()))
    default = 0 if native_sidecars or len(spec.get("containers") or ()) > 1 else LONG_GRACE
    given = spec.get("terminationGracePeriodSeconds")
    return max(minimum, given if isinstance(given, int) else default)


def literal(text: str) -> str:
    """Escapes text for a container's command or environment, where Kubernetes expands `$(NAME)` and `$$`."""
    return text.replace("$", "$$")


def container(pod: Manifest) -> Manifest:
    """Returns the pod's container named `slurm-ft`. If there is none, the first container gets that name."""
    containers: list[Manifest] = pod["spec"].setdefault("containers", None) or [{}]
    pod["spec"]["containers"] = containers
    main = next((item for item in containers if item.get("name") == APP_NAME), containers[0])
    main["name"] = APP_NAME
    return main


def _mount(pod: Manifest, name: str, source: Manifest, path: str) -> None:
    pod["spec"].setdefault("volumes", []).append({"name": name, **source})
    container(pod).setdefault("volumeMounts", []).append({"name": name, "mountPath": path})


def mount_package(pod: Manifest, secrets: Sequence[Manifest]) -> None:
    """Mounts the files of all `secrets` in PACKAGE_DIR."""
    sources = [{"secret": {"name": manifest["metadata"]["name"]}} for manifest in secrets]
    _mount(pod, "slurm-ft-package", {"projected": {"sources": sources, "defaultMode": 0o444}}, PACKAGE_DIR)


def is_persistent(pod: Manifest, path: str) -> bool:
    """Returns whether `path` is on a volume that outlasts the pod.

    Only the container runtime knows an image's working directory, so a relative path needs a `workingDir` to pass.
    """
    main = container(pod)
    location = PurePosixPath(posixpath.normpath(posixpath.join(main.get("workingDir", ""), path)))
    mounts = [mount for mount in main["volumeMounts"] if location.is_relative_to(mount["mountPath"])]
    if not mounts:
        return False
    innermost = max(mounts, key=lambda mount: len(mount["mountPath"]))
    sources = (volume.keys() - {"name"} for volume in pod["spec"]["volumes"] if volume["name"] == innermost["name"])
    # A volume without a source is an emptyDir.
    return any(source - TEMPORARY_SOURCES for source in sources)


def _set_default_env(main: Manifest, name: str, value: Manifest) -> None:
    """Sets an environment variable in the container, unless the template already sets it."""
    variables = main.setdefault("env", [])
    if not any(item.get("name") == name for item in variables):
        variables.append({"name": name, **value})


def agent_pod(options: PodOptions, run: str, account: str) -> Manifest:
    """Returns the manifest that all agent pods share, without a name or a command."""
    pod = base_pod(options, run, account)
    requested = {options.gpu_resource: options.gpus, "cpu": options.cpus, "memory": options.memory}
    limits = {name: str(value) for name, value in requested.items() if value}
    for name, amount in limits.items():
        _set_limit(container(pod).setdefault("resources", {}), name, amount)
    for selector in _placement_selectors(pod["spec"]):
        # Otherwise the head would keep a training pod off its node. It needs its labels, as for a NetworkPolicy.
        selector.setdefault("matchExpressions", []).append({"key": IS_HEAD, "operator": "DoesNotExist"})
    return pod


def _set_limit(resources: Manifest, name: str, amount: str) -> None:
    """Sets a container's limit. A request that was equal to the limit stays equal to it."""
    limits = resources.setdefault("limits", {})
    requests = resources.get("requests", {})
    if name in requests and str(requests[name]) == str(limits.get(name)):
        requests[name] = amount
    limits[name] = amount


def _placement_selectors(spec: Manifest) -> list[Manifest]:
    """Returns the label selectors of the rules that place a pod relative to other pods."""
    rules = list(spec.get("topologySpreadConstraints", ()))
    for kind in POD_AFFINITIES:
        affinity = spec.get("affinity", {}).get(kind, {})
        rules += affinity.get(REQUIRED, ())
        rules += [term.get("podAffinityTerm", {}) for term in affinity.get(PREFERRED, ())]
    return [rule["labelSelector"] for rule in rules if "labelSelector" in rule]


def head_pod(options: PodOptions, run: str, account: str) -> Manifest:
    """Returns the manifest that all head pods share: the template without its devices and its other containers.

    Those containers would keep the Job from finishing. Init containers stay, because they may prepare a volume.
    """
    pod = base_pod(options, run, account)
    spec = pod["spec"]
    main = container(pod)
    spec["containers"] = [main]
    pod["metadata"]["labels"][IS_HEAD] = "true"
    main["terminationMessagePath"] = TERMINATION_LOG
    _remove_node_claims(pod)
    spec.pop("resources", None)
    spec.pop("resourceClaims", None)
    devices = {options.gpu_resource} if options.gpus else set()
    for item in (main, *spec.get("initContainers", ())):
        devices |= _remove_devices(item.get("resources", {}))
    for volume in spec["volumes"]:
        if str(volume.get("emptyDir", {}).get("medium")).startswith("HugePages"):  # invalid without their resource
            volume["emptyDir"] = {}
    # Clusters add these tolerations only to pods that request the device, but the template may select such nodes.
    spec.setdefault("tolerations", []).extend(
        {"key": name, "operator": "Exists", "effect": "NoSchedule"} for name in sorted(devices)
    )
    main["resources"] = _head_resources(options)
    return pod


def _remove_node_claims(pod: Manifest) -> None:
    """Removes what would reserve a node or its RDMA networks for the head.

    Node selectors and node affinity stay, because the volume or the image may not work on other nodes.
    """
    spec = pod["spec"]
    for name in NETWORK_ANNOTATIONS:
        pod["metadata"].get("annotations", {}).pop(name, None)
    for kind in POD_AFFINITIES:
        spec.get("affinity", {}).pop(kind, None)
    spec.pop("topologySpreadConstraints", None)
    # A node has each host port only once. The probes would ask a program that does not run here.
    for name in ("ports", "startupProbe", "readinessProbe", "livenessProbe"):
        container(pod).pop(name, None)
    for sidecar in spec.get("initContainers", ()):
        for port in sidecar.get("ports", ()):
            port.pop("hostPort", None)


def _remove_devices(resources: Manifest) -> set[str]:
    """Reduces a container's resources to BASIC_RESOURCES, and returns the names of the others."""
    resources.pop("claims", None)
    devices = set()
    for amounts in (resources.get("limits", {}), resources.get("requests", {})):
        for name in amounts.keys() - BASIC_RESOURCES:
            devices.add(name)
            del amounts[name]
    return devices


def _head_resources(options: PodOptions) -> Manifest:
    """Returns both requests and limits, because a quota on either rejects pods that lack them."""
    mebibytes = 768 + 2 * options.hosts
    requests = {"cpu": f"{min(250 + 2 * options.hosts, 2000)}m", "memory": f"{mebibytes}Mi"}
    limits = {"cpu": "2", "memory": f"{4 * mebibytes}Mi"}
    given = {name: str(value) for name, value in (("cpu", options.head_cpus), ("memory", options.head_memory)) if value}
    return {"requests": requests | given, "limits": limits | given}


def set_owner_uid(pod: Manifest, variable: str, uid: str) -> None:
    """Passes JOB_UID or SECRET_UID to a pod, for the pods that it creates in turn."""
    _set_default_env(container(pod), variable, {"value": uid})


def step_pod(
    template: Mapping[str, Any], name: str, step: str, host: str, argv: Sequence[str], environ: Mapping[str, str]
) -> Manifest:
    """Returns the pod for one node of a job step. `environ` has the UIDs of its owners.

    `kubectl drain` evicts only pods that have a controller. That cannot be the Job, which disowns pods that it did not
    create, so it is the Secret. Deleting the Job deletes the Secret, and then the pod.
    """
    pod: Manifest = copy.deepcopy(dict(template))
    metadata = pod["metadata"]
    metadata["name"] = name
    metadata["labels"] = {**metadata["labels"], STEP: step, HOST: host}
    owners: dict[str, Manifest] = {
        JOB_UID: {"apiVersion": "batch/v1", "kind": "Job"},
        SECRET_UID: {"apiVersion": "v1", "kind": "Secret", "controller": True},
    }
    metadata["ownerReferences"] = []
    for variable, owner in owners.items():
        if uid := environ.get(variable):
            metadata["ownerReferences"].append({**owner, "name": metadata["labels"][RUN], "uid": uid})
            set_owner_uid(pod, variable, uid)
    container(pod)["command"] = [literal(argument) for argument in argv]
    container(pod).pop("args", None)
    return pod


def exclude_nodes(pod: Manifest, nodes: Collection[str]) -> None:
    """Keeps the pod off `nodes`. Selector terms are alternatives, so each of them gets the exclusion."""
    if nodes:
        required = _node_affinity(pod).setdefault(REQUIRED, {})
        required["nodeSelectorTerms"] = required.get("nodeSelectorTerms") or [{}]
        for term in required["nodeSelectorTerms"]:
            term.setdefault("matchFields", []).extend(_by_name("NotIn", nodes))


def avoid_nodes(pod: Manifest, nodes: Collection[str]) -> None:
    """Makes the scheduler prefer other nodes."""
    _prefer(pod, _by_name("NotIn", nodes))


def prefer_node(pod: Manifest, node: str) -> None:
    _prefer(pod, _by_name("In", [node]))


def _prefer(pod: Manifest, fields: list[Manifest]) -> None:
    if fields:
        _node_affinity(pod).setdefault(PREFERRED, []).append({"weight": 100, "preference": {"matchFields": fields}})


def _by_name(operator: str, nodes: Collection[str]) -> list[Manifest]:
    """Selects by name, since the hostname label differs from it on some clouds. A field takes only one value."""
    return [{"key": "metadata.name", "operator": operator, "values": [node]} for node in sorted(nodes)]


def _node_affinity(pod: Manifest) -> Manifest:
    affinity: Manifest = pod["spec"].setdefault("affinity", {}).setdefault("nodeAffinity", {})
    return affinity


def head_job(options: PodOptions, run: str, account: str, argv: Sequence[str]) -> Manifest:
    """Returns the Job that runs the head and restarts it until the run ends."""
    pod = head_pod(options, run, account)
    pod["metadata"]["labels"][STEP] = HEAD
    pod["spec"].setdefault("tolerations", []).extend(
        {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}
        for taint in ("not-ready", "unreachable")
    )
    main = container(pod)
    label = "metadata.labels['batch.kubernetes.io/controller-uid']"
    _set_default_env(main, JOB_UID, {"valueFrom": {"fieldRef": {"fieldPath": label}}})
    main["command"] = [literal(argument) for argument in argv]
    main.pop("args", None)
    final_exit_codes = {"containerName": APP_NAME, "operator": "NotIn", "values": list(KILLED_EXIT_CODES)}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": run, "labels": dict(pod["metadata"]["labels"])},
        "spec": {
            "backoffLimit": BACKOFF_LIMIT,
            "podFailurePolicy": {
                "rules": [
                    {"action": "FailJob", "onExitCodes": final_exit_codes},
                    {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                ]
            },
            "template": {"metadata": pod["metadata"], "spec": pod["spec"]},
        },
    }


def rbac_manifests(namespace: str) -> list[Manifest]:
    """Returns the RBAC objects that let a controller manage pods, read their logs and read Jobs in `namespace`."""
    common = {"metadata": {"name": APP_NAME, "namespace": namespace}}
    rules = [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch", "create", "patch", "delete"]},
        {"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]},
        {"apiGroups": ["batch"], "resources": ["jobs"], "verbs": ["get"]},
    ]
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": APP_NAME}
    subjects = [{"kind": "ServiceAccount", "name": APP_NAME, "namespace": namespace}]
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", **common},
        {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", **common, "rules": rules},
        {
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            **common,
            "roleRef": role,
            "subjects": subjects,
        },
    ]


def secret(run: str, files: Mapping[str, bytes], suffix: str = "") -> Manifest:
    """Returns a Secret with `files`, whose name is the run's followed by `suffix`."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": run + suffix, "labels": {"app.kubernetes.io/name": APP_NAME, RUN: run}},
        "immutable": True,
        "data": {name: base64.b64encode(content).decode() for name, content in files.items()},
    }

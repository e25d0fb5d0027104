"""Builds a run's Kubernetes manifests: a Job for the head, a Secret with shared files, and one pod per agent.

Every pod starts from the user's template, so security contexts, tolerations, node selectors and sidecars all work.
`submit` builds the agent pod once and stores it in the Secret. The controller adds each pod's name and command.
"""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from slurm_ft import env
from slurm_ft.errors import UsageError
from slurm_ft.launch.kubernetes.entry import SECRET_DIR
from slurm_ft.slurm.units import parse_memory

Manifest = dict[str, Any]

APP_NAME = "slurm-ft"
"""The name of the slurm-ft container, and of the ServiceAccount, Role and RoleBinding that all runs share."""
RUN, STEP, HOST = "slurm-ft/run", "slurm-ft/step", "slurm-ft/host"
"""The keys of the labels that identify a pod's run, job step and logical node."""
HEAD = "head"
"""The value of the STEP label on head pods."""
JOB_UID = "JOB_UID"
"""The environment variable with the UID of the Job that owns the run's pods."""
POD_FILE, HEAD_FILE, SPEC_FILE, PACKAGE_FILE, REQUIREMENTS_FILE = (
    "pod.json",
    "head.json",
    "run.json",
    "slurm_ft.tar.gz",
    "requirements.txt",
)
KILLED_EXIT_CODES = (137, 143)
"""Exit codes of a killed or evicted head, which the Job replaces. Any other exit code ends the Job."""
STOP_SECONDS = 45
"""Seconds between SIGTERM and SIGKILL for a pod. It exceeds the default of `Policy.stop_grace`."""
BACKOFF_LIMIT = 1_000
MAX_NAME_LENGTH = 35
"""How many characters of a run's name go into pod names, which are limited to 63."""


@dataclass(frozen=True)
class PodOptions:
    """The user's choices for pods: image, (claim, mount path) pairs, resource limits and pod template."""

    image: str = ""
    volumes: tuple[tuple[str, str], ...] = ()
    gpus: int = 0
    gpu_resource: str = "amd.com/gpu"
    cpus: int = 0
    memory: str = ""
    template: Mapping[str, Any] | None = None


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
    units = (("Ti", 2**40), ("Gi", 2**30), ("Mi", 2**20), ("Ki", 2**10), ("", 1))
    return next(f"{size // factor}{unit}" for unit, factor in units if size % factor == 0) if size else ""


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
    spec |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": STOP_SECONDS, "enableServiceLinks": False}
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
    _set_default_env(main, env.ADDRESS, {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
    if level := os.environ.get(env.LOG_LEVEL):  # pods do not inherit the environment
        _set_default_env(main, env.LOG_LEVEL, {"value": level})
    return pod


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
    if limits:
        container(pod).setdefault("resources", {}).setdefault("limits", {}).update(limits)
    return pod


def owner(job: str, environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the name and UID of the run's Job for an ownerReference, or {} if the UID is unknown."""
    uid = environ.get(JOB_UID, "")
    return {"name": job, "uid": uid} if uid else {}


def step_pod(
    template: Mapping[str, Any], name: str, step: str, host: str, argv: Sequence[str], job: Mapping[str, str]
) -> Manifest:
    """Returns the pod for one node of a job step. Deleting the run's `job` deletes the pod."""
    pod: Manifest = copy.deepcopy(dict(template))
    metadata = pod["metadata"]
    metadata["name"] = name
    metadata["labels"] = {**metadata["labels"], STEP: step, HOST: host}
    if job:
        metadata["ownerReferences"] = [{"apiVersion": "batch/v1", "kind": "Job", **job}]
        _set_default_env(container(pod), JOB_UID, {"value": job["uid"]})
    container(pod)["command"] = list(argv)
    container(pod).pop("args", None)
    return pod


def head_job(options: PodOptions, run: str, account: str, argv: Sequence[str]) -> Manifest:
    """Returns the Job that runs the head and restarts it until the run ends."""
    pod = base_pod(options, run, account)
    pod["metadata"]["labels"][STEP] = HEAD
    pod["spec"].setdefault("tolerations", []).extend(
        {"key": f"node.kubernetes.io/{taint}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}
        for taint in ("not-ready", "unreachable")
    )
    main = container(pod)
    label = "metadata.labels['batch.kubernetes.io/controller-uid']"
    _set_default_env(main, JOB_UID, {"valueFrom": {"fieldRef": {"fieldPath": label}}})
    main["command"] = list(argv)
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
    """Returns the RBAC objects that let a controller manage pods and read their logs in `namespace`."""
    common = {"metadata": {"name": APP_NAME, "namespace": namespace}}
    rules = [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch", "create", "patch", "delete"]},
        {"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]},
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


def secret(run: str, data: Mapping[str, str]) -> Manifest:
    """Returns the run's Secret. The values of `data` must be base64-encoded."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": run, "labels": {"app.kubernetes.io/name": APP_NAME, RUN: run}},
        "immutable": True,
        "data": dict(data),
    }

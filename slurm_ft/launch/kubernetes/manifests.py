"""What a run consists of on Kubernetes, as manifests: a Job for its head, a Secret with what the head and the agents
need, and a pod for each host of a step. Pure.

Every pod is made from the user's own template, to which we add what a run needs; so whatever Kubernetes has (security
context, tolerations, node selectors, sidecars) can be had. `submit` makes the agents' pod once and puts it into the
Secret; the controller gives it a name and a command.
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

Manifest = dict[str, Any]

APP_NAME = "slurm-ft"
"""The name of our container in a pod, and of what all runs of a namespace share."""
RUN, STEP, HOST = "slurm-ft/run", "slurm-ft/step", "slurm-ft/host"
"""Labels."""
HEAD = "head"
"""The step of heads."""
JOB_UID = "JOB_UID"
"""The variable that tells the head which Job its run's pods belong to."""
POD_FILE, HEAD_FILE, SPEC_FILE, PACKAGE_FILE, REQUIREMENTS_FILE = (
    "pod.json",
    "head.json",
    "run.json",
    "slurm_ft.tar.gz",
    "requirements.txt",
)
KILLED_EXIT_CODES = (137, 143)
"""Exit codes of a head that was killed, or whose pod is taken away: its Job makes another one. Any other says that the
run is over."""
STOP_SECONDS = 45
"""From TERM to KILL for a pod: more than a policy's `stop_grace`."""
BACKOFF_LIMIT = 1_000
MAX_NAME_LENGTH = 35
"""Letters of a run's name in those of its pods, which have 63 at most."""


@dataclass(frozen=True)
class PodOptions:
    """What was asked for: the image, claims with their places, and what each pod may use."""

    image: str = ""
    volumes: tuple[tuple[str, str], ...] = ()
    gpus: int = 0
    gpu_resource: str = "amd.com/gpu"
    cpus: int = 0
    memory: str = ""
    template: Mapping[str, Any] | None = None


def object_name(text: str) -> str:
    """A name as Kubernetes takes it."""
    return re.sub(r"[^a-z0-9-]+", "-", text.lower()).strip("-")[:MAX_NAME_LENGTH].strip("-") or "run"


def parse_volume(text: str) -> tuple[str, str]:
    """CLAIM:/PATH. Raises UsageError."""
    claim, colon, path = text.partition(":")
    if not claim or not colon or not path.startswith("/"):
        raise UsageError(f"--volume is `{text}`", "write CLAIM:/PATH, as in --volume runs:/runs")
    return claim, path.rstrip("/") or "/"


def parse_memory(text: str) -> str:
    """What sbatch takes for --mem, as Kubernetes writes it: a number alone is in MiB there, and in bytes here. Raises
    UsageError."""
    found = re.fullmatch(r"(\d+)([KMGT]?)i?B?", text.strip(), re.IGNORECASE)
    if not found:
        raise UsageError(f"--mem is `{text}`", "write it as in --mem 64G")
    return f"{found[1]}{found[2].upper() or 'M'}i"


def base_pod(wanted: PodOptions, run: str, account: str) -> Manifest:
    """What the pods of heads and agents have in common: the user's template with what a run needs. Agents have the
    rights of a head, since one of them may have to start one. Raises UsageError for a template that leaves no room for
    it."""
    made: Manifest = copy.deepcopy(dict(wanted.template or {}))
    made |= {"apiVersion": "v1", "kind": "Pod"}
    metadata = made.setdefault("metadata", {})
    metadata["labels"] = {**(metadata.get("labels") or {}), "app.kubernetes.io/name": APP_NAME, RUN: run}
    spec = made.setdefault("spec", {})
    if spec.get("shareProcessNamespace"):
        raise UsageError("the pod template has shareProcessNamespace", "leave it out: our process must be the first")
    spec |= {"restartPolicy": "Never", "terminationGracePeriodSeconds": STOP_SECONDS, "enableServiceLinks": False}
    spec |= {"serviceAccountName": account, "automountServiceAccountToken": True}
    ours = container(made)
    if wanted.image:
        ours["image"] = wanted.image
    if not ours.get("image"):
        raise UsageError("no image is named", "give --image IMAGE, or a template whose container has one")
    _mount(made, "slurm-ft-run", {"secret": {"secretName": run, "defaultMode": 0o444}}, SECRET_DIR)
    if "/dev/shm" not in {mount["mountPath"] for mount in ours["volumeMounts"]}:  # 64 MB is too little for data loaders
        _mount(made, "slurm-ft-shm", {"emptyDir": {"medium": "Memory"}}, "/dev/shm")
    for number, (claim, path) in enumerate(wanted.volumes):
        _mount(made, f"slurm-ft-{number}", {"persistentVolumeClaim": {"claimName": claim}}, path)
    _set_default_env(ours, env.ADDRESS, {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
    if level := os.environ.get(env.LOG_LEVEL):  # pods do not inherit the environment
        _set_default_env(ours, env.LOG_LEVEL, {"value": level})
    return made


def container(made: Manifest) -> Manifest:
    """Ours among the containers of a pod: the one of our name, else the first."""
    containers: list[Manifest] = made["spec"].setdefault("containers", None) or [{}]
    made["spec"]["containers"] = containers
    ours = next((each for each in containers if each.get("name") == APP_NAME), containers[0])
    ours["name"] = APP_NAME
    return ours


def _mount(made: Manifest, name: str, source: Manifest, path: str) -> None:
    made["spec"].setdefault("volumes", []).append({"name": name, **source})
    container(made).setdefault("volumeMounts", []).append({"name": name, "mountPath": path})


def _set_default_env(ours: Manifest, name: str, value: Manifest) -> None:
    """Set a variable, unless the template does."""
    variables = ours.setdefault("env", [])
    if not any(each.get("name") == name for each in variables):
        variables.append({"name": name, **value})


def agent_pod(wanted: PodOptions, run: str, account: str) -> Manifest:
    """The pod of every agent, without its name and command."""
    made = base_pod(wanted, run, account)
    asked = {wanted.gpu_resource: wanted.gpus, "cpu": wanted.cpus, "memory": wanted.memory}
    limits = {name: str(value) for name, value in asked.items() if value}
    if limits:
        container(made).setdefault("resources", {}).setdefault("limits", {}).update(limits)
    return made


def owner(job: str, surroundings: Mapping[str, str]) -> dict[str, str]:
    """The Job of the run around us, as its pods name it."""
    uid = surroundings.get(JOB_UID, "")
    return {"name": job, "uid": uid} if uid else {}


def step_pod(
    template: Mapping[str, Any], name: str, step: str, host: str, argv: Sequence[str], job: Mapping[str, str]
) -> Manifest:
    """The pod of one host of a step. It goes when the run's `job` is deleted."""
    made: Manifest = copy.deepcopy(dict(template))
    metadata = made["metadata"]
    metadata["name"] = name
    metadata["labels"] = {**metadata["labels"], STEP: step, HOST: host}
    if job:
        metadata["ownerReferences"] = [{"apiVersion": "batch/v1", "kind": "Job", **job}]
        _set_default_env(container(made), JOB_UID, {"value": job["uid"]})
    container(made)["command"] = list(argv)
    container(made).pop("args", None)
    return made


def head_job(wanted: PodOptions, run: str, account: str, argv: Sequence[str]) -> Manifest:
    """The Job that keeps the run's head alive, until the run is over."""
    made = base_pod(wanted, run, account)
    made["metadata"]["labels"][STEP] = HEAD
    made["spec"].setdefault("tolerations", []).extend(
        {"key": f"node.kubernetes.io/{trouble}", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 5}
        for trouble in ("not-ready", "unreachable")
    )
    ours = container(made)
    label = "metadata.labels['batch.kubernetes.io/controller-uid']"
    _set_default_env(ours, JOB_UID, {"valueFrom": {"fieldRef": {"fieldPath": label}}})
    ours["command"] = list(argv)
    ours.pop("args", None)
    ended = {"containerName": APP_NAME, "operator": "NotIn", "values": list(KILLED_EXIT_CODES)}
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": run, "labels": dict(made["metadata"]["labels"])},
        "spec": {
            "backoffLimit": BACKOFF_LIMIT,
            "podFailurePolicy": {
                "rules": [
                    {"action": "FailJob", "onExitCodes": ended},
                    {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget", "status": "True"}]},
                ]
            },
            "template": {"metadata": made["metadata"], "spec": made["spec"]},
        },
    }


def rbac_manifests(namespace: str) -> list[Manifest]:
    """What a controller may do: look after pods and read their logs, in one namespace."""
    about = {"metadata": {"name": APP_NAME, "namespace": namespace}}
    rules = [
        {"apiGroups": [""], "resources": ["pods"], "verbs": ["get", "list", "watch", "create", "patch", "delete"]},
        {"apiGroups": [""], "resources": ["pods/log"], "verbs": ["get"]},
    ]
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": APP_NAME}
    subjects = [{"kind": "ServiceAccount", "name": APP_NAME, "namespace": namespace}]
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", **about},
        {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", **about, "rules": rules},
        {
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "RoleBinding",
            **about,
            "roleRef": role,
            "subjects": subjects,
        },
    ]


def secret(run: str, data: Mapping[str, str]) -> Manifest:
    """`data` is in base64."""
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": run, "labels": {"app.kubernetes.io/name": APP_NAME, RUN: run}},
        "immutable": True,
        "data": dict(data),
    }

"""What Kubernetes says, in one sentence with a hint. Pure."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from slurm_ft.launch.kubernetes.manifests import APP_NAME

Pod = Mapping[str, Any]

IMAGE_ERRORS = frozenset(
    {"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "RegistryUnavailable"}
)
CONFIG_ERRORS = frozenset(
    {"CreateContainerConfigError", "CreateContainerError", "RunContainerError", "CrashLoopBackOff"}
)


def pending_reason(pod: Pod) -> str:
    """Why this pod does not run yet, or '' where it runs, has ended, or is simply on its way."""
    status = pod.get("status", {})
    name = pod["metadata"]["name"]
    if status.get("phase", "Pending") != "Pending":
        return ""
    for condition in status.get("conditions") or ():
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return _unscheduled_reason(name, condition.get("message", ""), condition.get("reason", ""))
    for each in status.get("containerStatuses") or ():
        waiting = each.get("state", {}).get("waiting") or {}
        reason, message = waiting.get("reason", ""), shorten(waiting.get("message", ""))
        if reason in IMAGE_ERRORS:
            return f"the image `{each['image']}` of pod {name} cannot be pulled: {message or reason}"
        if reason in CONFIG_ERRORS:
            return f"pod {name} cannot start: {message or reason}"
    return ""


def _unscheduled_reason(name: str, message: str, reason: str) -> str:
    claim = re.search(r"unbound immediate PersistentVolumeClaims|persistentvolumeclaim \"([^\"]+)\" not found", message)
    if claim:
        which = f"the claim `{claim[1]}` is not there" if claim[1] else "its claim is not bound to a volume"
        return f"pod {name} waits: {which}; `kubectl get pvc` shows the claims"
    if reason == "SchedulingGated":
        return f"pod {name} waits for a scheduling gate to be opened"
    return f"pod {name} waits, no node has room for it: {shorten(message) or 'the scheduler says no more'}"


def shorten(text: str, most: int = 250) -> str:
    """One line of it."""
    line = " ".join(text.split())
    return line if len(line) <= most else f"{line[: most - 3]}..."


def exit_status(pod: Pod) -> tuple[int, str] | None:
    """How this pod has ended: the exit code of our container and words; None while it has not."""
    status = pod.get("status", {})
    if status.get("phase") not in ("Succeeded", "Failed"):
        return None
    where = f" on {node}" if (node := pod.get("spec", {}).get("nodeName")) else ""
    name = f"pod {pod['metadata']['name']}{where}"
    containers = status.get("containerStatuses") or [{}]
    ours = next((each for each in containers if each.get("name") == APP_NAME), containers[0])
    if ended := ours.get("state", {}).get("terminated"):
        code, reason = int(ended.get("exitCode", 1)), ended.get("reason", "")
        why = "" if reason in ("", "Error", "Completed") else f" ({reason})"
        return code, f"{name} exited with code {code}{why}{_status_suffix(status)}"
    return (0 if status["phase"] == "Succeeded" else 1), f"{name} has ended{_status_suffix(status)}"


def _status_suffix(status: Mapping[str, Any]) -> str:
    """What Kubernetes itself had to do with it: an eviction, a preemption, a lost node."""
    said = ": ".join(filter(None, (status.get("reason", ""), shorten(status.get("message", "")))))
    return f": {said}" if said else ""


def describe_head_failure(message: str, namespace: str) -> str:
    """Why a run's Job cannot make a pod for the head, from the Job's own events."""
    if "exceeded quota" in message:
        return describe_refusal(403, message, "create pods", namespace)[0]
    return f"the run's head gets no pod: {shorten(message.removeprefix('Error creating: '))}"


def describe_refusal(status: int, message: str, what: str, namespace: str) -> tuple[str, str]:
    """A sentence and a hint for what the API has refused. `message` is its own word."""
    words = shorten(message)
    if status == 401:
        return "the cluster does not know who you are", "`kubectl auth whoami` tries it; log in again"
    if status == 403 and "exceeded quota" in message:
        found = re.search(r"exceeded quota: (.*)", words)
        return (
            f"the quota of namespace {namespace} is full: {found[1] if found else words}",
            f"`kubectl describe quota -n {namespace}` shows it",
        )
    if status == 403:
        verb, _, kind = what.partition(" ")
        return (
            f"no right to {what} in namespace {namespace}",
            f"`kubectl auth can-i {verb} {kind} -n {namespace}` tries it; who administers the namespace can give it, "
            "if there is one of this name",
        )
    if status == 404:
        return f"cannot {what}: {words}", f"is there a namespace `{namespace}`?"
    return f"Kubernetes refuses to {what}: {words}", "`--dry-run` prints the manifests"

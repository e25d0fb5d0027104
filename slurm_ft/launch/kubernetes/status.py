"""Turns pod statuses and API errors into one-line messages for the user."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from slurm_ft.launch.kubernetes.manifests import APP_NAME, CANCELLED, KILL_GRACE

Pod = Mapping[str, Any]

IMAGE_ERRORS = frozenset(
    {"ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull", "RegistryUnavailable"}
)
CONFIG_ERRORS = frozenset(
    {"CreateContainerConfigError", "CreateContainerError", "RunContainerError", "CrashLoopBackOff"}
)


def pending_reason(pod: Pod) -> str | None:
    """Returns why a pod is stuck in Pending, or None if it is starting normally, running or finished."""
    status = pod.get("status", {})
    name = pod["metadata"]["name"]
    if status.get("phase", "Pending") != "Pending":
        return None
    for condition in status.get("conditions") or ():
        if condition["type"] == "PodScheduled" and condition["status"] == "False":
            return _unscheduled_reason(name, condition.get("message", ""), condition.get("reason", ""))
    init_containers = status.get("initContainerStatuses") or ()
    containers = status.get("containerStatuses") or ()
    for container in (*init_containers, *containers):
        waiting = container.get("state", {}).get("waiting") or {}
        reason = waiting.get("reason", "")
        message = shorten(waiting.get("message", ""))
        if reason in IMAGE_ERRORS:
            return f"the image `{container['image']}` of pod {name} cannot be pulled: {message or reason}"
        if reason in CONFIG_ERRORS:
            return f"pod {name} cannot start: {message or reason}"
    return None


def _unscheduled_reason(name: str, message: str, reason: str) -> str:
    claim = re.search(r"unbound immediate PersistentVolumeClaims|persistentvolumeclaim \"([^\"]+)\" not found", message)
    if claim:
        problem = f"the claim `{claim[1]}` does not exist" if claim[1] else "its claim is not bound to a volume"
        return f"pod {name} is pending: {problem}; `kubectl get pvc` shows the claims"
    if reason == "SchedulingGated":
        return f"pod {name} is pending: a scheduling gate blocks it, as in a queue"
    return f"pod {name} cannot be scheduled: {shorten(message) or 'the scheduler gave no reason'}"


def shorten(text: str, limit: int = 250) -> str:
    """Collapses `text` to one line of at most `limit` characters."""
    line = " ".join(text.split())
    return line if len(line) <= limit else f"{line[: limit - 3]}..."


def node_of(pod: Pod) -> str:
    """Returns the name of the pod's node, or '' if it is not scheduled yet."""
    return str(pod.get("spec", {}).get("nodeName", ""))


def is_suspended(job: Mapping[str, Any] | None) -> bool:
    return bool(job and job.get("spec", {}).get("suspend"))


def is_unschedulable(pod: Pod) -> bool:
    return _condition(pod, "PodScheduled").get("reason") == "Unschedulable"


def is_terminating(manifest: Mapping[str, Any]) -> bool:
    return "deletionTimestamp" in manifest["metadata"]


def final_condition(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the condition with which a Job has finished, or {} if it goes on."""
    for kind in ("Complete", "Failed"):
        condition = _condition(job, kind)
        if condition.get("status") == "True":
            return condition
    return {}


def is_evicted(pod: Pod) -> bool:
    """Returns whether somebody else removes the pod, through no fault of the program.

    Schedulers such as Kueue preempt with a plain deletion. The controller's own deletions have either no time to spare
    or the label CANCELLED.
    """
    metadata = pod["metadata"]
    is_deleted_gracefully = metadata.get("deletionGracePeriodSeconds", 0) > KILL_GRACE
    return is_disrupted(pod) or (is_deleted_gracefully and CANCELLED not in metadata.get("labels", {}))


def is_disrupted(pod: Pod) -> bool:
    """Returns whether a drain, a taint or Kubernetes' own scheduler removes the pod. The kubelet's evictions do not
    count, because the program may have caused them, for example by filling the disk."""
    condition = _condition(pod, "DisruptionTarget")
    return condition.get("status") == "True" and condition.get("reason") != "TerminationByKubelet"


def _condition(pod: Pod, kind: str) -> Mapping[str, Any]:
    """Returns the condition of this type, or {} if the pod or Job does not have it."""
    conditions: Sequence[Mapping[str, Any]] = pod.get("status", {}).get("conditions") or ()
    for condition in conditions:
        if condition["type"] == kind:
            return condition
    return {}


class PodExit(NamedTuple):
    code: int
    what: str


def exit_status(pod: Pod) -> PodExit | None:
    """Returns the slurm-ft container's exit code and a description, or None if it has not exited.

    The pod's phase is only the fallback, because it stays Running for as long as a sidecar runs.
    """
    status = pod.get("status", {})
    name = f"pod {pod['metadata']['name']}"
    if node := node_of(pod):
        name += f" on {node}"
    if ended := _terminated(pod):
        code = int(ended.get("exitCode", 1))
        reason = ended.get("reason", "")
        why = "" if reason in ("", "Error", "Completed") else f" ({reason})"
        return PodExit(code, f"{name} exited with code {code}{why}{_status_suffix(status)}")
    if status.get("phase") not in ("Succeeded", "Failed"):
        return None
    code = 0 if status["phase"] == "Succeeded" else 1
    return PodExit(code, f"{name} has ended{_status_suffix(status)}")


def has_exit_code(pod: Pod) -> bool:
    """Returns False if the slurm-ft container is running, or the pod ended without the kubelet reporting its exit."""
    return bool(_terminated(pod))


def stop_code(pod: Pod) -> int | None:
    """Returns the exit code of a run that was stopped, which its head has left in TERMINATION_LOG."""
    message = _terminated(pod).get("message", "")
    return int(message) if message.isdecimal() else None


def _terminated(pod: Pod) -> Mapping[str, Any]:
    containers = pod.get("status", {}).get("containerStatuses") or [{}]
    main = next((container for container in containers if container.get("name") == APP_NAME), containers[0])
    return main.get("state", {}).get("terminated") or {}


def _status_suffix(status: Mapping[str, Any]) -> str:
    """Returns Kubernetes' own reason for ending a pod, such as eviction, preemption or node loss."""
    detail = ": ".join(filter(None, (status.get("reason", ""), shorten(status.get("message", "")))))
    return f": {detail}" if detail else ""


def describe_head_failure(message: str, namespace: str) -> str:
    """Explains a FailedCreate event of the run's Job, which could not create the head pod."""
    if "exceeded quota" in message:
        return describe_refusal(403, message, "create pods", namespace)[0]
    return f"cannot create the head pod: {shorten(message.removeprefix('Error creating: '))}"


def describe_refusal(status: int, message: str, action: str, namespace: str) -> tuple[str, str]:
    """Returns an error message and a hint for a rejected API request. `message` comes from the server."""
    detail = shorten(message)
    if status == 401:
        return "Kubernetes authentication failed", "log in again, and check with `kubectl auth whoami`"
    if status == 403 and "exceeded quota" in message:
        match = re.search(r"exceeded quota: (.*)", detail)
        return (
            f"the quota of namespace {namespace} is full: {match[1] if match else detail}",
            f"`kubectl describe quota -n {namespace}` shows it",
        )
    if status == 403 and "failed quota" in message:
        return f"the quota of namespace {namespace} rejects the pod: {detail}", "pass --cpus-per-node and --mem"
    if status == 403 and " cannot " in message:  # RBAC's wording; admission plugins also answer with 403
        verb, _, kind = action.partition(" ")
        return (
            f"no permission to {action} in namespace {namespace}",
            f"check with `kubectl auth can-i {verb} {kind} -n {namespace}`; if the namespace exists, "
            "ask its administrator for access",
        )
    if status == 404:
        return f"cannot {action}: {detail}", f"check that the namespace `{namespace}` exists"
    return f"Kubernetes refuses to {action}: {detail}", "`--dry-run` prints the manifests"

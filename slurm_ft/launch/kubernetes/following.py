"""Follows a run on Kubernetes: prints the output of its head pods, and says why they are not starting."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence

from slurm_ft.errors import SlurmFTError
from slurm_ft.launch.kubernetes.api import Api, Busy, RequestRefused
from slurm_ft.launch.kubernetes.head_pod import job_result
from slurm_ft.launch.kubernetes.manifests import (
    HEAD,
    RUN,
    STEP,
    Manifest,
)
from slurm_ft.launch.kubernetes.status import (
    describe_head_failure,
    exit_status,
    final_condition,
    is_suspended,
    is_terminating,
    pending_reason,
    shorten,
    stop_code,
)

POLL_INTERVAL = 1.0


def follow(api: Api, run: str, show: Callable[[str], None], warn: Callable[[str], None]) -> int:
    """Shows the head pods' output until the run ends, and returns the run's exit code."""
    follower = _JobFollower(api, run, show, warn)
    while (code := follower.poll()) is None:
        time.sleep(POLL_INTERVAL)
    return code


class _JobFollower:
    """Remembers what it has printed about the Job `run`, so that no poll repeats a line or a warning."""

    def __init__(self, api: Api, run: str, show: Callable[[str], None], warn: Callable[[str], None]) -> None:
        self._api = api
        self._run = run
        self._show = show
        self._warn = warn
        self._last_warnings: dict[str, str | None] = {}  # by the name of the Job or pod
        self._lines_shown: dict[str, int] = {}  # by pod

    def poll(self) -> int | None:
        """Prints what is new. Returns the exit code if the run has ended, and raises SlurmFTError if it is deleted."""
        try:
            job = self._api.get("Job", self._run)  # first, so that the pods are at least as recent as its conditions
            heads, _ = self._api.pods(f"{RUN}={self._run},{STEP}={HEAD}")
            for pod in sorted(heads, key=lambda item: item["metadata"]["creationTimestamp"]):
                self._show_pod(pod)
            self._warn_once(self._run, self._job_warning(job, heads))
        except Busy as error:
            self._warn_once(self._run, error.message)
            return None
        if job is None:
            raise SlurmFTError(f"the Job {self._run} was deleted, which ended the run")
        return self._exit_code(job, heads)

    def _show_pod(self, pod: Manifest) -> None:
        name = pod["metadata"]["name"]
        if pod["status"].get("phase", "Pending") == "Pending":
            self._warn_once(name, pending_reason(pod) or _kubelet_warning(self._api, name))
        else:
            self._show_log(pod)

    def _show_log(self, pod: Manifest) -> None:
        """Streams a pod's log until the pod exits, skipping the lines that were already shown."""
        name = pod["metadata"]["name"]
        try:
            for number, line in enumerate(self._api.log(name, follow=True), 1):
                if number > self._lines_shown.get(name, 0):
                    self._lines_shown[name] = number
                    self._show(line.decode(errors="replace"))
        except Busy:  # an earlier head on a lost node must not hide the current one
            if not is_terminating(pod) and exit_status(pod) is None:
                raise
        except FileNotFoundError:  # the pod has just been deleted
            return
        except RequestRefused as error:
            if error.status != 400:  # 400: its container never started, or is already removed
                raise

    def _job_warning(self, job: Manifest | None, heads: Sequence[Manifest]) -> str | None:
        if is_suspended(job):
            return f"the Job {self._run} is suspended; the run continues when it is resumed"
        if not heads:
            return _head_creation_error(self._api, self._run)
        return None

    def _warn_once(self, subject: str, message: str | None) -> None:
        """Prints a warning about the Job or a pod, unless it was the last one. None says that the problem is gone."""
        if message and message != self._last_warnings.get(subject):
            self._warn(message)
        self._last_warnings[subject] = message

    def _exit_code(self, job: Manifest, heads: Sequence[Manifest]) -> int | None:
        for pod in heads:
            if code := stop_code(pod):
                return code
        result = _result(job, heads)
        if result is None:
            return None
        code, cause = result
        if code:  # the log may be empty, because the head can be killed before it prints anything
            logs = f"kubectl -n {self._api.namespace} logs job/{self._run}"
            self._warn(f"the Job {self._run} has failed: {cause}; log: `{logs}`")
        return code


def _result(job: Manifest, heads: Sequence[Manifest]) -> tuple[int, str] | None:
    """Returns the exit code and its cause, or None if the Job goes on. Does not wait for the head's sidecars."""
    if result := job_result(heads):
        return result
    if condition := final_condition(job):
        causes = [ended.what for pod in heads if (ended := exit_status(pod)) and ended.code]
        code = 0 if condition["type"] == "Complete" else 1
        cause = causes[-1] if causes else condition.get("message", "")
        return code, cause
    return None


def _kubelet_warning(api: Api, name: str) -> str | None:
    """Returns a pending pod's last warning, if any. Its status does not show a volume or a network that fails."""
    for event in reversed(_visible_events(api, name)):
        reason = event.get("reason", "")
        if reason.startswith("Failed") and reason != "FailedScheduling":
            return f"pod {name} has not started: {shorten(event['message'])}"
    return None


def _head_creation_error(api: Api, run: str) -> str | None:
    """Returns why the Job cannot create the head pod, or None if no such event is visible."""
    for event in reversed(_visible_events(api, run)):
        if event.get("reason") == "FailedCreate":
            return describe_head_failure(event["message"], api.namespace)
    return None


def _visible_events(api: Api, name: str) -> list[Manifest]:
    try:
        return api.events(name)
    except RequestRefused:
        return []

"""A deleted pod waits for its checkpoint only if it was preempted, and a controller can release it."""

from types import SimpleNamespace

import pytest

from slurm_ft.launch.kubernetes import termination
from slurm_ft.launch.kubernetes.api import Busy, RequestRefused
from slurm_ft.launch.kubernetes.manifests import CANCELLED, HEAD, MAY_EXIT, RUN, STEP

JOB = {"metadata": {}}


@pytest.mark.parametrize(
    ("grace", "label", "job", "waits"),
    [
        (60, "", JOB, True),
        (10, "", JOB, True),
        (60, "", Busy("the API server restarts"), True),
        (1, "", JOB, False),
        (60, CANCELLED, JOB, False),
        (60, MAY_EXIT, JOB, False),
        (60, "", None, False),
        (60, "", {"metadata": {"deletionTimestamp": "now"}}, False),
        (60, "", JOB | {"status": {"conditions": [{"type": "Failed", "status": "True"}]}}, False),
        (60, "", RequestRefused(403, "forbidden", ""), False),
    ],
)
def test_deleted_pod_waits(monkeypatch, grace, label, job, waits):
    pod = {"metadata": {"deletionGracePeriodSeconds": grace, "labels": {RUN: "a", STEP: "r0", label: "true"}}}

    def get(kind, name):
        if kind == "Job" and isinstance(job, Exception):
            raise job
        return job if kind == "Job" else pod

    pauses = []
    clock = SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append)
    monkeypatch.setattr(termination, "time", clock)
    assert termination.prepare(SimpleNamespace(get=get), "a-r0") == 0
    assert bool(pauses) == waits
    assert sum(pauses) < grace


@pytest.mark.parametrize(("job", "seconds"), [(JOB, 40 + termination.HEAD_LINGER), (None, 0)])
def test_deleted_head_stays_until_a_pod_that_is_deleted_just_after_it_has_saved(monkeypatch, job, seconds):
    pauses = []
    monkeypatch.setattr(termination, "time", SimpleNamespace(monotonic=lambda: sum(pauses), sleep=pauses.append))
    head = {"metadata": {"deletionGracePeriodSeconds": 1800, "labels": {RUN: "a", STEP: HEAD}}}

    def pods(selector):
        metadata = {"labels": {RUN: "a", STEP: "r0"}}
        if sum(pauses) > 2:
            metadata["deletionGracePeriodSeconds"] = 1800
        if sum(pauses) > 40:
            metadata["labels"][MAY_EXIT] = "true"
        return [head, {"metadata": metadata}], "1"

    api = SimpleNamespace(get=lambda kind, name: job if kind == "Job" else head, pods=pods)
    assert termination.prepare(api, "a-head") == 0
    assert sum(pauses) == seconds

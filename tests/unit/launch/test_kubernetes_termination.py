"""A deleted pod waits for its checkpoint only if it was preempted, and a controller can release it."""

from types import SimpleNamespace

import pytest

from slurm_ft.launch.kubernetes import termination
from slurm_ft.launch.kubernetes.api import Busy, Refused
from slurm_ft.launch.kubernetes.manifests import CANCELLED, MAY_EXIT, RUN, STEP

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
        (60, "", Refused(403, "forbidden", ""), False),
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

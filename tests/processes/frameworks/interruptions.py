"""Interrupts a script of in_process.py, and observes whether it resumes or is refused."""

import pytest

from tests.processes.frameworks import in_process

from slurm_ft.train.recovery import trigger  # isort: skip
from slurm_ft.train.runtime import refusal  # isort: skip


class Refused(BaseException):
    pass


@pytest.fixture(autouse=True)
def refusals_raise(monkeypatch):
    def refuse(cause, hint):
        raise Refused(cause)

    monkeypatch.setattr(refusal, "refuse", refuse)


def lose_all_ranks(script, after=in_process.FAILS_AFTER, **options):
    def kill():
        trigger.disarm(*trigger._writers)
        raise in_process.Killed

    script.actions[after + 1] = kill
    assert script.attempt(**options) is None


def healed(script):
    return [(each["source"], each["source_step"]) for each in script.sent("progress") if each.get("phase") == "healed"]


def kill():
    raise in_process.Killed

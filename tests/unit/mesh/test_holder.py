"""When a holder takes its client for gone."""

import itertools
from types import SimpleNamespace

import pytest

from slurm_ft.mesh.lifetime import holder
from slurm_ft.slurm.client import Unreachable

HOUR = 3600.0


@pytest.mark.parametrize(
    ("has_pulse", "slurm_answers", "waits"), [(False, True, False), (True, True, True), (False, False, True)]
)
def test_unreachable_client_is_gone_only_if_this_node_is_not_cut_off(monkeypatch, has_pulse, slurm_answers, waits):
    clock = SimpleNamespace(now=0.0)
    pulses = itertools.count()

    def connect():
        raise ConnectionRefusedError if clock.now > HOUR else TimeoutError

    def sleep(seconds):
        clock.now += seconds

    slurm = SimpleNamespace(job=lambda job: None if slurm_answers else Unreachable("no route"))
    monkeypatch.setattr(holder, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    monkeypatch.setattr(holder, "SlurmClient", lambda: slurm)
    monkeypatch.setattr(holder, "read_log", lambda path, start: str(has_pulse and next(pulses)))
    holder.hold(SimpleNamespace(connect=connect, pulse="pulse"), "7")
    assert clock.now == (HOUR if waits else holder.UNREACHABLE_TIMEOUT) + holder.RETRY_INTERVAL


def test_job_of_a_batch_script_is_ended_only_once_its_node_is_removed(monkeypatch):
    answers = [False, False, True]
    cancelled = []
    slurm = SimpleNamespace(cancel=lambda job: cancelled.append((job, list(answers))))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.setattr("sys.argv", ["holder", "127.0.0.1", "1", "greeting", "", "node1"])
    monkeypatch.setattr(holder.Client, "connect", lambda self: SimpleNamespace(close=lambda: None))
    monkeypatch.setattr(holder, "hold", lambda client, job: None)
    monkeypatch.setattr(holder, "time", SimpleNamespace(sleep=lambda seconds: None))
    monkeypatch.setattr(holder, "OwnJob", lambda environ: SimpleNamespace(id="7", has_lost=lambda host: answers.pop(0)))
    monkeypatch.setattr(holder, "SlurmClient", lambda: slurm)
    holder.main()
    assert cancelled == [("7", [])]

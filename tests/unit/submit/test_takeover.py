"""The duties of a replacement head, and how a failover is reported."""

from __future__ import annotations

from pathlib import Path

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import TryAgain
from slurm_ft.head.requeue import RequeuePlan
from slurm_ft.launch.base import Session
from slurm_ft.observe import report
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.incidents import HEAD
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import from_ledger
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SlurmClient, Unknown, Unreachable
from slurm_ft.slurm.units import NoTime
from slurm_ft.submit import takeover
from slurm_ft.submit.scripts import script
from slurm_ft.submit.time_limit import failover_alarm, seconds_until_warning, warning_seconds
from slurm_ft.util.files import write_json
from tests.unit.submit.job_views import view


@pytest.mark.parametrize(
    ("answer", "seconds"),
    [
        (view(600), 480.0),
        (view(60), 1.0),
        (view(NoTime.UNLIMITED), None),
        (Unknown("12"), None),
    ],
)
def test_seconds_until_warning(
    monkeypatch: pytest.MonkeyPatch, answer: JobView | Unknown, seconds: float | None
) -> None:
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: answer)
    assert seconds_until_warning("12", warning_seconds(Policy())) == seconds


def test_timer_allows_for_save_within(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: view(1000))
    assert seconds_until_warning("12", warning_seconds(Policy(save_within=600.0))) == 1000 - 660


def test_limit_too_short_for_the_timer_is_reported(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: view(600))
    assert seconds_until_warning("12", 600) is None
    assert "raise --time" in capsys.readouterr().err


@pytest.mark.parametrize(("requested", "lead"), [("", 120), ("B:USR2@400", 400), ("TERM@200", 380)])
def test_new_head_keeps_the_jobs_warning_time(monkeypatch: pytest.MonkeyPatch, requested: str, lead: int) -> None:
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: view(600))
    warn_in, _, _ = failover_alarm(Policy(), "12", {"SLURM_FT_SIGNAL": requested, "SLURM_STEP_ID": "3"})
    assert warn_in() == 600 - lead


def test_unreachable_slurm_is_not_treated_as_unlimited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlurmClient, "job", lambda self, job: Unreachable("busy"))
    with pytest.raises(TryAgain, match="remaining time of job 12 from Slurm: busy"):
        seconds_until_warning("12", warning_seconds(Policy()))


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    """The run of job 12, whose lease node2 has claimed."""
    paths = RunPaths(tmp_path / "run")
    paths.create()
    write_json(paths.spec, RunSpec("r", ReplicaSpec(("true",)), 1, cluster="slurm").to_json())
    Session("abc", "12", ("node1", "node2")).write(paths)
    assert lease.take(paths.lease, lease.Claim(2, "node2"))
    return paths


@pytest.mark.parametrize(
    ("code", "lines", "is_released"),
    [
        (0, "exec slurm-ft run -- true", True),
        (0, "slurm-ft run -- true", True),
        (0, "module load x\nexec python -m job", True),
        (0, "slurm-ft run -- true\npython export.py", False),
        (0, "for seed in 1 2; do slurm-ft run -- true; done", False),
        (1, "exec slurm-ft run -- true", False),
    ],
)
def test_afterok_is_released_if_the_script_has_succeeded(
    monkeypatch: pytest.MonkeyPatch, paths: RunPaths, code: int, lines: str, is_released: bool
) -> None:
    waiting = {"13": "afterok:12(unfulfilled),afterok:9(unfulfilled)", "14": "afterok:12_3(unfulfilled)"}
    calls = list[object]()
    monkeypatch.setattr(takeover, "run_head", lambda *_: code)
    monkeypatch.setattr(takeover, "fetch_job_script", lambda _: script.parse(f"#!/bin/sh\n{lines}\n", Path("job.sh")))
    monkeypatch.setattr(takeover, "end_job", calls.append)
    monkeypatch.setattr(SlurmClient, "dependencies", lambda self: waiting)
    monkeypatch.setattr(SlurmClient, "set_dependency", lambda self, *update: calls.append(update) or Done())
    takeover.take_over(paths, 2, "node2", "127.0.0.1")
    assert calls == ([("13", "afterany:12,afterok:9"), "12"] if is_released else ["12"])


def test_chain_is_handled_before_the_job_is_cancelled(monkeypatch: pytest.MonkeyPatch, paths: RunPaths) -> None:
    calls = list[object]()
    monkeypatch.setattr(takeover, "run_head", lambda *_: 143)
    monkeypatch.setattr(
        takeover,
        "requeue_or_end",
        lambda _, session, code, may_requeue, limit: calls.append((session.job_id, code, may_requeue)) or RequeuePlan(),
    )
    monkeypatch.setattr(takeover, "end_job", calls.append)
    assert takeover.take_over(paths, 2, "node2", "127.0.0.1") == 143
    assert calls == [("12", 143, True), "12"]


def test_cancel_is_retried_until_slurm_responds(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = [Unreachable("busy"), Done()]
    slept = list[float]()
    monkeypatch.setattr(SlurmClient, "is_ending", lambda self, job: False)
    monkeypatch.setattr(SlurmClient, "cancel", lambda self, job: answers.pop(0))
    monkeypatch.setattr(takeover.time, "sleep", slept.append)
    takeover.end_job("12")
    assert answers == [] and slept == [takeover.BATCH_EXIT_GRACE, takeover.RETRY_DELAY]


def test_session_round_trip(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    session = Session("abc", "12", ("node1", "node2"), 8, 4)
    session.write(paths)
    assert Session.read(paths) == session
    assert (session.allocation.job_id, session.allocation.cpus_per_host, session.allocation.gpus_per_host) == (
        "12",
        8,
        4,
    )


def history(*, commits: bool = True) -> list[Event]:
    """The head node node1 dies at 100 s, which is detected at 110 s. The controller on node2 starts at 112 s."""
    names = {
        "session": "s",
        "job_id": "12",
        "head_host": "node1",
        "replicas": [["node1"], ["node2"]],
        "ranks_per_host": 1,
    }
    events = [
        Event(0.0, Kind.HEAD_STARTED, None, {"host": "node1", "pid": 1, "before": "", "silence": 0.0, "age": 0.0}, 1),
        Event(0.0, Kind.RUN_STARTED, None, names, 1),
    ]
    for replica in (0, 1):
        events += [
            Event(1.0, Kind.STEP_LAUNCHED, replica, {"step": 1, "pid": 5}, 1),
            Event(2.0, Kind.AGENT_JOINED, replica, {"step": 1, "index": 0, "port": 1}, 1),
            Event(3.0, Kind.RANKS_STARTED, replica, {"attempt": 1, "rung": ""}, 1),
        ]
    if commits:
        events.append(Event(4.0, Kind.QUORUM, 1, {"attempt": 1, "quorum_id": 1}, 1))
    taken = {"host": "node2", "pid": 9, "before": "node1", "silence": 10.0, "age": 2.0, "up": 0.5}
    commit = {"attempt": 1, "rank": 0, "step": 7, "committed": True, "age": 0.5}
    events += [
        Event(112.0, Kind.HEAD_STARTED, None, taken, 2),
        Event(112.5, Kind.ADOPTED, None, {"agents": 1}, 2),
        Event(113.5, Kind.COMMIT, 1, commit, 2),
    ]
    return events


def test_failover_is_an_incident_with_a_timeline() -> None:
    ledger = Ledger(history())
    (incident,) = ledger.incidents.all
    assert (incident.replica, incident.label, incident.what) == (HEAD, "head", "the head on node1 was lost")
    assert incident.failed == 100.0
    assert incident.stages == {"detected": 10.0, "head": 10.5, "controller": 12.0, "adopted": 12.5, "committed": 13.0}
    assert incident.outcome == "healed"
    assert from_ledger(ledger, 120.0).host == "node2"
    summary = report.compute(ledger)
    line = "  head head lost  detected 10.0s  head 10.5s  controller 12.0s  adopted 12.5s  committed 13.0s  (to node2)"
    assert line in report.lines(summary)
    assert report.to_json(summary)["incidents"][0]["replica"] is None


def test_first_commit_may_precede_adoption() -> None:
    events = history()
    events[-1], events[-2] = events[-2], events[-1]
    (incident,) = Ledger(events).incidents.all
    assert incident.outcome == "healed" and {"adopted", "committed"} <= incident.stages.keys()


def test_failover_after_the_last_commit_counts_as_healed() -> None:
    events = [event for event in history() if event.t < 113.0]
    (incident,) = Ledger([*events, Event(120.0, Kind.RUN_ENDED, None, {"code": 0, "why": "done"}, 2)]).incidents.all
    assert incident.outcome == "healed"


def test_failover_is_reported_in_one_line() -> None:
    lines = [line for line in map(EventFormatter().line, history()) if line and "head" in line]
    assert [line.split("  ")[-1].strip() for line in lines] == [
        "no heartbeat from the head on node1 for 10.0s: node2 takes over"
    ]

"""Matching a run's job steps with sacct output recorded from real Slurm releases."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import TryAgain, UsageError
from slurm_ft.observe import accounting
from slurm_ft.observe.incidents import Incident
from slurm_ft.slurm import rows
from slurm_ft.slurm.client import NoAccounting, SlurmClient, Unreachable
from slurm_ft.slurm.commands import decode_output
from slurm_ft.slurm.states import ExitCode, parse_state
from slurm_ft.slurm.views import AccountRow

RECORDED = Path(__file__).parents[2] / "support" / "recorded"


@pytest.fixture(params=sorted(path.name for path in RECORDED.iterdir() if path.name[0].isdigit()))
def records(request: pytest.FixtureRequest) -> list[AccountRow]:
    """Job 1 of the recordings: replica 1's first job step was killed, and its second succeeded."""
    result = rows.account(decode_output((RECORDED / request.param / "sacct.out").read_bytes()))
    assert result is not None
    return [row for row in result if row.job_id == "1"]


def run_events(start: float, job: str = "1") -> Iterator[Event]:
    yield Event(start, Kind.RUN_STARTED, None, {"job_id": job, "replicas": 2})
    for replica, host in ((0, "node1"), (1, "node2")):
        yield Event(start, Kind.STEP_LAUNCHED, replica, {"step": 1, "hosts": [host]})
    yield Event(start + 1, Kind.STEP_EXITED, 1, {"step": 1, "code": 137, "what": "srun was killed"})
    yield Event(start + 1, Kind.STEP_LAUNCHED, 1, {"step": 2, "hosts": ["node2"]})
    yield Event(start + 2, Kind.STEP_EXITED, 0, {"step": 1, "code": 0, "what": "srun ended"})
    yield Event(start + 2, Kind.STEP_EXITED, 1, {"step": 2, "code": 0, "what": "srun ended"})


def incident(replica: int, failed: float, level: str) -> Incident:
    return Incident(replica, 1, failed, "it died", "SIGKILL", rank=0, restart_level=level, outcome="healed")


INCIDENTS = (incident(1, 0.9, "by step"), incident(0, 0.5, "in place"))


def notes_with(result: accounting.Accounts, text: str) -> list[str]:
    return [note for note in result.notes if text in note]


def test_job_steps_are_matched_by_name(records: list[AccountRow]) -> None:
    result = accounting.reconcile(list(run_events(0.0)), INCIDENTS, records, 0)
    matched = {step.name: step.row for step in result.steps}
    assert list(matched) == ["sft-r0-s1", "sft-r1-s1", "sft-r1-s2"]
    assert all(row is not None and row.name == name for name, row in matched.items())
    assert [job.id for job in result.jobs] == ["1"]
    assert result.others == ()
    assert [step.description for step in result.steps] == [
        "0-0 SIGKILL, recovered in place",
        "1-0 SIGKILL, recovered in a new job step",
        "exited 0",
    ]


def test_standby_job_step_is_matched_by_its_own_name(records: list[AccountRow]) -> None:
    name = "sft-spare-node3-1f09ab"
    events = [
        Event(e.t, e.kind, e.replica, {**e.data, "name": name}) if e.data.get("step") == 2 else e
        for e in run_events(0.0)
    ]
    rows = [dataclasses.replace(row, name=name) if row.name == "sft-r1-s2" else row for row in records]
    unused = [dataclasses.replace(row, name="sft-spare-node4-2a10bc") for row in rows if row.name == name]
    result = accounting.reconcile(events, INCIDENTS, [*rows, *unused], 0)
    assert [(step.name, step.row and step.row.name) for step in result.steps][-1] == (name, name)
    assert result.others == () and not notes_with(result, "no sacct record for")


def test_derived_exit_code_of_a_recovered_run_is_explained(records: list[AccountRow]) -> None:
    [note] = notes_with(accounting.reconcile(list(run_events(0.0)), INCIDENTS, records, 0), "derived exit code")
    killed = next(row for row in records if row.name == "sft-r1-s1")
    assert note.startswith("job 1 has the derived exit code 0:9 (killed by signal 9 (SIGKILL)), but the run succeeded")
    assert f"step {killed.id} (sft-r1-s1)" in note
    # Failed and active runs get no such note.
    for code in (1, None):
        assert not notes_with(
            accounting.reconcile(list(run_events(0.0)), INCIDENTS, records, code), "derived exit code"
        )
    successful = [dataclasses.replace(row, derived=ExitCode(0, 0)) for row in records]
    assert not notes_with(accounting.reconcile(list(run_events(0.0)), INCIDENTS, successful, 0), "derived exit code")


def test_in_place_restart_gets_a_note(records: list[AccountRow]) -> None:
    assert notes_with(
        accounting.reconcile(list(run_events(0.0)), INCIDENTS, records, 0), "1 failure recovered in place"
    )


def test_missing_and_extra_records_get_notes(records: list[AccountRow]) -> None:
    fewer = [row for row in records if row.name != "sft-r1-s2"]
    assert notes_with(
        accounting.reconcile(list(run_events(0.0)), (), fewer, 0), "no sacct record for sft-r1-s2: the accounting lags"
    )
    assert notes_with(accounting.reconcile(list(run_events(0.0)), (), [], 0), "the job has no record yet")
    events = [event for event in run_events(0.0) if event.replica != 1]
    more = accounting.reconcile(events, (), records, 0)
    assert {row.name for row in more.others} == {"sft-r1-s1", "sft-r1-s2"}
    assert len(notes_with(more, "in sacct but not in the run's event log")) == 2


def test_lagging_record_gets_a_note(records: list[AccountRow]) -> None:
    late = [
        dataclasses.replace(row, state=parse_state("RUNNING")) if row.name == "sft-r0-s1" else row for row in records
    ]
    assert notes_with(accounting.reconcile(list(run_events(0.0)), (), late, 0), "the accounting lags")


def test_requeued_job_steps_are_matched_by_start_time(records: list[AccountRow]) -> None:
    first = [dataclasses.replace(row, start=(row.start or 0) - 1000, nodelist="node9") for row in records]
    first = [row if row.step else dataclasses.replace(row, state=parse_state("REQUEUED")) for row in first]
    events = [*run_events(0.0), *run_events(1000.0)]
    result = accounting.reconcile(events, (), [*records, *first], 0)
    assert [step.row.nodelist for step in result.steps if step.row][:3] == ["node9"] * 3
    assert len(result.steps) == 6 and all(step.row for step in result.steps)
    assert notes_with(result, "the job was requeued")
    assert accounting.job_ids(events) == ["1"]


def test_text_and_json(records: list[AccountRow]) -> None:
    result = accounting.reconcile(list(run_events(0.0)), INCIDENTS, records, 0)
    text = "\n".join(accounting.lines(result))
    assert "job 1  COMPLETED  exit code 0:0  derived 0:9  node[1-2]" in text
    assert "sft-r1-s1 CANCELLED 0:9" in text
    value = json.loads(json.dumps(accounting.to_json(result)))
    assert [step["slurm"]["exit_code"] for step in value["steps"]] == ["0:0", "0:9", "0:0"]


class FailingClient(SlurmClient):
    def __init__(self, response: NoAccounting | Unreachable) -> None:
        self.response = response

    def account(self, job_id: int | str) -> NoAccounting | Unreachable:
        return self.response


def test_query_errors() -> None:
    events = list(run_events(0.0))
    with pytest.raises(UsageError, match="keeps no accounting: disabled"):
        accounting.query(events, client=FailingClient(NoAccounting("disabled")))
    with pytest.raises(TryAgain, match="did not respond: connection refused"):
        accounting.query(events, client=FailingClient(Unreachable("connection refused")))
    with pytest.raises(UsageError, match="had no Slurm job"):
        accounting.query(list(run_events(0.0, job="L12")))


def test_sacct_option_rejects_a_local_run(tmp_path: Path) -> None:
    from slurm_ft.cli.report import report_command

    (tmp_path / "events.jsonl").write_text("".join(event.to_line() for event in run_events(0.0, job="L12")))
    (tmp_path / "run.json").write_text("{}")
    done = CliRunner().invoke(report_command, [str(tmp_path), "--sacct"])
    assert done.exit_code == 2
    assert "had no Slurm job" in done.output

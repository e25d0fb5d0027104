"""Parses the output of six Slurm releases, which scripts/dev/record_slurm recorded for the same sequence of jobs."""

from __future__ import annotations

import importlib.metadata
import re
import subprocess
from collections.abc import Sequence
from typing import Any

import pytest

from slurm_ft.slurm import json_rows, rows
from slurm_ft.slurm.client import JobView, NoAccounting, SlurmClient, Unknown, Unreachable, choose, version
from slurm_ft.slurm.commands import decode_output
from slurm_ft.slurm.reader import CommandReader, pick
from slurm_ft.slurm.states import ExitCode
from slurm_ft.slurm.units import NoTime
from slurm_ft.slurm.views import AccountRow
from tests.unit.slurm.recordings import RECORDED, FakeCommands, recorded

RELEASES = sorted(path.name for path in RECORDED.iterdir() if path.name[0].isdigit())
UGLY = 'd\ufffdj\ufffd|vu, "a"\nb'
NOW = 0.0


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def jobs_of(release: str, form: str) -> dict[str, JobView]:
    parsed = {
        "text": lambda: rows.jobs(recorded(release, "squeue-names"), named=True),
        "json": lambda: json_rows.jobs_in_json(recorded(release, "squeue-json"), NOW),
        "scontrol": lambda: rows.scontrol(recorded(release, "scontrol")),
    }[form]()
    assert parsed is not None
    return {view.job_id: view for view in parsed}


def test_all_releases_are_recorded() -> None:
    assert RELEASES == ["22.05", "23.11", "24.11", "25.11", "26.05", "26.11"]


@pytest.mark.parametrize("form", ["text", "json", "scontrol"])
def test_all_formats_agree(release: str, form: str) -> None:
    jobs = jobs_of(release, form)
    assert set(jobs) == {str(number) for number in range(1, 10)}
    states = {number: view.state.state.name for number, view in jobs.items()}
    assert states == {"1": "COMPLETED", "2": "FAILED", "3": "CANCELLED", "5": "RUNNING"} | dict.fromkeys(
        "46789", "PENDING"
    )
    assert (jobs["5"].nodelist, jobs["5"].nodes, jobs["5"].time_limit) == ("node[1-2]", 2, 86400 + 1800)
    assert (jobs["2"].exit_code, jobs["3"].exit_code) == (ExitCode(3, 0), ExitCode(0, 15))
    assert (jobs["4"].restarts, jobs["4"].reason, jobs["4"].time_limit) == (1, "BeginTime", 1800)
    assert (jobs["6"].nodes, jobs["6"].nodelist, jobs["6"].time_left) == (3, "", NoTime.UNLIMITED)
    assert jobs["6"].reason == "Resources"
    assert all(view.requeue for view in jobs.values())


@pytest.mark.parametrize("form", ["text", "json", "scontrol"])
def test_rw54_job_name_with_special_characters(release: str, form: str) -> None:
    assert jobs_of(release, form)["6"].name == UGLY


@pytest.mark.parametrize("form", ["text", "json", "scontrol"])
def test_tasks_of_arrays_and_parts_of_heterogeneous_jobs_have_their_ids(release: str, form: str) -> None:
    jobs = jobs_of(release, form)
    assert re.fullmatch(r"7_\[1-3(%1)?\]", jobs["7"].array_id)
    assert (jobs["8"].array_id, jobs["9"].array_id, jobs["1"].array_id) == ("8+0", "8+1", "1")
    parsed = list(jobs.values())
    assert pick("8+1", parsed) == JobView(**{**vars(jobs["9"]), "job_id": "8+1"})
    assert pick("8", parsed) == jobs["8"]
    assert pick("4711", parsed) is None


def test_time_left(release: str) -> None:
    left = jobs_of(release, "text")["5"].time_left
    assert isinstance(left, int) and 80000 < left <= 88200
    start = next(row.start for row in account_of(release, "text") if row.id == "5")
    assert start is not None
    parsed = json_rows.jobs_in_json(recorded(release, "squeue-json"), start + 200)
    assert parsed is not None
    assert next(view.time_left for view in parsed if view.job_id == "5") == 88200 - 200


def test_scontrol_json_needs_23_11(release: str) -> None:
    parsed = json_rows.jobs_in_json(recorded(release, "scontrol-json"), NOW)
    if release == "22.05":
        assert parsed is None
        return
    assert parsed is not None
    assert [view.job_id for view in parsed] == ["5"]
    assert parsed[0] == jobs_of(release, "json")["5"]


@pytest.mark.parametrize("form", ["text", "json"])
def test_accounting_rows(release: str, form: str) -> None:
    parsed = account_of(release, form)
    states = {row.id: (row.state.state.name, row.exit_code, row.nodelist) for row in parsed if row.job_id == "1"}
    killed = next(row for row in parsed if row.name == "sft-r1-s1")
    assert set(states) == {"1", "1.batch", "1.0", "1.1", "1.2"}
    assert states["1"] == ("COMPLETED", ExitCode(0, 0), "node[1-2]")
    assert states[killed.id] == ("CANCELLED", ExitCode(0, 9), "node2")
    job = next(row for row in parsed if row.id == "1")
    assert job.derived == ExitCode(0, 9)
    assert job.start and job.end and job.end - job.start == job.elapsed
    assert {row.name for row in parsed if row.job_id == "1"} == {
        "titan",
        "batch",
        "sft-r0-s1",
        "sft-r1-s1",
        "sft-r1-s2",
    }
    assert {row.cluster for row in parsed} == {"devcluster"}
    other = {row.id: row.memory for row in account_of(release, "json" if form == "text" else "text")}
    measured = {row.id: row.memory for row in parsed if row.memory}
    assert measured == {name: memory for name, memory in other.items() if memory}
    # 25.11.2 measured nothing in its recording, in both forms.
    assert measured or release == "25.11"
    assert next(row for row in parsed if row.id == "4").state.state.name in ("REQUEUED", "PENDING")


def account_of(release: str, form: str) -> list[AccountRow]:
    answer = recorded(release, "sacct" if form == "text" else "sacct-json")
    parsed = rows.account(answer) if form == "text" else json_rows.account_in_json(answer)
    assert parsed is not None
    return parsed


def test_rw01_cancelling_user_is_parsed(release: str) -> None:
    parsed = [row for row in account_of(release, "text") if row.id == "3"]
    assert [row.state.cancelled_by for row in parsed] == ["root" if release >= "26.11" else 0]
    assert parsed[0].state.description == "cancelled by root"


def test_a_step_is_listed_with_its_name_and_host(release: str) -> None:
    parsed = rows.steps(recorded(release, "squeue-steps"))
    assert parsed is not None
    assert [(step.step_id, step.name, step.nodelist) for step in parsed] == [("5.batch", "batch", "node1")]


def test_version(release: str) -> None:
    client = SlurmClient(FakeCommands({("squeue",): recorded(release, "squeue-version").encode()}))
    assert client.version() == tuple(map(int, release.split(".")))


# --- what stands around the output -------------------------------------------------------------------------------

BANNER = b"*** Maintenance on Tuesday (see https://example.org/news) {really} ***\nquota: 12|40|90 %\n"


@pytest.mark.parametrize("around", [(b"", b"\nbye\n"), (BANNER, b""), (BANNER, BANNER)])
def test_wrapper_banners_are_skipped(release: str, around: tuple[bytes, bytes]) -> None:
    def wrapped(name: str) -> bytes:
        return around[0] + (RECORDED / release / f"{name}.out").read_bytes() + around[1]

    text = rows.jobs(decode_output(wrapped("squeue-names")), named=True)
    assert text is not None
    assert {view.job_id: view.name for view in text}["6"] == UGLY
    assert len(text) == 9
    document = json_rows.jobs_in_json(decode_output(wrapped("squeue-json")), NOW)
    assert document is not None and len(document) == 9
    account = rows.account(decode_output(wrapped("sacct")))
    assert account == account_of(release, "text")


def test_rw09_cluster_headings_are_skipped(release: str) -> None:
    out = recorded(release, "squeue-cluster")
    assert rows.jobs("CLUSTER: nordlys\n" + out) == rows.jobs(out)
    assert rows.jobs("CLUSTER: nordlys\n") == []


def test_unparsable_squeue_falls_back(release: str) -> None:
    pretty = b"JOBID NAME STATE\n5     running RUNNING\n"
    by_scontrol = FakeCommands({("squeue",): pretty, ("scontrol",): (RECORDED / release / "scontrol.out").read_bytes()})
    view = SlurmClient(by_scontrol).job(5)
    assert isinstance(view, JobView) and view.nodelist == "node[1-2]"
    json_answer = (RECORDED / release / "squeue-json.out").read_bytes()
    by_json = FakeCommands({("squeue",): pretty, ("squeue", "--json"): BANNER + json_answer, ("scontrol",): pretty})
    view = SlurmClient(by_json).job(5)
    assert isinstance(view, JobView) and view.nodelist == "node[1-2]"
    assert isinstance(SlurmClient(FakeCommands({("squeue",): pretty, ("scontrol",): pretty})).job(5), Unreachable)


def test_a_job_that_a_federation_moved_is_found_where_it_runs() -> None:
    moved = "7|7|REVOKED|None|1||30:00|30:00|0|1|0:0|\n"
    here = "7|7|RUNNING|None|1|node9|30:00|29:00|0|1|0:0|\n"
    for out in (moved + here, here + moved):
        view = SlurmClient(FakeCommands({("squeue",): out.encode()})).job(7)
        assert isinstance(view, JobView) and view.nodelist == "node9"


# --- spellings ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (30, 30),
        ("30", 30),
        ({"set": True, "infinite": False, "number": 30}, 30),
        ({"set": False, "infinite": True, "number": 0}, NoTime.UNLIMITED),
        ({"set": False, "infinite": False, "number": 0}, NoTime.UNKNOWN),
        ({}, NoTime.UNKNOWN),
        (None, NoTime.UNKNOWN),
        (True, NoTime.UNKNOWN),
        ("Partition_Limit", NoTime.UNKNOWN),
    ],
)
def test_json_numbers(value: Any, expected: Any) -> None:
    assert json_rows.number(value) == expected


UNSET = {"set": False, "infinite": False, "number": 0}


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (768, ExitCode(3, 0)),
        ("0:9", ExitCode(0, 9)),
        ({"status": "SUCCESS", "return_code": 0}, ExitCode(0, 0)),
        ({"status": "SIGNALED", "return_code": None, "signal": {"signal_id": 9, "name": "Killed"}}, ExitCode(0, 9)),
        (
            {"status": ["SIGNALED"], "return_code": UNSET, "signal": {"id": UNSET | {"set": True, "number": 9}}},
            ExitCode(0, 9),
        ),
        ({"return_code": UNSET | {"set": True, "number": 3}, "signal": {"id": UNSET, "name": ""}}, ExitCode(3, 0)),
        ({"return_code": UNSET, "signal": UNSET | {"set": True, "number": 15}}, ExitCode(0, 15)),
        ({"return_code": UNSET, "signal": {"id": UNSET}}, None),
        (None, None),
    ],
)
def test_json_exit_codes(value: Any, expected: ExitCode | None) -> None:
    assert json_rows.exit_code(value) == expected


@pytest.mark.parametrize(
    ("value", "name", "base"),
    [
        ("RUNNING", "RUNNING", None),
        (["RUNNING"], "RUNNING", None),
        (["CANCELLED", "COMPLETING"], "COMPLETING", "CANCELLED"),
        (["COMPLETING", "CANCELLED"], "COMPLETING", "CANCELLED"),
        (["PENDING", "REQUEUED"], "REQUEUED", "PENDING"),
        (["RUNNING", "SOMETHING_NEW"], "RUNNING", None),
        ({"current": ["FAILED"], "reason": "None"}, "FAILED", None),
        ({"current": "COMPLETED"}, "COMPLETED", None),
        (["SOMETHING_NEW"], "UNKNOWN", None),
        ([], "UNKNOWN", None),
        (None, "UNKNOWN", None),
    ],
)
def test_json_states(value: Any, name: str, base: str | None) -> None:
    field = json_rows.state(value)
    assert (field.state.name, field.base and field.base.name) == (name, base)


# --- accounting that is not there --------------------------------------------------------------------------------


def test_disabled_and_unreachable_accounting() -> None:
    disabled = FakeCommands({}, b"Slurm accounting storage is disabled\n", 1)
    assert SlurmClient(disabled).account(1) == NoAccounting("Slurm accounting storage is disabled")
    refused = b"sacct: error: slurm_persist_conn_open_without_init: failed to open persistent connection to host"
    assert isinstance(SlurmClient(FakeCommands({}, refused, 1)).account(1), Unreachable)
    assert SlurmClient(FakeCommands({})).account(1) == []


def test_unparsable_sacct_falls_back_to_json(release: str) -> None:
    json_answer = (RECORDED / release / "sacct-json.out").read_bytes()

    class Wrapped(FakeCommands):
        def __call__(self, argv: Sequence[str], **options: Any) -> subprocess.CompletedProcess[bytes]:
            out = json_answer if "--json" in argv else b"our own nice table\n"
            return subprocess.CompletedProcess(argv, 0, out, b"")

    parsed = SlurmClient(Wrapped({})).account(1)
    assert parsed == json_rows.account_in_json(decode_output(json_answer))
    # A time format of our own would make --json fail, and is not set there.
    assert not isinstance(parsed, NoAccounting | Unreachable)


# --- backends ----------------------------------------------------------------------------------------------------


def test_commands_are_used_without_matching_pyslurm(monkeypatch: pytest.MonkeyPatch) -> None:
    from slurm_ft.slurm import client

    def chosen(installed: str | None, slurm: bytes) -> tuple[str, str]:
        def find(name: str) -> str:
            if installed is None:
                raise importlib.metadata.PackageNotFoundError(name)
            return installed

        monkeypatch.setattr(importlib.metadata, "version", find)
        choice = choose(client.Commands(FakeCommands({("squeue",): slurm})))
        return choice.reader.name, choice.why

    assert chosen(None, b"slurm 25.11.2\n") == ("commands", "pyslurm is not installed")
    assert chosen("25.11.2", b"slurm-wlm 22.05.8\n") == ("commands", "pyslurm 25.11.2 does not match Slurm 22.05")
    # Importing pyslurm ends the process where Slurm is not configured, so it is not tried.
    assert chosen("25.11.2", b"")[1].endswith("version is unknown")
    assert choose(client.Commands(cluster="nordlys")).why == "pyslurm can only query the local cluster"


def test_missing_version() -> None:
    assert version(Unreachable("no")) is None


def test_unknown_job_in_each_release(release: str) -> None:
    err = (RECORDED / release / "squeue-unknown.err").read_bytes()
    assert SlurmClient(FakeCommands({}, err, 1)).job(4711) == Unknown("4711")
    assert CommandReader().name == "commands"
    err = (RECORDED / release / "scancel-unknown.err").read_bytes()
    assert SlurmClient(FakeCommands({}, err, 0)).cancel(4711) == Unknown("4711")

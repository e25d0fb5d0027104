"""Slurm's job states, reason codes and exit codes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from slurm_ft.slurm.reasons import REASONS, describe_reason, explain_pending
from slurm_ft.slurm.states import STATES, ExitCode, JobPhase, SlurmState, parse_exit_code, parse_state


@pytest.mark.parametrize("state", STATES, ids=lambda state: state.name)
def test_every_state_is_read_by_its_code_and_its_name_in_any_case(state: SlurmState) -> None:
    for text in (state.code, state.name, state.name.lower(), f" {state.name} ", f"{state.name}+"):
        assert parse_state(text).state is state
    assert state.description
    assert state.phase is not JobPhase.UNKNOWN
    assert [state.pending, state.running, state.final].count(True) == (state.phase is not JobPhase.ENDING)


def test_state_names_are_unique() -> None:
    description = [name for state in STATES for name in (state.code, state.name)]
    assert len(description) == len(set(description))


@pytest.mark.parametrize(
    ("text", "name", "uid"),
    [
        ("CANCELLED by 1000", "CANCELLED", 1000),
        ("CANCELLED by 0", "CANCELLED", 0),
        ("CANCELLED+", "CANCELLED", None),
        ("OUT_OF_ME+", "OUT_OF_MEMORY", None),
        ("RUNNING+", "RUNNING", None),
        ("CA", "CANCELLED", None),
        ("OOM", "OUT_OF_MEMORY", None),
        ("NF", "NODE_FAIL", None),
        ("PR", "PREEMPTED", None),
        ("RQ", "REQUEUED", None),
        ("CG", "COMPLETING", None),
    ],
)
def test_rw01_state_and_cancelling_user(text: str, name: str, uid: int | None) -> None:
    field = parse_state(text)
    assert (field.state.name, field.cancelled_by, field.raw) == (name, uid, text)


def test_rw01_description_names_the_cancelling_user() -> None:
    assert parse_state("CANCELLED by 0").description == "cancelled by root"
    assert parse_state("CANCELLED by 1000").description == "cancelled by user 1000"
    assert parse_state("CANCELLED").description == "cancelled"


@pytest.mark.parametrize("text", ["HIBERNATING", "COMPLET+", "R+U", "", "  ", "RUN", "RUNNING,COMPLETING"])
def test_rw01_a_state_that_is_not_in_the_table_is_unknown_and_shown_raw(text: str) -> None:
    field = parse_state(text)
    assert field.state.phase is JobPhase.UNKNOWN
    assert field.description == f"unknown: {text.strip()}"
    assert not (field.state.pending or field.state.running or field.state.final)


@given(st.text())
def test_parsers_never_raise(text: str) -> None:
    parse_state(text)
    describe_reason(text)
    parse_exit_code(text)


@pytest.mark.parametrize("name", ["PREEMPTED", "COMPLETING", "NODE_FAIL", "BOOT_FAIL", "LAUNCH_FAILED"])
def test_rw42_requeueable_states_are_not_final(name: str) -> None:
    assert parse_state(name).state.phase is JobPhase.ENDING


def test_rw42_preempted_job_is_never_final() -> None:
    seen = [parse_state(text).state for text in ("RUNNING", "COMPLETING", "PREEMPTED", "PENDING", "RUNNING")]
    assert not any(state.final for state in seen)


@pytest.mark.parametrize(
    ("text", "expected", "status", "description"),
    [
        ("0:0", ExitCode(0, 0), 0, "exit code 0"),
        ("1:0", ExitCode(1, 0), 1, "exit code 1"),
        ("0:9", ExitCode(0, 9), 137, "killed by signal 9 (SIGKILL)"),
        ("1:9", ExitCode(1, 9), 137, "killed by signal 9 (SIGKILL)"),
        ("0:125", ExitCode(0, 125), 253, "killed by signal 125"),
        # squeue -O exit_code prints the wait status: seen for `exit 137` and for a script that killed itself
        ("35072", ExitCode(137, 0), 137, "exit code 137"),
        ("9", ExitCode(0, 9), 137, "killed by signal 9 (SIGKILL)"),
    ],
)
def test_an_exit_code_pair_says_code_and_signal(text: str, expected: ExitCode, status: int, description: str) -> None:
    code = parse_exit_code(text)
    assert code == expected
    assert (code.status, code.description) == (status, description)


@pytest.mark.parametrize("text", ["", "N/A", "1:", ":9", "-1", "1:2:3", "one"])
def test_text_that_is_not_an_exit_code_is_none(text: str) -> None:
    assert parse_exit_code(text) is None


@pytest.mark.parametrize(
    ("text", "description"),
    [
        ("Priority", "jobs with a higher priority go first"),
        ("(Resources)", "waiting for enough free nodes"),
        ("QOSMaxJobsPerUserLimit", "you have reached the limit for each user of this QOS"),
        ("AssocGrpCPUMinutesLimit", "all jobs of your account together have reached its limit"),
        (
            "ReqNodeNotAvail, UnavailableNodes:node4",
            "a required node is down, drained or reserved (UnavailableNodes:node4)",
        ),
        (
            "(ReqNodeNotAvail(Unavailable:node[1-2]))",
            "a required node is down, drained or reserved (Unavailable:node[1-2])",
        ),
        ("launch failed requeued held", "the launch failed, so the job was requeued and held"),
    ],
)
def test_reason_description_keeps_details(text: str, description: str) -> None:
    assert describe_reason(text) == description


@pytest.mark.parametrize(
    ("text", "description"),
    [
        ("JobHeldUser", "held by its owner; `scontrol release 12` releases it"),
        (
            "PartitionTimeLimit",
            "the job requests more time than its partition allows; check the partition limits with `sinfo",
        ),
        ("DependencyNeverSatisfied", "it will never start; cancel it with scancel"),
        ("job_requeued_in_held_state", "job_requeued_in_held_state"),
        ("launch_failed_requeued_held", "then `scontrol release 12`"),
        ("BeginTime", "the job's begin time has not been reached"),
        ("MoonPhase", "MoonPhase"),
    ],
)
def test_reason_includes_advice(text: str, description: str) -> None:
    assert description in explain_pending(text, "12")


def test_every_reason_and_its_advice_are_one_short_phrase() -> None:
    for name, reason in REASONS.items():
        assert reason.description and not reason.description.endswith("."), name
        assert len(explain_pending(name, "12")) < 160, name


def test_unknown_reason_is_unchanged() -> None:
    assert describe_reason("MoonPhase (waxing), day 3") == "MoonPhase (waxing), day 3"

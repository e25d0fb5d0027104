"""The timing of heals: when it runs, its rounds and failures with simulated ranks, and its advice."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.health.heals.report import HealReport, Timing
from slurm_ft.health.heals.timing import HealJobStep, Timer, time_heals
from tests.unit.health.environment import CLEAN

TWO_RANKS_PER_NODE = """
import json, signal, sys
rate, fault = float(sys.argv[1]), sys.argv[2]
given = {"size": 0}
for line in sys.stdin:
    method, arguments = json.loads(line)
    given |= arguments
    seconds = 0.1 + given["size"] / rate
    assert given["size"] <= 2**30 and seconds < 4
    if method == "fetch" and given["transport"] == "tcp":
        exec(fault)
    for task in 3, 1, 0, 2:
        response = dict(host=f"n{task // 2}", gpu=task % 2, task=task, limit=2**30, device="cpu", interfaces=[])
        response |= dict(address="", provider="", cards=[], failed_cards=["ib1"], used_tcp=False)
        response |= dict(began=0, ended=seconds)
        print(json.dumps(response), flush=True)
"""


def simulate(rate: float, fault: str = "", timeout: float = 60.0) -> HealReport:
    step = HealJobStep([sys.executable, "-c", TWO_RANKS_PER_NODE, str(rate), fault], os.environ, 2)
    return asyncio.run(Timer(step, timeout).time_all("fabric"))


@pytest.mark.parametrize("rate", [1e5, 1e8, 2e10])
def test_rounds_are_bounded_and_give_the_sum_of_the_ranks_without_setup(rate: float) -> None:
    report = simulate(rate)
    assert (report.donor, report.receiver) == ("n0", "n1")
    assert report.timings[0].rates == pytest.approx([2 * rate] * 3, rel=0.1)
    assert report.timings[0].result.endswith("; no connection over ib1")


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("raise OSError('no card')", "OSError: no card"),
        ("print('srun: error: n1: task 2: Killed', flush=True); signal.pause()", "srun: error: n1: task 2: Killed"),
    ],
)
def test_crash_spares_the_next_setting(fault: str, problem: str) -> None:
    report = simulate(1e9, fault)
    assert report.timings[0].problem == problem
    assert "for `slurm-ft submit` and `run`: --state-transport fabric" in report.lines()


def test_hang_ends_at_the_timeout() -> None:
    assert simulate(1e9, "signal.pause()", 0.2).timings[0].result == "unavailable: no result within 0.2 s"


@pytest.mark.parametrize(
    ("rates", "options", "rate"),
    [
        ([1.1e9, 1.1e9, 1.1e9], "tcp (the default; nothing else is clearly faster)", "1GB/s"),
        ([1e9, 2e9, 3e9], "tcp (the default; nothing else is clearly faster)", "1GB/s"),
        ([2e9, 3e9, 9e9], "tcp --state-interface '=ib0'", "3GB/s"),
    ],
)
def test_only_a_clear_gain_changes_the_advice(rates: list[float], options: str, rate: str) -> None:
    timings = [Timing("tcp", rates=[1e9] * 3), Timing("tcp", "=ib0", rates=rates), Timing("fabric", problem="no")]
    *_, for_runs, for_plan = HealReport(timings=timings).lines()
    assert for_runs.endswith(f"--state-transport {options}")
    assert for_plan.endswith(f"--heal-rate {rate}")


def test_python_without_torch_gives_one_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} -IS "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(sys, "executable", str(python))
    [line] = time_heals(Mock(), ("n0", "n1"), {}, 1.0).lines()
    assert line.startswith(f"heals were not timed: {python} lacks torch or torchft")


@pytest.mark.parametrize(
    ("options", "variables", "is_timed"),
    [
        ("", {"ENVIRONMENT": "BATCH"}, True),
        ("--all", {}, True),
        ("--all", {"ENVIRONMENT": "BATCH"}, False),
        ("--all -v", {"ENVIRONMENT": "BATCH"}, True),
        ("--all", {"SLURM_FT_RUN": "/run"}, False),
        ("--all", {"SLURM_JOB_NUM_NODES": "1"}, False),
        ("--no-heals", {}, False),
        ("--storage", {}, False),
        ("--storage --heals", {}, True),
    ],
)
def test_when_heals_are_timed(
    options: str, variables: dict[str, str], is_timed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_hosts = Mock(return_value=([], None))
    monkeypatch.setattr("slurm_ft.health.hosts.check_hosts", check_hosts)
    site = tmp_path / "site.toml"
    site.write_text('state_interface = "ib"')
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "n[0-1]", "SLURM_FT_SITE": str(site), "ENVIRONMENT": ""}
    CliRunner().invoke(cli, ["check", "--hosts", *options.split()], env={**CLEAN, **job, **variables})
    _, requirements, *_, heal_seconds = check_hosts.call_args.args
    assert bool(heal_seconds) == is_timed
    assert requirements.environ["SLURM_FT_STATE_INTERFACE"] == "ib"


def test_heals_option_needs_hosts() -> None:
    result = CliRunner().invoke(cli, ["check", "--heals"], env=CLEAN)
    assert result.exit_code == 2
    assert "add --hosts" in result.output

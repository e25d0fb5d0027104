"""Plans: what they advise holds together, comes from the real decisions, and is not given for what cannot be."""

from __future__ import annotations

import json
import math
import shlex
from dataclasses import replace
from pathlib import Path
from statistics import mean

import pytest
from click.testing import CliRunner, Result

from slurm_ft.cli import cli
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.errors import UsageError
from slurm_ft.plan import advice, rates, simulate
from slurm_ft.plan.simulate import Cause, Outcome, Setting, Simulation
from tests.histories import T0, failed_run, long_run, write_run

DAY = 86_400.0
BENCH = Setting(replicas=8, nodes=1, spares=0, min_replicas=1, seconds=80.0, rates={}, step=0.2, sync_steps=20)
"""The runs of docs/performance.md, Goodput."""
LARGE = Setting(100, 2, 40, 90, 7 * DAY, {Cause.HOST: 2e-7, Cause.PROCESS: 2e-6}, step=4.0, sync_steps=20)
WISH = ["--hosts", "64", "--state", "80GB", "--step", "4s", "--time", "10h"]


def outcomes(setting: Setting, runs: int = 50) -> list[Outcome]:
    return [Simulation(setting, seed).run() for seed in range(runs)]


def goodput(setting: Setting, runs: int = 50) -> float:
    return mean(outcome.goodput for outcome in outcomes(setting, runs))


def plan(*options: str) -> Result:
    return CliRunner().invoke(cli, ["plan", *options], env={"SLURM_FT_RUNS": ""}, prog_name="slurm-ft")


def wish(**changes: object) -> advice.PlanInputs:
    usual = advice.PlanInputs(hosts=64, seconds=7 * DAY, step=4.0, rates=rates.read_table(), state=80e9)
    return replace(usual, **changes)  # type: ignore[arg-type]


# --- the simulation --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("cause", "spares", "measured"), [(Cause.PROCESS, 0, 0.973), (Cause.HOST, 9, 0.889)])
def test_runs_that_were_measured_come_out_within_a_tenth(cause: Cause, spares: int, measured: float) -> None:
    """A fault every 15 s in eight replicas: the table in docs/performance.md."""
    found = goodput(replace(BENCH, spares=spares, rates={cause: 1 / 15 / 8}), 200)
    assert found == pytest.approx(measured, rel=0.1)
    assert 1 - found == pytest.approx(1 - measured, rel=0.5)  # a run without any failure would pass the first


def test_without_failures_only_saves_cost_time() -> None:
    assert goodput(BENCH, 1) == 1.0
    assert goodput(replace(BENCH, saving=1.0, save_every=9.0), 1) == pytest.approx(0.9)


def test_a_lost_host_takes_a_spare_and_without_one_its_replica_stays_away() -> None:
    lossy = replace(LARGE, rates={Cause.HOST: 1e-7})
    kept, lost = outcomes(lossy, 5), outcomes(replace(lossy, spares=0), 5)
    assert all(one.missing == 0 and one.spares < lossy.spares for one in kept)
    assert all(one.missing > 0 for one in lost)


def test_hosts_that_are_lost_on_purpose_are_away_from_then_on() -> None:
    found = Simulation(replace(BENCH, rates={Cause.HOST: 1.0}), 0, [20.0, 48.0]).run()
    assert (found.failures, found.missing) == (2, 2)
    assert found.goodput == pytest.approx(1 - (60 + 32) / (8 * 80), abs=0.01)


def test_a_faulty_gpu_is_left_when_the_restarts_there_are_used_up() -> None:
    faulty = replace(BENCH, spares=4, seconds=4 * DAY, rates={Cause.GPU: 1 / DAY / 8})
    patient = replace(faulty, policy=Policy(in_place=Budget(9, 3600.0), host=Budget(9, 3600.0), same_failures=9))
    (found,), (later,) = outcomes(faulty, 1), outcomes(patient, 1)
    assert found.missing == 0 and found.spares < 4
    assert 1 - later.goodput > 2 * (1 - found.goodput)


def test_one_replica_of_2048_nodes_with_enough_spares_never_ends_early():
    llama = replace(LARGE, replicas=1, nodes=2048, spares=200, min_replicas=1, seconds=14 * DAY)
    found = outcomes(replace(llama, rates=rates.read_table().of), 2)
    assert all(one.ended is None and one.failures > 70 for one in found)


def test_a_run_with_too_few_replicas_ends_and_the_rest_of_its_time_is_lost() -> None:
    found = outcomes(replace(LARGE, spares=0, min_replicas=99), 5)
    assert all(one.ended is not None and one.goodput < one.ended / LARGE.seconds + 0.01 for one in found)


def test_those_that_are_simulated_stand_for_all(monkeypatch: pytest.MonkeyPatch) -> None:
    lossy = replace(LARGE, spares=0, min_replicas=50, seconds=DAY, rates={Cause.HOST: 7e-7, Cause.PROCESS: 3e-7})
    few = goodput(lossy, 12)
    monkeypatch.setattr(simulate, "SIMULATED", LARGE.replicas)
    assert 1 - few == pytest.approx(1 - goodput(lossy, 12), rel=0.3)


# --- the advice ------------------------------------------------------------------------------------------------


def test_the_plan_uses_each_host_and_submit_takes_its_options() -> None:
    found = advice.plan(wish(hosts=61, state=600e9))
    setting = found.setting
    assert setting.replicas * setting.nodes + setting.spares == 61 and setting.nodes == 2
    words = shlex.split(found.submit)
    result = CliRunner().invoke(cli, [*words[1:-1], "--dry-run", "--", "python", "-c", "pass"], prog_name="slurm-ft")
    assert result.exit_code == 0, result.output
    assert "--nodes=61" in result.output and "--time=7-00:00:00" in result.output


def test_the_budgets_of_a_run_are_those_of_its_plan() -> None:
    frequent = wish(hosts=8, seconds=3600.0, rates=rates.Rates({Cause.PROCESS: 1 / 200}, ""), sync_steps=1)
    generous = Policy(in_place=Budget(1000, 600.0))
    usual, found = advice.plan(frequent), advice.plan(replace(frequent, policy=generous))
    assert usual.ended > 0 == found.ended
    assert "--restarts-in-place 1000" in found.submit and "--restarts" not in usual.submit


def test_replicas_of_several_hosts_get_spares_and_single_hosts_none() -> None:
    assert advice.plan(wish(hosts=512, state=1e12)).setting.spares > 0
    assert advice.plan(wish(hosts=512)).setting.spares == 0


def test_saves_follow_the_square_root_of_how_rare_the_end_of_a_run_is() -> None:
    ends = rates.Rates({Cause.RUN: 1e-8}, "")
    often, rare = (advice.plan(wish(hosts=hosts, rates=ends)).setting.save_every for hosts in (400, 100))
    assert rare == pytest.approx(2 * often) == pytest.approx(math.sqrt(2 * 40 * 1e6))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        (["--spares", "0", "--min-replicas", "64"], "the first host that is lost ends the run"),
        (["--save-rate", "0.01MB/s", "--mtbf-host", "100h"], "the state cannot be saved: that takes 92.6 days"),
        (["--sync-steps", "10000"], "never synchronise: they do so every 11.1 h, and the run lasts 10 h"),
        (["--sync-steps", "1000", "--mtbf-host", "1h"], "replicas would hardly get on"),
        (["--state", "90TB"], "needs 282 hosts"),
        (["--nodes-per-replica", "65"], "cannot have 65 hosts: there are 64"),
        (["--min-replicas", "65"], "there cannot be 65 at least"),
        (["--spares", "64"], "leave too few"),
        (["--mtbf-host", "1min"], "a failure every 0.937 s for 10 h is too much"),
        (["--step", "4"], "`4` cannot be; write a number above 0 with one of s, min, h, d"),
        (["--mtbf-host", "0h"], "`0h` cannot be"),
    ],
)
def test_what_cannot_be_gets_a_sentence_and_no_number(options: list[str], words: str) -> None:
    result = plan(*WISH, *options)
    assert result.exit_code == 2 and words in " ".join(result.output.split())
    assert "goodput" not in result.output


def test_what_is_missing_is_named() -> None:
    assert "without --step, --state" in plan("--hosts", "4").output


# --- where rates come from -------------------------------------------------------------------------------------


def test_the_rates_are_those_of_the_table_unless_a_time_between_failures_is_given(tmp_path: Path) -> None:
    known = rates.read_table()
    assert 1 / known.total / 3600 == pytest.approx(110_592 * 24 / 422)
    assert known.with_mtbf(2000.0).total == pytest.approx(1 / 2000)
    own = tmp_path / "own.toml"
    own.write_text("host_days = 10\n[failures]\nhang = 5\n")
    assert rates.read_table(own).of == {Cause.HANG: pytest.approx(0.5 / DAY)}


@pytest.mark.parametrize(
    "text", ["", "host_days = 0\n[failures]\nhang = 5", "host_days = 1\n[failures]\nfire = 5", "["]
)
def test_a_table_that_says_nothing_is_refused(text: str, tmp_path: Path) -> None:
    own = tmp_path / "own.toml"
    own.write_text(text)
    with pytest.raises(UsageError, match=r"own\.toml"):
        rates.read_table(own)


def test_a_run_tells_its_own_rates_pace_and_recovery_times(tmp_path: Path) -> None:
    seen = rates.from_run(write_run(tmp_path / "run", long_run(2, 3600, 3)))
    assert seen.rates.of == {Cause.PROCESS: pytest.approx(3 / 2 / 3602, rel=0.01)}
    assert seen.step == pytest.approx(1.0, rel=0.05) and seen.sync_steps == 1
    assert seen.recovery.process == pytest.approx(0.02) and seen.recovery.start == pytest.approx(4.5, abs=0.1)
    found = json.loads(plan("--from", str(tmp_path / "run"), "--time", "1h", "--json").stdout)
    assert found["hosts"] == 2 and found["save_every"] is None and 0.9 < found["goodput"]["median"] < 1


def test_a_run_that_tells_too_little_is_refused(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no failure"):
        rates.from_run(write_run(tmp_path / "calm", long_run(2, 100, 0)))
    with pytest.raises(UsageError, match="pace"):
        rates.from_run(write_run(tmp_path / "short", [event for event in failed_run() if event.t < T0 + 5]))


def test_the_figure_shows_other_numbers_of_spares(tmp_path: Path) -> None:
    result = plan(*WISH, "--plot", str(tmp_path / "plan.svg"))
    assert result.exit_code == 0 and (tmp_path / "plan.svg").read_text().startswith("<?xml")
    assert "end it in .png, .svg or .pdf" in plan(*WISH, "--plot", str(tmp_path / "plan.doc")).output

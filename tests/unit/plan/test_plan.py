"""The planner: simulation, recommendations and failure rates."""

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
from slurm_ft.plan.simulate import Outcome, Setting, SimulatedCause, Simulation, simulate_run
from tests.support.histories import T0, failed_run, long_run, write_run

DAY = 86_400.0
BENCH = Setting(replicas=8, nodes=1, spares=0, min_replicas=1, seconds=80.0, rates={}, step=0.2, sync_steps=20)
"""The runs of `scripts/bench/recovery --goodput`."""
LARGE = Setting(
    100, 2, 40, 90, 7 * DAY, {SimulatedCause.HOST: 2e-7, SimulatedCause.PROCESS: 2e-6}, step=4.0, sync_steps=20
)
OPTIONS = ["--hosts", "64", "--state", "80GB", "--step", "4s", "--time", "10h"]


def outcomes(setting: Setting, runs: int = 50) -> list[Outcome]:
    return [Simulation(setting, seed).run() for seed in range(runs)]


def goodput(setting: Setting, runs: int = 50) -> float:
    return mean(outcome.goodput for outcome in outcomes(setting, runs))


def plan(*options: str) -> Result:
    return CliRunner().invoke(cli, ["plan", *options], env={"SLURM_FT_RUNS": ""}, prog_name="slurm-ft")


def inputs(**changes: object) -> advice.PlanInputs:
    default = advice.PlanInputs(hosts=64, seconds=7 * DAY, step=4.0, rates=rates.read_table(), state=80e9)
    return replace(default, **changes)  # type: ignore[arg-type]


# --- the simulation --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("cause", "spares", "measured"), [(SimulatedCause.PROCESS, 0, 0.973), (SimulatedCause.HOST, 9, 0.889)]
)
def test_prediction_is_within_ten_percent_of_measured_runs(cause: SimulatedCause, spares: int, measured: float) -> None:
    """A fault every 15 s in eight replicas, as measured by `scripts/bench/recovery --goodput`."""
    result = goodput(replace(BENCH, spares=spares, rates={cause: 1 / 15 / 8}), 200)
    assert result == pytest.approx(measured, rel=0.1)
    assert 1 - result == pytest.approx(1 - measured, rel=0.5)  # a run without any failure would pass the first


def test_without_failures_only_saves_cost_time() -> None:
    assert goodput(BENCH, 1) == 1.0
    assert goodput(replace(BENCH, saving=1.0, save_every=9.0), 1) == pytest.approx(0.9)


def test_lost_node_uses_a_spare_or_loses_its_replica() -> None:
    lossy = replace(LARGE, rates={SimulatedCause.HOST: 1e-7})
    with_spares = outcomes(lossy, 5)
    lost = outcomes(replace(lossy, spares=0), 5)
    assert all(outcome.missing == 0 and outcome.spares < lossy.spares for outcome in with_spares)
    assert all(outcome.missing > 0 for outcome in lost)


def test_scripted_node_losses_are_permanent() -> None:
    result = Simulation(replace(BENCH, rates={SimulatedCause.HOST: 1.0}), 0, [20.0, 48.0]).run()
    assert (result.failures, result.missing) == (2, 2)
    assert result.goodput == pytest.approx(1 - (60 + 32) / (8 * 80), abs=0.01)


def test_faulty_gpu_is_replaced() -> None:
    (result,) = outcomes(replace(BENCH, spares=4, seconds=4 * DAY, rates={SimulatedCause.GPU: 1 / DAY / 8}), 1)
    assert result.missing == 0 and result.spares < 4


@pytest.mark.parametrize("cause", [SimulatedCause.HOST, SimulatedCause.GPU])
@pytest.mark.parametrize("replicas", [1, 8])
def test_run_without_spares_pays_a_requeue_for_each_lost_node(cause: SimulatedCause, replicas: int) -> None:
    setting = replace(BENCH, replicas=replicas, min_replicas=replicas, spares=0, seconds=20 * DAY, save_every=1.0)
    result = simulate_run(replace(setting, rates={cause: 1 / DAY / setting.hosts}), 0)
    assert result.ended is None and result.requeues == result.failures > 5
    assert 1 - result.goodput == pytest.approx(result.requeues * setting.recovery.restart / setting.seconds, rel=0.1)


def test_one_replica_of_2048_nodes_with_enough_spares_never_ends_early():
    llama = replace(LARGE, replicas=1, nodes=2048, spares=200, min_replicas=1, seconds=14 * DAY)
    result = outcomes(replace(llama, rates=rates.read_table().of), 2)
    assert all(outcome.ended is None and outcome.failures > 70 for outcome in result)


def test_a_run_with_too_few_replicas_ends_and_the_rest_of_its_time_is_lost() -> None:
    result = outcomes(replace(LARGE, spares=0, min_replicas=99), 5)
    assert all(
        outcome.ended is not None and outcome.goodput < outcome.ended / LARGE.seconds + 0.01 for outcome in result
    )


def test_modeled_subset_matches_a_full_simulation(monkeypatch: pytest.MonkeyPatch) -> None:
    lossy = replace(
        LARGE, spares=0, min_replicas=50, seconds=DAY, rates={SimulatedCause.HOST: 7e-7, SimulatedCause.PROCESS: 3e-7}
    )
    few = goodput(lossy, 12)
    monkeypatch.setattr(simulate, "SIMULATED", LARGE.replicas)
    assert 1 - few == pytest.approx(1 - goodput(lossy, 12), rel=0.3)


# --- the advice ------------------------------------------------------------------------------------------------


def test_the_plan_uses_each_host_and_submit_takes_its_options() -> None:
    advised = advice.plan(inputs(hosts=61, state=600e9, mode="diloco"))
    setting = advised.setting
    assert setting.replicas * setting.nodes + setting.spares == 61 and setting.nodes == 3
    argv = shlex.split(advised.submit)
    result = CliRunner().invoke(cli, [*argv[1:-1], "--dry-run", "--", "python", "-c", "pass"], prog_name="slurm-ft")
    assert result.exit_code == 0, result.output
    assert "--nodes=61" in result.output and "--time=7-00:00:00" in result.output
    assert "--cpus-per-task=56" in result.output


def test_plan_uses_the_given_budgets() -> None:
    frequent = inputs(hosts=8, seconds=3600.0, rates=rates.Rates({SimulatedCause.PROCESS: 1 / 200}, ""), sync_steps=1)
    generous = Policy(in_place=Budget(1000, 600.0))
    default = advice.plan(frequent)
    result = advice.plan(replace(frequent, policy=generous))
    assert default.ended > 0 == result.ended
    assert "--restarts-in-place 1000" in result.submit and "--restarts" not in default.submit


def test_replicas_of_several_hosts_get_spares_and_single_hosts_none() -> None:
    assert advice.plan(inputs(hosts=512, state=1e12)).setting.spares > 0
    assert advice.plan(inputs(hosts=512)).setting.spares == 0


def test_checkpoint_interval_follows_young_daly() -> None:
    ends = rates.Rates({SimulatedCause.RUN: 1e-7}, "")
    often, rare = (advice.plan(inputs(hosts=hosts, rates=ends)).setting.save_every for hosts in (400, 100))
    assert rare == pytest.approx(2 * often) == pytest.approx(math.sqrt(2 * 40 * 1e5))


@pytest.mark.parametrize("rate", [0.0, 1e-12])
def test_checkpoints_are_at_most_an_hour_apart_unless_they_are_slow(rate) -> None:
    ends = rates.Rates({SimulatedCause.RUN: rate}, "")
    assert advice.plan(inputs(rates=ends)).setting.save_every == 3600
    slow = advice.plan(inputs(rates=ends, save_rate=inputs().save_rate / 10)).setting
    assert slow.save_every == pytest.approx(20 * slow.saving)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        (["--save-rate", "0.01MB/s", "--mtbf-host", "100h"], "checkpoints would rarely finish: each takes 92.6 days"),
        (["--sync-steps", "10000"], "never sync: the interval is 11.1 h, the run only 10 h"),
        (["--sync-steps", "1000", "--mtbf-host", "1h"], "replicas would barely progress"),
        (["--state", "90TB"], "needs 282 nodes"),
        (["--nodes-per-replica", "65"], "cannot have 65 nodes: --hosts is 64"),
        (["--min-replicas", "65"], "but --min-replicas is 65"),
        (["--parameters", "8B"], "both give the model's size"),
        (["--parameters", "8GB"], "`8GB` is not a count"),
        (["--mode", "per-step", "--sync-steps", "5"], "remove --sync-steps"),
        (["--spares", "64"], "leave too few"),
        (["--mtbf-host", "50s"], "cannot simulate a failure every 0.781 s for 10 h"),
        (["--step", "4"], "`4` is not a duration; write for example 90s"),
        (["--mtbf-host", "0h"], "`0h` is out of range"),
    ],
)
def test_infeasible_inputs_are_rejected(options: list[str], expected: str) -> None:
    result = plan(*OPTIONS, *options)
    assert result.exit_code == 2 and expected in " ".join(result.output.split())
    assert "goodput" not in result.output


def test_missing_options_are_named() -> None:
    assert "a plan needs --step, --state" in plan("--hosts", "4").output


# --- where rates come from -------------------------------------------------------------------------------------


def test_the_rates_are_those_of_the_table_unless_a_time_between_failures_is_given(tmp_path: Path) -> None:
    known = rates.read_table()
    assert 1 / known.total / 3600 == pytest.approx(110_592 * 24 / 422)
    assert known.with_mtbf(2000.0).total == pytest.approx(1 / 2000)
    own = tmp_path / "own.toml"
    own.write_text("host_days = 10\n[failures]\nhang = 5\n")
    assert rates.read_table(own).of == {SimulatedCause.HANG: pytest.approx(0.5 / DAY)}


@pytest.mark.parametrize(
    "text", ["", "host_days = 0\n[failures]\nhang = 5", "host_days = 1\n[failures]\nfire = 5", "["]
)
def test_invalid_table_is_rejected(text: str, tmp_path: Path) -> None:
    own = tmp_path / "own.toml"
    own.write_text(text)
    with pytest.raises(UsageError, match=r"own\.toml"):
        rates.read_table(own)


def test_rates_and_times_are_measured_from_a_run(tmp_path: Path) -> None:
    stats = rates.from_run(write_run(tmp_path / "run", long_run(2, 3600, 3)))
    assert stats.rates.of == {SimulatedCause.PROCESS: pytest.approx(3 / 2 / 3602, rel=0.01)}
    assert stats.step == pytest.approx(1.0, rel=0.05) and stats.sync_steps == 1
    assert stats.recovery.process == pytest.approx(0.02) and stats.recovery.start == pytest.approx(4.5, abs=0.1)
    result = json.loads(plan("--from", str(tmp_path / "run"), "--time", "1h", "--json").stdout)
    assert result["hosts"] == 2 and result["save_every"] is None and 0.9 < result["goodput"]["median"] < 1


def test_run_with_too_little_data_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="no failure"):
        rates.from_run(write_run(tmp_path / "healthy", long_run(2, 100, 0)))
    with pytest.raises(UsageError, match="step time"):
        rates.from_run(write_run(tmp_path / "short", [event for event in failed_run() if event.t < T0 + 5]))


def test_the_figure_shows_other_numbers_of_spares(tmp_path: Path) -> None:
    result = plan(*OPTIONS, "--plot", str(tmp_path / "plan.svg"))
    assert result.exit_code == 0 and (tmp_path / "plan.svg").read_text().startswith("<?xml")
    assert "use the suffix .png, .svg or .pdf" in plan(*OPTIONS, "--plot", str(tmp_path / "plan.doc")).output


def memory_plan(*options):
    result = plan("--hosts=16", "--step=10s", "--time=1h", "--gpu-memory=192GB", "--json", *options)
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout), result.stderr


@pytest.mark.parametrize(
    ("options", "per_gpu", "per_node"),
    [
        ([], 16, 96),
        (["--mode=diloco"], 28, 192),
        (["--fragments=4"], 22, 192),
        (["--mode=per-step"], 16, 96),
        (["--mode=local-sgd"], 20, 96),
        (["--mode=diloco", "--keeper=live"], 32, 224),
        (["--mode=diloco", "--keeper=snapshot", "--copies=2"], 28, 832),
    ],
)
def test_memory_of_8b_follows_the_options(options, per_gpu, per_node):
    result, stderr = memory_plan("--parameters=8B", *options)
    assert result["memory"] == {"per_gpu": per_gpu * 10**9, "per_node": per_node * 10**9} and not stderr


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        (["--parameters=60B"], "needs 210 GB of memory per GPU"),
        (["--parameters=70B"], "needs 245 GB of memory per GPU"),
        (["--parameters=8B", "--keeper=snapshot", "--host-memory=480GB"], "needs 512 GB of memory per node"),
    ],
)
def test_plan_adds_nodes_or_warns_when_memory_is_short(options, warning):
    result, stderr = memory_plan(*options, "--sync-steps=20")
    assert result["nodes_per_replica"] == 2 and not stderr
    assert warning in memory_plan(*options, "--sync-steps=20", "--nodes-per-replica=1")[1]


@pytest.mark.parametrize(
    ("options", "sync", "heal"),
    [
        ([], "0.401 s", "24 GB/s"),
        (["--gpus-per-node=4"], "0.801 s", "12 GB/s"),
        (["--network=25GB/s"], "2.56 s", "25 GB/s"),
        (["--network=25GB/s", "--heal-rate=8Gb/s"], "2.56 s", "1 GB/s"),
        (["--network=25GB/s", "--sync-rate=64GB/s"], "1 s", "25 GB/s"),
        (["--sync-rate=8GB/s"], "8 s", "8 GB/s"),
    ],
)
def test_syncs_and_heals_have_their_own_rates(options: list[str], sync: str, heal: str) -> None:
    reasons = memory_plan("--parameters=8B", "--mode=diloco", *options)[0]["reasons"]
    assert f"a sync takes {sync};" in reasons["synchronise"]
    assert f"at {heal} per node" in reasons["heal"]


@pytest.mark.parametrize(
    ("options", "sync_steps", "price"),
    [
        ([], 1, (0.02 + 2.1e-6 * 16**2) / 10),
        (["--step-price=0.1s"], 1, (0.1 + 2.1e-6 * 16**2) / 10),
        (["--step-price=0.3s"], 3, 0.4005 / 30),
        (["--sync-rate=8GB/s"], 41, 8.0005 / 410),
        (["--mode=diloco"], 3, 0.4005 / 30),
        (["--nodes-per-replica=16"], 1, 0),
    ],
    ids=["default", "measured", "too expensive", "slow network", "given mode", "one replica"],
)
def test_price_of_a_step_decides_the_mode(options, sync_steps, price):
    result, _ = memory_plan("--parameters=8B", *options)
    assert result["sync_steps"] == sync_steps
    assert result["price"] == pytest.approx(price, abs=1e-5)


@pytest.mark.parametrize(
    ("step", "text"),
    [("10s", "without replicas, failures would cost 0.25 %"), ("1.2s", "so consider --nodes-per-replica 16")],
)
def test_price_is_compared_with_what_replicas_save(step, text):
    assert text in memory_plan("--parameters=8B", f"--step={step}")[0]["reasons"]["price"]


def test_heal_uses_the_rate_of_all_nodes_of_a_replica() -> None:
    assert advice.plan(inputs(seconds=3600.0, nodes=2, heal_rate=1e9)).setting.healing == 40.0

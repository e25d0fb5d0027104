"""Smoke tests of the benchmarks with real processes. They do not assert speed."""

from __future__ import annotations

import json
import re
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import pytest
from steps.timeline import Timeline
from trainings.ways import start_lighthouse

from slurm_ft.errors import LaunchError
from slurm_ft.observe import report
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing import devcluster_network
from slurm_ft.testing.devcluster_config import find_programs
from tests.support.requirements import needs_torchft
from tests.support.waiting import wait_until

BENCH = Path(__file__).parents[3] / "scripts" / "bench"


def run(name: str, *arguments: str) -> tuple[str, str]:
    result = subprocess.run(
        [sys.executable, BENCH / name, *arguments],
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=450,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout, result.stderr


def require_devcluster(with_network=False):
    try:
        find_programs()
    except LaunchError as error:
        pytest.skip(f"{error.message} ({error.hint})")
    if with_network and (why := devcluster_network.unavailable_reason()):
        pytest.skip(why)


def test_every_benchmark_has_a_smoke_test():
    scripts = {file.name for file in BENCH.iterdir() if file.is_file() and file.suffix != ".md"}
    assert scripts == set(re.findall(r'\brun\("(\w+)"', Path(__file__).read_text()))


def children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


@pytest.mark.long
@needs_torchft
def test_recovery_measures_a_kill_and_lists_skipped_methods(tmp_path):
    figures = tmp_path / "out.json"
    plot = tmp_path / "out.svg"
    methods = ("--only", "slurm-ft in place, peer", "--only", "slurm-ft spare (host killed)")
    out, stderr = run("recovery", "--quick", *methods, "--json", str(figures), "--plot", str(plot))
    assert "skipped: slurm-ft spare (host killed): --local" in stderr
    [item] = json.loads(figures.read_text())["recovery"]["slurm-ft in place, peer"]
    assert item["detected"] >= 0 and 0 <= item["relaunched"] < item["joined"] < item["committed"]
    assert "slurm-ft in place, peer" in out and plot.read_text().startswith("<svg")


def test_recovery_that_measured_nothing_exits_with_1():
    argv = [sys.executable, BENCH / "recovery", "--quick", "--only", "slurm-ft spare (host killed)"]
    result = subprocess.run(argv, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=150)
    assert result.returncode == 1
    assert "error: nothing was measured" in result.stderr


@needs_torchft
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_interrupted_recovery_prints_partial_results(number, code):
    bench = subprocess.Popen(
        [sys.executable, BENCH / "recovery", "--quick"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=partial(signal.signal, signal.SIGINT, signal.SIG_DFL),
    )
    try:
        wait_until(lambda: any(children(child) for child in children(bench.pid)), 60, "the first run has started")
        bench.send_signal(number)
        out, stderr = bench.communicate(timeout=120)
    finally:
        bench.terminate()
        bench.wait(60)
    assert bench.returncode == code, stderr
    assert "--quick: only 'slurm-ft in place, peer' is measured; --only names others" in stderr
    assert "interrupted; partial results:" in stderr
    assert "slurm-ft in place, peer" in out


@pytest.mark.long
@needs_torchft
def test_quick_goodput_uses_a_short_run(tmp_path):
    figures = tmp_path / "out.json"
    run("recovery", "--quick", "--goodput", "--json", str(figures))
    results = json.loads(figures.read_text())
    assert set(results["goodput"]["slurm-ft in place, peer"]) == {"0.0", "6.0"}
    assert results["setting"]["replicas"] == 2 and results["setting"]["steps"] * results["setting"]["pace"] < 30


@needs_torchft
def test_lighthouse_starts_for_the_baselines(tmp_path):
    process, address = start_lighthouse(tmp_path)
    try:
        assert process.poll() is None and address.startswith("http://127.0.0.1:")
    finally:
        process.kill()
        process.wait()


@pytest.mark.long
@needs_torchft
def test_tensors_measures_every_way():
    out, _ = run("tensors", "--tensors", "20", "--frozen")
    rows = [line.strip("| ").split(" | ") for line in out.splitlines()[2:]]
    assert [(row[0], row.count("-")) for row in rows] == [("plain", 2), ("replicas", 0), ("keep", 2)]


@pytest.mark.long
@needs_torchft
def test_transport_measures_every_method(tmp_path):
    figures = tmp_path / "out.json"
    out, _ = run("transport", "--quick", "--json", str(figures))
    times = json.loads(figures.read_text())["seconds"]
    assert len(times) >= 5 and all(len(seconds) == 1 for seconds in times.values())
    assert all(method in out for method in times)


@pytest.mark.long
@needs_torchft
def test_heal_measures_each_transport_on_its_own_links(tmp_path: Path) -> None:
    require_devcluster(with_network=True)
    figures = tmp_path / "out.json"
    out, _ = run("heal", "--quick", "--json", str(figures))
    results = {result["case"]["transport"]: result for result in json.loads(figures.read_text())["results"]}
    assert set(results) == {"peer", "http", "pg"} and "torchft PGTransport" in out
    for transport, result in results.items():
        slow = result["received"].pop("eth0")
        fast = sum(result["received"].values())
        assert (slow if transport == "http" else fast) > 40e6
        assert 0 < result["transfer"] < result["restart_to_commit"]


@pytest.mark.long
@needs_torchft
def test_the_floor_of_this_machine_is_measured(tmp_path):
    figures = tmp_path / "out.json"
    out, _ = run("floor", "--mib", "1", "--repeat", "2", "--json", str(figures))
    seconds = json.loads(figures.read_text())["seconds"]
    assert set(seconds) == {"fork", "map", "touch", "quorum"} and all(min(times) > 0 for times in seconds.values())
    assert "fork + map + quorum" in out


@pytest.mark.long
def test_launching_many_steps_is_measured_on_a_real_slurm(tmp_path):
    require_devcluster()
    figures = tmp_path / "out.json"
    run("launch", "--quick", "--json", str(figures))
    results = json.loads(figures.read_text())["figures"]
    assert set(results) == {"an srun each, 4 at once", "one srun for all"}
    assert all(item["all"] > 0 and item["again"] > 0 for [item] in results.values())


@pytest.mark.long
def test_scale_with_a_few_simulated_replicas(tmp_path: Path) -> None:
    run("scale", "--replicas=3", "--window=0.5", "--failures=2", f"--json={tmp_path / 'found.json'}")
    (results,) = json.loads((tmp_path / "found.json").read_text())
    assert (results["replicas"], results["lost"]) == (3, 0)
    assert 0 < results["median"] <= results["worst"]
    assert results["quorum_mb"] > 0 and results["logged"] == 0


@pytest.mark.long
@needs_torchft
def test_step_is_counted_and_modelled(tmp_path):
    figures = tmp_path / "out.json"
    out, _ = run("step", "per-step-2-passes", "--tail", "--json", str(figures), "--keep", str(tmp_path))
    calls = Timeline(tmp_path / "per-step-2-passes.tsv").calls
    waiting_streams = {call.stream for call in calls if call.kind == "wait"}
    assert not [name for name in waiting_streams if name.startswith("0:")], "it may share the compute stream's queue"
    results = json.loads(figures.read_text())
    sent = {name: (counts["in_pass"], counts["after_pass"]) for name, counts in results["counted"].items()}
    assert sent.keys() == {"torchtitan-2-passes", "per-step-2-passes"}
    assert sent["torchtitan-2-passes"] == pytest.approx((2, 0), abs=0.01)
    assert sent["per-step-2-passes"] == pytest.approx((1, 0), abs=0.01)
    assert len(results["modelled_seconds"]["per-step-2-passes"]["4 queues"]) == 16
    assert "then vote" in out


@pytest.mark.long
@needs_torchft
def test_host_loss_is_timed():
    require_devcluster(with_network=True)
    out, _ = run("host_loss", "--repeat=1")
    known, started, committed = map(float, re.findall(r": ([.\d]+) s", out))
    assert 0 < known <= started <= committed


@pytest.mark.long
@needs_torchft
@pytest.mark.parametrize("options", [[], ["--copies"]], ids=["alone", "copies"])
def test_keeper_prints_its_table(options):
    out, _ = run("keeper", "--quick", *options)
    assert "restore" in out


@pytest.mark.long
@needs_torchft
def test_both_kinds_of_mesh_are_timed(tmp_path):
    figures = tmp_path / "out.json"
    run("mesh", "--quick", "--json", str(figures))
    results = json.loads(figures.read_text())["figures"]
    assert results["slurm-ft"]
    assert results["slurm-ft"].keys() == results["training"].keys()


@pytest.mark.long
@needs_torchft
def test_native_backend_is_compared_with_gloo():
    out, _ = run("native", "--mib=1", "--rounds=2", "--deaths=1", "--json")
    assert json.loads(out)["ratio of the best"] > 0


@pytest.mark.long
@needs_torchft
def test_trainer_script_is_compared_with_torchrun(tmp_path):
    require_devcluster(with_network=True)
    figures = tmp_path / "out.json"
    out, _ = run("no_failure", "--kinds=DDP", "--state=5", "--steps=10", "--pace=0.1", "--json", str(figures))
    assert len(json.loads(figures.read_text())["results"]) >= 2
    assert "torchrun" in out


@pytest.mark.long
def test_node_records_are_timed():
    out, _ = run("nodes", "--records=2000")
    assert "look-up before a job" in out


@pytest.mark.long
def test_rpcs_of_slurmctld_are_counted():
    require_devcluster()
    out, _ = run("slurmctld_load", "--json")
    assert any(json.loads(out)["calls"].values())


@pytest.mark.long
@needs_torchft
def test_a_join_and_a_leave_are_timed():
    require_devcluster()
    out, _ = run("join", "--repeat=1")
    assert len(re.findall(r": -?\d+\.\d\d s \(", out)) == 3


@pytest.mark.long
@needs_torchft
def test_one_job_and_several_get_through_a_queue_with_the_same_weights():
    require_devcluster()
    out, _ = run("backfill", "--only=light", "--steps=5")
    rows = [line.strip("| ").split(" | ") for line in out.splitlines() if line.startswith("| light")]
    assert [int(row[1]) for row in rows] == [1, 4]
    assert all(float(row[-1]) < 1e-12 for row in rows)


@pytest.mark.long
def test_long_run_simulates_several_hours(tmp_path: Path) -> None:
    program = BENCH.parent / "experiments" / "long_run"
    argv = ["--replicas=6", "--days=0.3", "--faults=200", f"--folder={tmp_path / 'run'}"]
    out = subprocess.run([sys.executable, program, *argv], capture_output=True, text=True, timeout=150)
    assert out.returncode == 0, out.stderr
    summary = report.of_run(RunPaths(tmp_path / "run"))
    assert len(summary.incidents) > 20 and {incident.outcome for incident in summary.incidents} >= {"healed"}
    assert summary.steps is not None and 25_000 < summary.steps.committed <= 0.3 * 86_400


@pytest.mark.long
@needs_torchft
def test_figures_use_runs_with_and_without_faults(tmp_path: Path) -> None:
    program = BENCH.parent / "experiments" / "figures"
    argv = ["--only=small", "--replicas=3", "--minutes=0.5", f"--keep={tmp_path / 'runs'}", f"--out={tmp_path / 'out'}"]
    out = subprocess.run([sys.executable, program, *argv], capture_output=True, text=True, timeout=400)
    assert out.returncode == 0, out.stderr
    baseline, with_faults = (
        report.of_run(RunPaths(tmp_path / "runs" / name)) for name in ("small-undisturbed", "small")
    )
    assert baseline.incidents == () and {incident.outcome for incident in with_faults.incidents} == {"healed"}
    names = {f"small-{figure}.svg" for figure in ("participants", "loss", "recovery")}
    assert {file.name for file in (tmp_path / "out").iterdir()} == names

"""`slurm-ft metrics`: values, files, the endpoint and the Grafana dashboard. Uses a real Prometheus if installed."""

from __future__ import annotations

import builtins
import json
import re
import shutil
import subprocess
import time
import urllib.parse
import urllib.request
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from prometheus_client.parser import text_string_to_metric_families

from slurm_ft.agent.network import free_port
from slurm_ft.cli import cli
from slurm_ft.cli.metrics import parse_listen_address
from slurm_ft.core.events import Event, Kind
from slurm_ft.errors import UsageError
from slurm_ft.observe import metrics
from slurm_ft.observe.metrics import METRICS, RunMetrics
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util.files import write_json
from tests.support.histories import T0, History, failed_run, healed_run, write_run
from tests.support.waiting import wait_until

DASHBOARD = json.loads(files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8"))
EXPRESSIONS = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]


def values(paths: RunPaths, now: float = T0 + 27) -> dict[tuple[str, ...], float]:
    """Parses the metrics with prometheus-client. Returns the values by name and labels, without the `run` label."""
    families = text_string_to_metric_families(metrics.text(RunMetrics(paths).read(now)))
    samples = [sample for family in families for sample in family.samples]
    assert {sample.labels.pop("run") for sample in samples} == {paths.root.name}
    return {(sample.name.removeprefix("slurm_ft_"), *sample.labels.values()): sample.value for sample in samples}


def test_metrics_of_a_recovered_run(tmp_path: Path) -> None:
    actual = values(write_run(tmp_path / "titan-4711", healed_run()))
    assert actual["run_info", "titan", "4711", "slurm"] == actual["run_well",] == actual["run_state", "DONE"] == 1
    assert actual["replicas", "DONE"] == 3 and actual["replicas", "TRAINING"] == 0
    assert (actual["training_step",], actual["training_loss",], actual["committed_steps_total",]) == (20, 3.0, 20)
    assert actual["training_tokens_total",] == 57 * 1024
    assert actual["training_trained_ratio",] == 57 / 60
    assert actual["incidents_total", "SIGKILL"] == actual["restarts_total", "in place"] == 1
    assert actual["incidents_total", "SIGSEGV"] == actual["incidents_total", "hang"] == 0
    assert actual["restarts_total", "by step"] == actual["restarts_total", "spare"] == 0
    assert actual["recovery_seconds_count",] == actual["recovery_seconds_bucket", "5.0"] == 1
    assert actual["recovery_seconds_bucket", "2.0"] == 0 and 2 < actual["recovery_seconds_sum",] < 5
    assert 0.9 < actual["goodput_ratio",] < 1 and actual["replica_seconds", "away"] > 0
    assert actual["last_news_timestamp_seconds",] == T0 + 26.5


@pytest.mark.parametrize(
    ("event", "healthy"),
    [
        (None, 1),
        (Event(T0 + 30, Kind.RANK_FAILED, 1, {"attempt": 1, "rank": 0, "what": "x"}), 0),
        (Event(T0 + 30, Kind.SEPARATE, None, {"replicas": 2, "hosts": 2}), 0),
        (Event(T0 + 30, Kind.STOP_REQUESTED, None, {"why": "x", "code": 143}), 0),
    ],
    ids=["all train", "one is down", "not synchronized", "it is being stopped"],
)
def test_run_is_healthy_only_while_all_replicas_train_together(
    tmp_path: Path, event: Event | None, healthy: int
) -> None:
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).progressed(5.0, replica)
    history.at(29, Kind.PROGRESS, 0, attempt=1, step=3, loss=2.0, tokens=5)
    actual = values(write_run(tmp_path / "r", [*history.sorted(), *([event] if event else [])]), T0 + 31)
    assert actual["run_well",] == healthy
    history.at(29.5, Kind.PROGRESS, 0, attempt=1, step=4, loss=float("nan"), tokens=5)
    actual = values(write_run(tmp_path / "nan", history.sorted()), T0 + 31)
    assert actual["run_well",] == 0
    assert actual["training_loss",] != actual["training_loss",], "a NaN loss is exported as NaN"


def test_failed_stale_and_dead_runs_are_unhealthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    failed = write_run(tmp_path / "failed", failed_run())
    assert values(failed)["run_well",] == 0
    dead = write_run(tmp_path / "dead", healed_run()[:-12])
    actual = values(dead, T0 + 1e6)
    assert actual["run_state", "DEAD"] == 1 and actual["run_well",] == actual["replica_training", "0"] == 0
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(5.0, 0)
    silent = write_run(tmp_path / "silent", history.sorted())
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: True)
    assert [values(silent, T0 + t)["run_well",] for t in (6, 60)] == [1, 0]


def test_progress_and_time_limit_come_from_the_state_file(tmp_path: Path) -> None:
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(5.0, 0)
    rows = [{"id": 0, "state": "TRAINING", "attempt": 1, "step": 70, "loss": 2.5, "tokens": 700}]
    state = {"t": T0 + 40, "started": T0, "ends": T0 + 3600, "replicas": rows}
    actual = values(write_run(tmp_path / "r", history.sorted(), state), T0 + 41)
    assert (actual["training_step",], actual["training_loss",], actual["training_tokens_total",]) == (70, 2.5, 700)
    assert actual["time_limit_timestamp_seconds",] == T0 + 3600
    assert actual["last_news_timestamp_seconds",] == T0 + 40


def test_second_read_applies_only_new_events(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = write_run(tmp_path / "r", healed_run()[:-1])
    actual = RunMetrics(paths)
    assert "slurm_ft_run_well" in actual.read(T0 + 27)
    read: list[Event] = []
    take = actual._ledger.add
    monkeypatch.setattr(actual._ledger, "add", lambda event: (read.append(event), take(event)))
    log = EventLog(paths.events)
    log.append(end := healed_run()[-1])
    log.close()
    assert actual.read(T0 + 27)["slurm_ft_run_well"][0].value == 1 and actual.ended
    assert read == [end]


def test_label_values_are_escaped(tmp_path: Path) -> None:
    unusual = 'a "b"\\n\n{c="d"} \x1b[31m # \udcff'
    history = History(1, name=unusual, job_id='7"\n')
    history.launch(0.1, 0).ranks(0.5, 0).killed(1.0, 0, signal=unusual)
    actual = values(write_run(tmp_path / 'run "x"\\\ny', history.sorted()))
    encodable = unusual.replace("\udcff", "?")
    assert actual["run_info", encodable, '7"\n', "slurm"] == actual["incidents_total", encodable] == 1


def test_pending_run_has_a_state(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "r")
    paths.create()
    write_json(paths.submitted, {"name": "titan", "job_id": "12"})
    actual = values(paths)
    assert (
        actual["run_info", "titan", "12", "slurm"] == actual["run_state", "WAITING"] == 1 and actual["run_well",] == 0
    )


# --- the command -----------------------------------------------------------------------------------------------------


def call(*arguments: str) -> str:
    result = CliRunner().invoke(cli, ["metrics", *arguments], standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    return result.stdout


def test_textfile_is_world_readable_and_updated_until_the_end(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    *events, end = healed_run()
    paths = write_run(tmp_path / "r", events)
    file = tmp_path / "r.prom"

    def sleep(seconds: float) -> None:
        assert seconds == 15 and 'state="DONE"} 0.0' in file.read_text()
        log = EventLog(paths.events)
        log.append(end)
        log.close()

    monkeypatch.setattr(time, "sleep", sleep)
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: True)
    call(str(paths.root), "--write", str(file), "--every", "15")
    assert 'slurm_ft_run_state{run="r",state="DONE"} 1.0' in file.read_text()
    assert file.stat().st_mode & 0o777 == 0o644
    assert [path.name for path in tmp_path.glob("*.prom*")] == ["r.prom"]


@pytest.mark.parametrize(
    ("options", "says"),
    [
        (["--write", "x.txt"], "does not end in .prom"),
        (["--write", "nowhere/x.prom"], "cannot be written: No such file"),
        (["--every", "5"], "--every requires --write"),
        (["--write", "x.prom", "--serve", "1"], "mutually exclusive"),
        (["--serve", "http://x"], "invalid --serve `http://x`"),
        (["--serve", "65536"], "invalid --serve `65536`"),
    ],
)
def test_usage_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str], says: str) -> None:
    monkeypatch.chdir(tmp_path)
    write_run(tmp_path / "r", healed_run())
    with pytest.raises(UsageError, match=re.escape(says)) as error:
        call("r", *options)
    assert error.value.hint


def test_serve_defaults_to_loopback() -> None:
    assert parse_listen_address("9180") == ("127.0.0.1", 9180)
    assert parse_listen_address("0.0.0.0:9180") == ("0.0.0.0", 9180)
    assert parse_listen_address("[::1]:9180") == ("::1", 9180)


def test_without_prometheus_client_the_extra_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    real = builtins.__import__

    def without(name: str, *rest: Any) -> Any:
        if name.startswith("prometheus_client"):
            raise ImportError(name)
        return real(name, *rest)

    write_run(tmp_path / "r", healed_run())
    monkeypatch.setattr(builtins, "__import__", without)
    with pytest.raises(UsageError, match="needs prometheus-client") as error:
        call(str(tmp_path / "r"), "--serve", "0")
    assert "pip install 'prometheus-client>=" in error.value.hint
    assert "slurm_ft_run_well" in call(str(tmp_path / "r"))


# --- the dashboard, and Prometheus itself ----------------------------------------------------------------------------


def test_dashboard_queries_only_exported_metrics() -> None:
    assert call("--grafana") == files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8")
    queried = {name for expression in EXPRESSIONS for name in re.findall(r"slurm_ft_\w+", expression)}
    parts = {re.sub(r"_(bucket|sum|count)$", "", name) if name not in METRICS else name for name in queried}
    assert parts <= METRICS.keys()
    unseen = METRICS.keys() - parts
    assert unseen == {"slurm_ft_committed_steps_total"}
    assert {item["name"] for item in DASHBOARD["templating"]["list"]} == {"datasource", "run"}
    assert all(panel["datasource"]["uid"] == "${datasource}" for panel in DASHBOARD["panels"] if "targets" in panel)


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed (Debian's package prometheus has it)")
    return path


def for_run(expression: str, run: str) -> str:
    """Substitutes Grafana's variables in an expression."""
    return expression.replace("$run", run).replace("$__rate_interval", "1m")


def test_promtool_accepts_the_text_and_the_dashboards_expressions(tmp_path: Path) -> None:
    promtool = program("promtool")
    actual = RunMetrics(write_run(tmp_path / "r", healed_run())).read(T0 + 27)
    argv = [promtool, "check", "metrics"]
    checked = subprocess.run(argv, input=metrics.text(actual), capture_output=True, text=True, timeout=60)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")
    rules = [{"record": f"rule:{i}", "expr": for_run(expr, "r")} for i, expr in enumerate(EXPRESSIONS)]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
    argv = [promtool, "check", "rules", str(tmp_path / "rules.json")]
    checked = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    """Serves the metrics of an active run, and yields `host:port`."""
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).progressed(5.0, replica).commit(6.0, replica, 1)
        history.killed(7.0, replica).cleared(7.1, replica).ranks(7.2, replica, 2, "in place")
        history.commit(8.0, replica, 2, 2).progressed(8.0, replica, 2).commit(20.0, replica, 42, 2)
    shift = time.time() - T0 - 25
    events = [Event(event.t + shift, event.kind, event.replica, event.data) for event in history.sorted()]
    state = {"t": time.time(), "ends": time.time() + 3600}
    actual = RunMetrics(write_run(tmp_path / "titan-1", events, state))
    served = metrics.serve(actual, "127.0.0.1", 0, time.time)
    yield urllib.parse.urlsplit(served.url).netloc
    served.server.shutdown()
    served.server.server_close()


def test_port_in_use_is_a_usage_error(tmp_path: Path, endpoint: str) -> None:
    with pytest.raises(UsageError, match="cannot listen on"):
        call(str(tmp_path / "titan-1"), "--serve", endpoint)


def query_prometheus(address: str, query: str) -> Sequence[Any]:
    """Returns the result of a Prometheus query, or an empty list while the server is starting."""
    url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    try:
        with urllib.request.urlopen(url, timeout=10) as response:
            return json.load(response)["data"]["result"]  # type: ignore[no-any-return]
    except urllib.error.URLError:
        return []


def test_prometheus_evaluates_all_dashboard_queries(tmp_path: Path, endpoint: str) -> None:
    prometheus = program("prometheus")
    scrape = {"job_name": "slurm-ft", "scrape_interval": "1s", "static_configs": [{"targets": [endpoint]}]}
    (tmp_path / "prometheus.json").write_text(json.dumps({"scrape_configs": [scrape]}))
    address = f"127.0.0.1:{free_port()}"
    argv = [prometheus, f"--config.file={tmp_path}/prometheus.json", f"--storage.tsdb.path={tmp_path}/data"]
    with open(tmp_path / "log", "wb") as log:
        server = subprocess.Popen([*argv, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        [actual] = wait_until(
            lambda: query_prometheus(address, 'slurm_ft_training_step{run="titan-1"}'), 60, "a scrape"
        )
        assert actual["value"][1] == "42" and actual["metric"]["job"] == "slurm-ft"
        for expression in EXPRESSIONS:
            queried = for_run(expression, "titan-1")
            assert wait_until(lambda queried=queried: query_prometheus(address, queried), 30, queried)
    finally:
        server.terminate()
        server.wait(30)


def test_incident_panel_shows_the_first_failure_of_any_cause(tmp_path: Path) -> None:
    (expression,) = (item for item in EXPRESSIONS if "incidents_total" in item)
    causes = {"SIGKILL": "0x7 1", "exit 42": "_x8 1", "hang": "0x8", "SIGBUS": "3x8"}
    series = {f'slurm_ft_incidents_total{{run="r",cause="{cause}"}}': counts for cause, counts in causes.items()}
    series['slurm_ft_run_info{run="r"}'] = "1x8"
    query = {
        "expr": f"count by (cause) (({for_run(expression, 'r')}) > 0)",
        "eval_time": "2m",
        "exp_samples": [{"labels": f'{{cause="{cause}"}}', "value": 1} for cause in ("SIGKILL", "exit 42")],
    }
    inputs = [{"series": name, "values": counts} for name, counts in series.items()]
    test = {"interval": "15s", "input_series": inputs, "promql_expr_test": [query]}
    (tmp_path / "test.yml").write_text(json.dumps({"tests": [test]}))
    subprocess.run([program("promtool"), "test", "rules", tmp_path / "test.yml"], check=True, timeout=60)

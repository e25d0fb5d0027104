"""`slurm-ft metrics`: values, files, the endpoint and the dashboard; with Debian's Prometheus where that is."""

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
from slurm_ft.event_log import EventLog
from slurm_ft.files import write_json
from slurm_ft.observe import metrics
from slurm_ft.observe.metrics import METRICS, RunMetrics
from slurm_ft.paths import RunPaths
from tests.histories import T0, History, failed_run, healed_run, write_run
from tests.waiting import wait_until

DASHBOARD = json.loads(files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8"))
EXPRESSIONS = [target["expr"] for panel in DASHBOARD["panels"] for target in panel.get("targets", ())]


def values(paths: RunPaths, now: float = T0 + 27) -> dict[tuple[str, ...], float]:
    """Each value by its name and its labels but `run`, as a parser of Prometheus' own makers reads the text."""
    families = text_string_to_metric_families(metrics.text(RunMetrics(paths).read(now)))
    samples = [sample for family in families for sample in family.samples]
    assert {sample.labels.pop("run") for sample in samples} == {paths.root.name}
    return {(sample.name.removeprefix("slurm_ft_"), *sample.labels.values()): sample.value for sample in samples}


def test_a_healed_run_is_well_and_tells_what_broke_and_what_it_cost(tmp_path: Path) -> None:
    found = values(write_run(tmp_path / "titan-4711", healed_run()))
    assert found["run_info", "titan", "4711", "slurm"] == found["run_well",] == found["run_state", "DONE"] == 1
    assert found["replicas", "DONE"] == 3 and found["replicas", "TRAINING"] == 0
    assert (found["training_step",], found["training_loss",], found["committed_steps_total",]) == (20, 3.0, 20)
    assert found["training_tokens_total",] == 3 * 20 * 1024
    assert found["incidents_total", "SIGKILL"] == found["restarts_total", "in place"] == 1
    assert found["restarts_total", "by step"] == found["restarts_total", "spare"] == 0
    assert found["recovery_seconds_count",] == found["recovery_seconds_bucket", "5.0"] == 1
    assert found["recovery_seconds_bucket", "2.0"] == 0 and 2 < found["recovery_seconds_sum",] < 5
    assert 0.9 < found["goodput_ratio",] < 1 and found["replica_seconds", "away"] > 0
    assert found["last_news_timestamp_seconds",] == T0 + 26.5


@pytest.mark.parametrize(
    ("event", "well"),
    [
        (None, 1),
        (Event(T0 + 30, Kind.RANK_FAILED, 1, {"attempt": 1, "rank": 0, "what": "x"}), 0),
        (Event(T0 + 30, Kind.SEPARATE, None, {"replicas": 2, "hosts": 2}), 0),
        (Event(T0 + 30, Kind.STOP_REQUESTED, None, {"why": "x", "code": 143}), 0),
    ],
    ids=["all train", "one is away", "each trains for itself", "it is being stopped"],
)
def test_a_run_is_well_while_all_its_replicas_train_one_model(tmp_path: Path, event: Event | None, well: int) -> None:
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).progressed(5.0, replica)
    history.at(29, Kind.PROGRESS, 0, attempt=1, step=3, loss=2.0, tokens=5)
    found = values(write_run(tmp_path / "r", [*history.sorted(), *([event] if event else [])]), T0 + 31)
    assert found["run_well",] == well
    history.at(29.5, Kind.PROGRESS, 0, attempt=1, step=4, loss=float("nan"), tokens=5)
    found = values(write_run(tmp_path / "nan", history.sorted()), T0 + 31)
    assert found["run_well",] == 0
    assert found["training_loss",] != found["training_loss",], "a loss that is no number is not hidden"


def test_a_run_that_has_failed_is_silent_or_was_left_is_not_well(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = write_run(tmp_path / "failed", failed_run())
    assert values(failed)["run_well",] == 0
    left = write_run(tmp_path / "left", healed_run()[:-12])
    found = values(left, T0 + 1e6)
    assert found["run_state", "DEAD"] == 1 and found["run_well",] == found["replica_training", "0"] == 0
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(5.0, 0)
    silent = write_run(tmp_path / "silent", history.sorted())
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: True)
    assert [values(silent, T0 + t)["run_well",] for t in (6, 60)] == [1, 0]


def test_the_newest_figures_and_the_time_limit_are_those_of_the_state(tmp_path: Path) -> None:
    history = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(5.0, 0)
    rows = [{"id": 0, "state": "TRAINING", "attempt": 1, "step": 70, "loss": 2.5, "tokens": 700}]
    state = {"t": T0 + 40, "started": T0, "ends": T0 + 3600, "replicas": rows}
    found = values(write_run(tmp_path / "r", history.sorted(), state), T0 + 41)
    assert (found["training_step",], found["training_loss",], found["training_tokens_total",]) == (70, 2.5, 700)
    assert found["time_limit_timestamp_seconds",] == T0 + 3600
    assert found["last_news_timestamp_seconds",] == T0 + 40


def test_a_second_reading_takes_in_only_what_is_new(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    paths = write_run(tmp_path / "r", healed_run()[:-1])
    found = RunMetrics(paths)
    assert "slurm_ft_run_well" in found.read(T0 + 27)
    read: list[Event] = []
    take = found._ledger.add
    monkeypatch.setattr(found._ledger, "add", lambda event: (read.append(event), take(event)))
    log = EventLog(paths.events)
    log.append(end := healed_run()[-1])
    log.close()
    assert found.read(T0 + 27)["slurm_ft_run_well"][0].value == 1 and found.ended
    assert read == [end]


def test_odd_names_stay_text(tmp_path: Path) -> None:
    odd = 'a "b"\\n\n{c="d"} \x1b[31m # \udcff'
    history = History(1, name=odd, job_id='7"\n')
    history.launch(0.1, 0).ranks(0.5, 0).killed(1.0, 0, signal=odd)
    found = values(write_run(tmp_path / 'run "x"\\\ny', history.sorted()))
    kept = odd.replace("\udcff", "?")
    assert found["run_info", kept, '7"\n', "slurm"] == found["incidents_total", kept] == 1


def test_a_run_that_waits_in_the_queue_has_a_state(tmp_path: Path) -> None:
    paths = RunPaths(tmp_path / "r")
    paths.create()
    write_json(paths.submitted, {"name": "titan", "job_id": "12"})
    found = values(paths)
    assert found["run_info", "titan", "12", "slurm"] == found["run_state", "WAITING"] == 1 and found["run_well",] == 0


# --- the command -----------------------------------------------------------------------------------------------------


def call(*arguments: str) -> str:
    result = CliRunner().invoke(cli, ["metrics", *arguments], standalone_mode=False)
    if result.exception is not None:
        raise result.exception
    return result.stdout


def test_a_file_is_readable_for_node_exporter_and_is_written_until_the_run_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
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
def test_what_cannot_be_done_is_one_sentence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str], says: str
) -> None:
    monkeypatch.chdir(tmp_path)
    write_run(tmp_path / "r", healed_run())
    with pytest.raises(UsageError, match=re.escape(says)) as error:
        call("r", *options)
    assert error.value.hint


def test_it_parse_listen_address_this_machine_alone_unless_told_otherwise() -> None:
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
    assert "slurm-ft[metrics]" in error.value.hint
    assert "slurm_ft_run_well" in call(str(tmp_path / "r"))


# --- the dashboard, and Prometheus itself ----------------------------------------------------------------------------


def test_the_dashboard_asks_for_nothing_that_we_do_not_export() -> None:
    assert call("--grafana") == files("slurm_ft").joinpath("observe/grafana.json").read_text(encoding="utf-8")
    asked = {name for expression in EXPRESSIONS for name in re.findall(r"slurm_ft_\w+", expression)}
    parts = {re.sub(r"_(bucket|sum|count)$", "", name) if name not in METRICS else name for name in asked}
    assert parts <= METRICS.keys()
    unseen = METRICS.keys() - parts
    assert unseen == {"slurm_ft_run_info", "slurm_ft_committed_steps_total"}, "the first one fills the list of runs"
    assert {item["name"] for item in DASHBOARD["templating"]["list"]} == {"datasource", "run"}
    assert all(panel["datasource"]["uid"] == "${datasource}" for panel in DASHBOARD["panels"] if "targets" in panel)


def program(name: str) -> str:
    path = shutil.which(name)
    if path is None:
        pytest.skip(f"{name} is not installed (Debian's package prometheus has it)")
    return path


def for_run(expression: str, run: str) -> str:
    """An expression as Grafana sends it."""
    return expression.replace("$run", run).replace("$__rate_interval", "1m")


def test_promtool_accepts_the_text_and_the_dashboards_expressions(tmp_path: Path) -> None:
    promtool = program("promtool")
    found = RunMetrics(write_run(tmp_path / "r", healed_run())).read(T0 + 27)
    argv = [promtool, "check", "metrics"]
    checked = subprocess.run(argv, input=metrics.text(found), capture_output=True, text=True, timeout=60)
    assert (checked.returncode, checked.stdout + checked.stderr) == (0, "")
    rules = [{"record": f"rule:{i}", "expr": for_run(expr, "r")} for i, expr in enumerate(EXPRESSIONS)]
    (tmp_path / "rules.json").write_text(json.dumps({"groups": [{"name": "all", "rules": rules}]}))
    argv = [promtool, "check", "rules", str(tmp_path / "rules.json")]
    checked = subprocess.run(argv, capture_output=True, text=True, timeout=60)
    assert checked.returncode == 0, checked.stdout + checked.stderr


@pytest.fixture
def endpoint(tmp_path: Path) -> Iterator[str]:
    """The endpoint of a run that goes on: host and port."""
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).progressed(5.0, replica).commit(6.0, replica, 1)
        history.killed(7.0, replica).cleared(7.1, replica).ranks(7.2, replica, 2, "in place")
        history.commit(8.0, replica, 2, 2).progressed(8.0, replica, 2).commit(20.0, replica, 42, 2)
    shift = time.time() - T0 - 25
    events = [Event(event.t + shift, event.kind, event.replica, event.data) for event in history.sorted()]
    state = {"t": time.time(), "ends": time.time() + 3600}
    found = RunMetrics(write_run(tmp_path / "titan-1", events, state))
    served = metrics.serve(found, "127.0.0.1", 0, time.time)
    yield urllib.parse.urlsplit(served.url).netloc
    served.server.shutdown()
    served.server.server_close()


def test_a_port_that_is_taken_is_one_sentence(tmp_path: Path, endpoint: str) -> None:
    with pytest.raises(UsageError, match="cannot be listened on"):
        call(str(tmp_path / "titan-1"), "--serve", endpoint)


def ask(address: str, query: str) -> Sequence[Any]:
    """What Prometheus answers to a query; nothing while it starts."""
    url = f"http://{address}/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    try:
        with urllib.request.urlopen(url, timeout=10) as answer:
            return json.load(answer)["data"]["result"]  # type: ignore[no-any-return]
    except urllib.error.URLError:
        return []


def test_prometheus_scrapes_a_run_and_answers_all_that_the_dashboard_asks(tmp_path: Path, endpoint: str) -> None:
    prometheus = program("prometheus")
    scrape = {"job_name": "slurm-ft", "scrape_interval": "1s", "static_configs": [{"targets": [endpoint]}]}
    (tmp_path / "prometheus.json").write_text(json.dumps({"scrape_configs": [scrape]}))
    address = f"127.0.0.1:{free_port()}"
    argv = [prometheus, f"--config.file={tmp_path}/prometheus.json", f"--storage.tsdb.path={tmp_path}/data"]
    with open(tmp_path / "log", "wb") as log:
        server = subprocess.Popen([*argv, f"--web.listen-address={address}"], stdout=log, stderr=log)
    try:
        [found] = wait_until(lambda: ask(address, 'slurm_ft_training_step{run="titan-1"}'), 60, "a scrape")
        assert found["value"][1] == "42" and found["metric"]["job"] == "slurm-ft"
        for expression in EXPRESSIONS:
            asked = for_run(expression, "titan-1")
            assert wait_until(lambda asked=asked: ask(address, asked), 30, asked)
    finally:
        server.terminate()
        server.wait(30)

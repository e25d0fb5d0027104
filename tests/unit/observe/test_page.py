"""The HTML report: summary cards, charts, size and escaping."""

import math
import re
import sys
import time
from html.parser import HTMLParser
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner, Result

from slurm_ft.cli import cli
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe.ledger import Ledger, read
from slurm_ft.observe.participation import participants
from slurm_ft.observe.render import page
from slurm_ft.observe.render.page import Answer
from slurm_ft.observe.render.page_charts import Axis, participants_chart
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import T0, History, failed_run, healed_run, long_run, write_run

HOSTILE = "\x1b[31m<script>alert('\"')</script></pre><img src=x onerror=alert(1)>"


class ParsedPage(HTMLParser):
    """Collects the tags, URLs and visible text of a page."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.tags = set[str]()
        self.addresses = list[str]()
        self.text = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.add(tag)
        self.addresses += [value or "" for name, value in attrs if name in ("src", "href", "action", "onerror")]

    def handle_data(self, data: str) -> None:
        self.text += data + " "


def page_of(folder: Path, events: list[Event]) -> str:
    return page.of_run(write_run(folder, events))


def answers(folder: Path, events: list[Event], now: float | None = None) -> list[Answer]:
    paths = write_run(folder, events)
    moment = events[-1].t if events and now is None else now or 0.0
    actual: list[Answer] = page.compute(paths, read(paths)[0], 0, moment)["answers"]
    return actual


def training(replicas: int = 2, until: int = 20) -> History:
    h = History(replicas)
    for replica in range(replicas):
        h.launch(0.1, replica).ranks(0.5, replica).joins(1, replica).progressed(1.9, replica)
        for step in range(1, until):
            h.commit(1 + step, replica, step)
    return h


def test_summary_cards(tmp_path: Path) -> None:
    health, failure, cost = answers(tmp_path / "a", healed_run())
    assert (health.headline, health.level) == ("Yes, it finished successfully", "good")
    assert failure.headline == "Replica 2: rank 0 was killed by SIGKILL on node3 (injected)"
    assert "recovered in 3.7 s" in failure.detail
    assert cost.headline == "6.7 % of the training time"

    health, failure, cost = answers(tmp_path / "b", failed_run())
    assert (health.headline, health.level) == ("No, it has failed", "bad")
    assert failure.level == "bad" and "given up" in failure.detail
    assert cost.headline == "56.5 % of the training time"


def test_active_run_is_healthy_only_while_all_replicas_train(tmp_path: Path) -> None:
    (health,) = answers(tmp_path / "a", training().sorted())
    assert (health.headline, health.level) == ("Yes, all 2 replicas are training", "good")
    health, failure, _ = answers(tmp_path / "b", training().killed(20.5, 1).sorted())
    assert (health.headline, health.level) == ("1 of 2 replicas are training", "warn")
    assert "recovering" in failure.detail


def test_nan_loss_is_shown_until_it_is_finite_again(tmp_path: Path) -> None:
    lost = training().commit(21, 0, 20, loss=math.nan)
    assert answers(tmp_path / "a", lost.sorted())[0].headline == "No, its loss is not a number"
    assert answers(tmp_path / "b", lost.commit(22, 0, 21).sorted())[0].level == "good"


def test_dead_run_is_not_healthy(tmp_path: Path) -> None:
    health, failure, _ = answers(tmp_path / "a", training().sorted(), time.time())
    assert (health.headline, failure.headline) == ("No, its controller is gone", "The run's controller")


def test_a_run_without_events_has_a_page(tmp_path: Path) -> None:
    assert "It has not started" in page_of(tmp_path / "a", [])


def test_page_renders_with_any_event_missing(tmp_path: Path) -> None:
    events = healed_run()
    paths = write_run(tmp_path / "a", events)
    for n in range(len(events)):
        some = events[:n] if n % 2 else events[:n] + events[n + 1 :]
        ledger = Ledger()
        ledger.take(some)
        page.content(page.compute(paths, ledger, 0, T0 + 30))


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_run_of_one_replica_or_of_none(tmp_path: Path, replicas: int) -> None:
    assert "Replica" not in page_of(tmp_path / "a", training(replicas).ended(30).sorted())


def test_without_torchft_the_loss_and_the_participants_come_from_progress(tmp_path: Path) -> None:
    h = History(1).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0)
    for step in range(5):
        h.at(1 + 5 * step, Kind.PROGRESS, 0, attempt=1, rank=0, step=step, loss=3.0 - step / 10)
    html = page_of(tmp_path / "a", h.sorted())
    assert ">Training over time</h3>" in html and ">Loss by training step</h3>" in html


def test_clock_skew_stays_inside_the_charts(tmp_path: Path) -> None:
    h = training().commit(21, 0, 20, age=-4000.0).commit(22, 1, 21, age=9000.0).killed(23, 1, age=5000.0)
    html = page_of(tmp_path / "a", h.sorted())
    positions = [float(x) for x in re.findall(r'x1="([-\d.]+)%"', html)] + [
        float(x) / 10 for path in re.findall(r' d="([^"]*)"', html) for x in re.findall(r"[MLH]([-\d.]+)", path)
    ]
    assert positions and all(0 <= position <= 100 for position in positions)


def test_names_and_messages_are_escaped(tmp_path: Path) -> None:
    h = training()
    h.events[0].data["name"] = HOSTILE  # type: ignore[index]
    h.killed(21, 0, what=HOSTILE, host=HOSTILE, traceback=f"{HOSTILE}\nlast line", signal=HOSTILE)
    h.at(22, Kind.HOST_UNFIT, host=HOSTILE, what=HOSTILE).ended(23, 1, HOSTILE)
    seen = ParsedPage(page_of(tmp_path / "a", h.sorted()))
    assert not seen.tags & {"script", "img"}
    assert "\x1b" not in seen.text and "<img src=x onerror=alert(1)>" in seen.text and "last line" in seen.text


def test_page_is_self_contained(tmp_path: Path) -> None:
    html = page_of(tmp_path / "a", healed_run())
    assert all(address.startswith("#") for address in ParsedPage(html).addresses)
    assert not re.search(r"https?:|url\(|@import", html)


def test_a_week_of_64_replicas_makes_a_small_page_with_all_its_incidents(tmp_path: Path) -> None:
    html = page_of(tmp_path / "a", long_run(64, 7 * 86400, 170))
    assert len(html) < 1_000_000
    assert "Incidents: 170" in html and html.count('<tr id="i') == 170
    assert max(len(path) for path in re.findall(r' d="([^"]*)"', html)) < 30_000


def test_participants_follow_failures_and_recoveries() -> None:
    changes = [(round(t - T0, 1), count) for t, count in participants(Ledger(healed_run()))]
    assert changes == [(5.0, 3), (15.3, 2), (19.0, 3), (26.0, 0)]


def test_loss_of_one_replica_in_64_is_visible() -> None:
    changes = [(T0 + t, count) for t, count in ((0, 64), (50, 63), (60, 64))]
    chart = participants_chart(changes, Axis(T0, T0 + 100), 64)
    assert [text for _, text in chart.values] == ["64", "63", "62", "61", "60"]
    assert "H500V25H600V0" in chart.line


def test_incremental_reads_give_the_same_page(tmp_path: Path) -> None:
    events = healed_run()
    paths = write_run(tmp_path / "a", events[:40])
    ledger, log = read(paths)
    lines = "".join(event.to_line() for event in events[40:])
    for chunk in (lines[:1000], lines[1000:]):  # in the middle of a line
        with paths.events.open("a") as file:
            file.write(chunk)
        ledger.catch_up(log)
    whole, _ = read(paths)
    assert log.damaged == 0
    now = events[-1].t
    assert page.content(page.compute(paths, ledger, 0, now)) == page.content(page.compute(paths, whole, 0, now))


# --- the command -----------------------------------------------------------------------------------------------


def call(*arguments: str) -> Result:
    environment = {"SLURM_FT_RUN": "", "SLURM_JOB_ID": "", "PATH": "/nowhere"}
    return CliRunner().invoke(cli, ["report", *arguments], env=environment, prog_name="slurm-ft")


@pytest.fixture
def two(tmp_path: Path) -> tuple[RunPaths, RunPaths]:
    return write_run(tmp_path / "a", healed_run()), write_run(tmp_path / "b", failed_run())


def test_html_writes_the_page(tmp_path: Path, two: tuple[RunPaths, RunPaths]) -> None:
    result = call(str(two[0].root), "--html", str(tmp_path / "run.html"))
    assert (result.exit_code, result.stdout) == (0, "")
    assert "Yes, it finished successfully" in (tmp_path / "run.html").read_text()
    refused = call(str(two[0].root), "--html", str(tmp_path / "nowhere" / "run.html"))
    assert refused.exit_code == 2 and "cannot be written" in refused.stderr


def test_comparison_of_two_runs(two: tuple[RunPaths, RunPaths]) -> None:
    lines = call(*(str(paths.root) for paths in two)).stdout.splitlines()
    actual = {line[:32].strip(): line[32:].split() for line in lines}
    assert actual["state"] == ["DONE:0", "FAILED:1"]
    assert actual["SIGKILL"] == ["1", "0"] and actual["exit 1"] == ["0", "2"]
    assert actual["goodput"] == ["93.3", "%", "43.5", "%"]
    runs = call(*(str(paths.root) for paths in two), "--json").stdout
    assert runs.count('"goodput"') == 2


def test_plot_draws_all_given_runs(
    tmp_path: Path, two: tuple[RunPaths, RunPaths], monkeypatch: pytest.MonkeyPatch
) -> None:
    drawn: list[tuple[list[Path], Path, str]] = []
    figures = SimpleNamespace(
        FIGURES={"loss": "the loss over time", "recovery": "one recovery"},
        draw=lambda paths, file, name: drawn.append(([run.root for run in paths], file, name)),
    )
    monkeypatch.setitem(sys.modules, "slurm_ft.observe.render.figures", figures)
    names = [str(paths.root) for paths in two]
    file = tmp_path / "x.svg"
    assert call(*names, "--plot", str(file)).exit_code == 0
    assert call(names[0], "--plot", str(file), "--figure", "recovery").exit_code == 0
    assert drawn == [([run.root for run in two], file, "loss"), ([two[0].root], file, "recovery")]
    assert "recovery: one recovery" in call(names[0], "--plot", str(file), "--figure", "x").stderr
    assert "does not end in" in call(names[0], "--plot", "x.gif").stderr


def test_straggler_is_not_reported_as_out_of_sync(tmp_path: Path) -> None:
    history = training().at(20.1, Kind.HOST_SLOW, 1, host="node2", what="node2 is slow")
    health = answers(tmp_path / "a", history.sorted())[0]
    assert (health.headline, health.level) == ("It is training, but slowed by a straggler", "warn")
    assert "node2 is slow" in health.detail
    history.at(
        20.2, Kind.WEIGHTS, step=19, odd=[[1, 0]], clear=True, within=False, equal_at=9, what="replica 1 diverged"
    )
    health = answers(tmp_path / "b", history.sorted())[0]
    assert (health.headline, health.detail) == ("No, its replicas are out of sync", "replica 1 diverged")
    history.at(30.0, Kind.RUN_ENDED, code=0, why="finished")
    health = answers(tmp_path / "c", history.sorted())[0]
    assert (health.headline, health.level) == ("No, its replicas ended with different weights", "bad")


def test_duration_does_not_break_before_its_unit(tmp_path: Path) -> None:
    assert "recovered in 3.7\N{NO-BREAK SPACE}s" in page.of_run(write_run(tmp_path, healed_run()))

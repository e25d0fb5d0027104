"""`slurm-ft top` on synthetic runs, driven by textual's pilot on an 80x24 screen."""

from __future__ import annotations

import math
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from textual.theme import BUILTIN_THEMES

from slurm_ft.cli import top as command
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe.logs import last_stacks
from slurm_ft.observe.render.top import Top, plain, sparkline, stats_line
from slurm_ft.observe.render.top_data import Trend, Watch, rate
from slurm_ft.slurm.client import JobView
from slurm_ft.slurm.states import parse_state
from tests.support.histories import T0, History, failed_run, healed_run, write_run
from tests.unit.observe.top_screen import Screen, watch


def test_an_update_that_arrives_after_quitting_is_ignored(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "run", healed_run())
    apps = []

    async def scenario(screen: Screen) -> None:
        apps.append(screen.app)

    watch(paths, scenario)
    apps[0].show(Watch(paths).poll())


def test_shows_progress_and_recent_incidents(tmp_path: Path) -> None:
    async def scenario(screen: Screen) -> None:
        shown = await screen.shows("node3", "q quit")
        assert "titan  job 4711  DONE:0  elapsed 0:26  1 restart" in shown
        assert "training step 20, loss 3.0000" in shown
        assert "goodput 93.3 %  1.0 steps/s  3.1k tokens/s" in shown
        assert "loss █" in shown and "3.0000" in shown
        assert "0:14 ago  2-0 SIGKILL on node3 (injected): recovered in place in 3.7s" in shown
        assert "↑↓ replica  l log  e explain  s stacks  q quit" in shown

    watch(write_run(tmp_path / "run", healed_run()), scenario)


def test_follows_new_events(tmp_path: Path) -> None:
    h = History(2, cluster="local")
    for replica in range(2):
        h.launch(0.1, replica).ranks(0.5, replica).joins(2.0, replica).progressed(5.0, replica)
    paths = write_run(tmp_path / "run", [])

    async def scenario(screen: Screen) -> None:
        await screen.shows("titan  WAITING")
        await screen.press("l")  # there is no replica yet
        paths.events.write_text("".join(event.to_line() for event in h.sorted()))
        await screen.shows("RUNNING", "0 restarts", "TRAINING")
        killed = History(2).killed(6.0, 1).cleared(6.1, 1).ranks(6.2, 1, 2, "in place").events[1:]
        with paths.events.open("a") as log:
            log.writelines(event.to_line() for event in killed)
        await screen.shows("1 restart", "1-0 SIGKILL on node2: recovering")

    watch(paths, scenario, at=7.0)


def test_keys_open_details_of_the_selected_replica(tmp_path: Path) -> None:
    paths = write_run(tmp_path / "run", failed_run())
    log = paths.rank_log(1, 2, 0)
    log.parent.mkdir(parents=True)
    stacks = 'Thread 0x1f (most recent call first):\n  File "train.py", line 7 in step\n'
    log.write_text(f"first [red]words[/red]\n\x1b[31mcoloured\x1b[0m\n10 %\r20 %\n{stacks}")

    async def scenario(screen: Screen) -> None:
        await screen.shows("REPLICA")
        await screen.press("down", "e")
        await screen.shows("explanation of replica 1", "ValueError: no", "q back")
        await screen.press("l")
        await screen.shows("log of replica 1", "first [red]words[/red]\ncoloured\n20 %")
        with log.open("a") as file:
            file.write("more\n")
        await screen.shows("more")
        await screen.press("s")
        await screen.shows("newest stacks of replica 1", "rank 0, attempt 2:\nThread 0x1f", "line 7 in step")
        await screen.press("q")
        await screen.shows("REPLICA")
        await screen.press("up", "s")
        await screen.shows("newest stacks of replica 0", "No stack dumps found")
        await screen.press("escape", "q")
        assert not screen.app.is_running

    watch(paths, scenario)


def test_remaining_time_comes_from_slurm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    queries: list[str] = []

    class Client:
        def __init__(self, cluster: str) -> None: ...

        def job(self, job: str) -> JobView:
            queries.append(job)
            return JobView(job, parse_state("RUNNING"), "None", 2, "node[1-2]", 9000, 7200, 0, True, None)

    monkeypatch.setattr("slurm_ft.observe.render.top_data.SlurmClient", Client)
    paths = write_run(tmp_path / "run", History(2).events)
    times = iter((30.0, 45.0))
    watching = Watch(paths, now=lambda: T0 + next(times))
    assert [stats_line(watching.poll()), stats_line(watching.poll())] == ["2:00:00 left", "1:59:45 left"]
    assert queries == ["4711"], "Slurm is queried only once"


def test_markup_and_control_characters_are_not_interpreted(tmp_path: Path) -> None:
    h = History(1, name="[b]it's[/b]\x1b[2J", cluster="local")
    h.events[0] = replace(h.events[0], data={**h.events[0].data, "replicas": [["[link=x]host[/link]"]]})
    h.launch(0.1, 0).ranks(0.5, 0).killed(3.0, 0, signal=None, code='[red]"7"[/red]', host="a\x1b]0;b\x07[/]")
    h.at(4, Kind.STEP_ENDING, 0, step=1, then="FAILED", why="[@click=quit]\x9b31mno[/]")
    h.at(4.5, Kind.STEP_EXITED, 0, step=1, code=1, what="step 1 ended", age=0.0)

    async def scenario(screen: Screen) -> None:
        shown = await screen.shows(
            "[b]it's[/b]?[2J", "[link=x]host", "[@click=quit]?31mno", '[red]"7"[/red] on a?]0;b?[/]'
        )
        assert not any(char in shown for char in "\x1b\x07\x9b")

    watch(write_run(tmp_path / "run", h.sorted()), scenario, at=5.0)


def test_last_stack_dump_is_extracted(tmp_path: Path) -> None:
    with open(tmp_path / "log", "w+") as log:
        print("Thread 0x1 (most recent call first):\n  File old\nand then\nit trains", file=log, flush=True)
        # In a new process: this one has the threads that earlier tests left.
        dump = "import faulthandler\ndef test_the_newest_stacks(): faulthandler.dump_traceback()\n"
        subprocess.run([sys.executable, "-c", f"{dump}test_the_newest_stacks()"], stderr=log, check=True)
        log.seek(0)
        stacks = last_stacks(log.read().splitlines())
    assert "test_the_newest_stacks" in "".join(stacks) and "old" not in "".join(stacks)
    by_py_spy = [
        "Process 12: python train.py",
        "Python v3.11.7",
        "",
        'Thread 12 (idle): "MainThread"',
        "    f (x.py:3)",
    ]
    assert last_stacks([*by_py_spy, "killed"]) == by_py_spy
    assert last_stacks(["nothing"]) == []


def test_sparkline() -> None:
    assert sparkline([(step, -step) for step in range(1000)], 8) == "█▇▆▅▄▃▂▁"
    assert sparkline([(1, 2.0), (3, 2.0)], 70) == "▁ ▁"
    assert sparkline([], 70) == ""


def test_trend_reads_batched_commits() -> None:
    trend = Trend()
    group = {"replicas": "0-1", "t": [T0, T0 + 40], "steps": [1, 81], "train": [1, 81], "loss": 2.5, "tokens": 400}
    trend.take([Event(T0 + 40, Kind.COMMITS, None, {"groups": [group]})])
    trend.add(T0 + 50, 101, math.nan)
    assert rate(trend.steps) == 2.0
    assert trend.losses == ((81, 2.5),)


def test_escape_sequences_are_stripped_from_log_lines() -> None:
    assert plain("\x1b[1;32mok\x1b[0m\t\x1b]8;;http://x\x07link\x1b]8;;\x07\r\n") == "ok      link"


def call(monkeypatch: pytest.MonkeyPatch, term: str) -> Result:
    class Terminal:
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", term)
    monkeypatch.setattr(command, "sys", type("sys", (), {"stdin": Terminal(), "stdout": Terminal()}))
    return CliRunner().invoke(command.top_command, [], standalone_mode=False)


def test_starts_with_the_themes_of_an_older_textual(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    themes = {"textual-dark": BUILTIN_THEMES["textual-dark"]}
    themes["textual-ansi"] = replace(themes["textual-dark"], name="textual-ansi")
    monkeypatch.setattr("textual.app.BUILTIN_THEMES", themes)
    paths = write_run(tmp_path / "titan", healed_run())
    assert Top(Watch(paths)).theme == "textual-ansi"


def test_missing_terminal_or_textual_suggests_an_alternative(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_run(tmp_path / "runs" / "titan", healed_run())
    monkeypatch.chdir(tmp_path)
    piped = CliRunner().invoke(command.top_command, [], standalone_mode=False).exception
    assert "needs a terminal" in str(piped) and "status --follow" in piped.hint  # type: ignore[union-attr]
    assert "needs a terminal" in str(call(monkeypatch, "dumb").exception)
    monkeypatch.setitem(sys.modules, "textual", None)
    missing = call(monkeypatch, "xterm").exception
    assert missing.hint.endswith("pip install textual")  # type: ignore[union-attr]
    assert "status --follow" in missing.hint  # type: ignore[union-attr]

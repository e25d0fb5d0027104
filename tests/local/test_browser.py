"""The page of a run in a real browser: a headless Chromium."""

from __future__ import annotations

import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.observe import page
from tests.histories import long_run, write_run
from tests.local.running import SECONDS, SLURM_FT, Run

CHROMIUM = shutil.which("chromium")
MILLISECONDS = 1000 * SECONDS


@pytest.fixture
def browser() -> Iterator[Any]:
    api = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    if CHROMIUM is None:
        pytest.skip("there is no chromium on the PATH")
    with api.sync_playwright() as playwright:
        found = playwright.chromium.launch(executable_path=CHROMIUM)
        yield found
        found.close()


@contextmanager
def dashboard(run: Run) -> Iterator[str]:
    """`slurm-ft dashboard` of this run, until Ctrl-C; gives the address that it prints."""
    # Under a shell's `&` we ignore Ctrl-C, and it would, too.
    argv = ["env", "--default-signal=INT", SLURM_FT, "dashboard", str(run.paths.root)]
    with subprocess.Popen(argv, env=run.environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().decode().strip()
        finally:
            process.send_signal(signal.SIGINT)
            try:
                assert process.wait(SECONDS) == 128 + signal.SIGINT
            finally:
                process.kill()


def sees(tab: Any, words: str) -> None:
    """Wait until these words are on the page."""
    tab.get_by_text(words).first.wait_for(timeout=MILLISECONDS)


def test_the_dashboard_opens_and_changes_after_a_kill_without_a_reload(run: Run, browser: Any) -> None:
    run.start("--replicas=2")
    run.trains(0)
    run.trains(1)
    with dashboard(run) as address:
        tab, wrong = browser.new_page(), list[str]()
        tab.on("console", lambda message: wrong.append(message.text))
        tab.on("pageerror", lambda error: wrong.append(str(error)))
        tab.goto(address)
        assert "token" not in tab.url and address.startswith(tab.url)
        sees(tab, "Yes, all 2 replicas are training")
        tab.evaluate("() => { window.same = true; }")
        run.inject(1, "kill")
        sees(tab, "Replica 1: rank 0 was killed by SIGKILL")
        sees(tab, "recovered, in place")
        assert tab.evaluate("() => window.same")
        with tab.expect_popup() as popup:
            tab.click('a[href="log/1/2/0"]')
        assert popup.value.url.endswith("/log/1/2/0")

        stranger = browser.new_context().new_page()
        assert stranger.goto(tab.url).status == 403
        assert "replica" not in stranger.content()

        assert run.finished() == 0
        run.until(Kind.RUN_ENDED)
        sees(tab, "Yes, it finished successfully")
        assert wrong == []
    sees(tab, "no connection")


def test_the_page_of_a_week_is_little_work_for_a_browser(tmp_path: Path, browser: Any) -> None:
    """So that it is there within a second. Work is measured, and not time that passes: a loaded machine is slow."""
    file = tmp_path / "week.html"
    file.write_text(page.of_run(write_run(tmp_path / "week", long_run(64, 7 * 86400, 170))), encoding="utf-8")
    tab = browser.new_page(viewport={"width": 390, "height": 800})
    tools = tab.context.new_cdp_session(tab)
    tools.send("Performance.enable", {"timeDomain": "threadTicks"})
    tab.goto(file.as_uri())
    metrics = {item["name"]: item["value"] for item in tools.send("Performance.getMetrics")["metrics"]}
    assert 0 < metrics["TaskDuration"] < 0.5
    assert tab.evaluate("() => document.documentElement.scrollWidth <= innerWidth"), "the page itself scrolls sideways"

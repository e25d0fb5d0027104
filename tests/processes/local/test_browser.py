"""The dashboard in headless Chromium."""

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
from slurm_ft.observe.render import page
from tests.processes.local.running import SLURM_FT, Run
from tests.support.histories import long_run, write_run
from tests.support.waiting import STARTUP

CHROMIUM = shutil.which("chromium")
MILLISECONDS = 1000 * STARTUP


@pytest.fixture
def browser() -> Iterator[Any]:
    api = pytest.importorskip("playwright.sync_api", reason="playwright is not installed")
    if CHROMIUM is None:
        pytest.skip("there is no chromium on the PATH")
    with api.sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=CHROMIUM)
        yield chromium
        chromium.close()


@contextmanager
def dashboard(run: Run) -> Iterator[str]:
    """Runs `slurm-ft dashboard`, yields its URL, and stops it with SIGINT."""
    # If pytest runs in the background, the dashboard would inherit an ignored SIGINT.
    argv = ["env", "--default-signal=INT", SLURM_FT, "dashboard", str(run.paths.root)]
    with subprocess.Popen(argv, env=run.environment, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().decode().strip()
        finally:
            process.send_signal(signal.SIGINT)
            try:
                assert process.wait(STARTUP) == 128 + signal.SIGINT
            finally:
                process.kill()


def wait_for_text(tab: Any, text: str) -> None:
    tab.get_by_text(text).first.wait_for(timeout=MILLISECONDS)


def test_dashboard_updates_after_a_kill_without_a_reload(run: Run, browser: Any) -> None:
    run.start("--replicas=2")
    run.trains(0)
    run.trains(1)
    with dashboard(run) as address:
        tab = browser.new_page()
        errors = list[str]()
        tab.on("console", lambda message: errors.append(message.text))
        tab.on("pageerror", lambda error: errors.append(str(error)))
        tab.goto(address)
        assert "token" not in tab.url and address.startswith(tab.url)
        wait_for_text(tab, "Yes, all 2 replicas are training")
        tab.evaluate("() => { window.same = true; }")
        run.inject(1, "kill")
        wait_for_text(tab, "Replica 1: rank 0 was killed by SIGKILL")
        wait_for_text(tab, "recovered, in place")
        assert tab.evaluate("() => window.same")
        with tab.expect_popup() as popup:
            tab.click('a[href="log/1/2/0"]')
        assert popup.value.url.endswith("/log/1/2/0")

        unauthorized = browser.new_context().new_page()
        assert unauthorized.goto(tab.url).status == 403
        assert "replica" not in unauthorized.content()

        assert run.finished() == 0
        run.until(Kind.RUN_ENDED)
        wait_for_text(tab, "Yes, it finished successfully")
        assert errors == []
    wait_for_text(tab, "no connection")


def test_page_of_a_week_long_run_renders_cheaply(tmp_path: Path, browser: Any) -> None:
    """The page should load within a second. Measures CPU time, which load on the machine affects less."""
    file = tmp_path / "week.html"
    file.write_text(page.of_run(write_run(tmp_path / "week", long_run(64, 7 * 86400, 170))), encoding="utf-8")
    tab = browser.new_page(viewport={"width": 390, "height": 800})
    tools = tab.context.new_cdp_session(tab)
    tools.send("Performance.enable", {"timeDomain": "threadTicks"})
    tab.goto(file.as_uri())
    metrics = {item["name"]: item["value"] for item in tools.send("Performance.getMetrics")["metrics"]}
    assert 0 < metrics["TaskDuration"] < 0.5
    assert tab.evaluate("() => document.documentElement.scrollWidth <= innerWidth"), "the page itself scrolls sideways"

"""A pytest plugin that adds the last events and log lines of a failed test's runs to its report."""

import contextlib
import os
import shutil
from collections.abc import Generator
from pathlib import Path

import pytest

from slurm_ft.testing.folder_cluster import FolderCluster

EVENT_LINES = 25
LOG_LINES = 15
LOG_FILES = 10


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    fixtures = fixtures_of(item) if report.failed else {}
    if folder := fixtures.get("tmp_path"):
        for cluster in fixtures.values():
            if isinstance(cluster, FolderCluster):
                keep_cluster_files(cluster, folder / "cluster")
        report.sections.append(("Files of this test", describe(folder)))
    return report


def fixtures_of(item):
    """Return the values of a test's fixtures by name. `funcargs` alone lacks those that a failed fixture has used."""
    request = getattr(item, "_request", None)
    if not request:
        return {}
    results = {name: definition.cached_result for name, definition in request._fixture_defs.items()}
    return {name: result[0] for name, result in results.items() if result} | item.funcargs


def show_failure(terminal: pytest.TerminalReporter, title: str, report: pytest.TestReport) -> None:
    terminal.write_line("")
    terminal.write_sep("_", title, red=True)
    terminal.write_line(report.longreprtext)
    for section, text in report.sections:
        terminal.write_sep("-", section)
        terminal.write_line(text)
    terminal.flush()


def keep_cluster_files(cluster: FolderCluster, target: Path) -> None:
    """Copy daemon logs and the runs of Kubernetes, which are deleted with their cluster."""
    for name in ("log", "runs"):
        with contextlib.suppress(OSError):
            shutil.copytree(cluster.folder / name, target / name, symlinks=True, dirs_exist_ok=True)


def describe(folder: Path) -> str:
    """The tails of the event logs and of the most recently written other logs below `folder`."""
    events = []
    logs = []
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            with contextlib.suppress(OSError):  # The run may still be moving files.
                if not path.is_file() or not path.stat().st_size or path.parent == folder / "cluster" / "log":
                    continue
                if path.name == "events.jsonl":
                    events.append(tail(path, EVENT_LINES))
                elif path.suffix in (".log", ".out", ".err") or path.name == "out":
                    logs.append((path.stat().st_mtime, tail(path, LOG_LINES)))
    return "\n\n".join([f"kept in {folder}", *(text for _, text in sorted(logs)[-LOG_FILES:]), *events])


def tail(path: Path, count: int) -> str:
    with path.open("rb") as file:
        file.seek(max(0, path.stat().st_size - 65536))
        lines = file.read().decode(errors="replace").splitlines()[-count:]
    return "\n".join([f"==> {path} <==", *(line[:400] for line in lines)])

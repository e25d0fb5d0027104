"""The Lighthouse restarts with a longer join timeout when the run's step time requires it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from tests.local.running import PYTHON
from tests.waiting import STARTUP, wait_until


@contextmanager
def a_lighthouse(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Starts a Lighthouse with a join timeout of 5 to 480 s, for a run that trains between sync steps."""
    address = folder / "address"
    address.write_text("")
    argv = [PYTHON, "-m", "slurm_ft.controller.lighthouse.server", "--host=127.0.0.1", f"--address-file={address}",
            f"--events={folder / 'events.jsonl'}", "--min-replicas=1", "--join-timeout-ms=5000",
            "--most-join-timeout-ms=480000", "--quorum-tick-ms=10", "--heartbeat-timeout-ms=1000",
            "--between"]  # fmt: skip
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(address.read_text, STARTUP)
            yield process
        finally:
            process.terminate()


def commit(folder: Path, *steps: tuple[int, float]) -> None:
    with open(folder / "events.jsonl", "a") as log:
        for step, t in steps:
            log.write(Event(t, Kind.COMMIT, 0, {"step": step, "committed": True}).to_line())


def test_lighthouse_exits_when_its_join_timeout_does_not_fit(tmp_path: Path) -> None:
    with a_lighthouse(tmp_path) as first:
        commit(tmp_path, (0, 0.0), (1, 100.0))
        assert first.stdout is not None
        assert "join timeout of 60 s is too short" in first.stdout.readline()
        assert first.wait(STARTUP) == 0
        assert (tmp_path / "address").read_text() == "", "new connections wait for the next Lighthouse"
    with a_lighthouse(tmp_path) as second:
        commit(tmp_path, *((step, 100.0 + 10 * step) for step in range(2, 8)))
        assert second.stdout is not None
        assert "continues from quorum ID 100" in second.stdout.readline()
        assert "join timeout of 480 s is too long" in second.stdout.readline()

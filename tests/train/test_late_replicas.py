"""The Lighthouse restarts with a longer join timeout when the run's step time requires it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from slurm_ft.core.events import Event, Kind
from tests.local.running import PYTHON, SECONDS
from tests.waiting import wait_until


@contextmanager
def a_lighthouse(folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Starts a Lighthouse with a join timeout of 5 to 480 s, for a run that trains between sync steps."""
    address = folder / "address"
    address.write_text("")
    argv = [PYTHON, "-m", "slurm_ft.controller.lighthouse", "--host=127.0.0.1", f"--address-file={address}",
            f"--events={folder / 'events.jsonl'}", "--min-replicas=1", "--join-timeout-ms=5000",
            "--most-join-timeout-ms=480000", "--quorum-tick-ms=10", "--heartbeat-timeout-ms=1000",
            "--between"]  # fmt: skip
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        try:
            wait_until(address.read_text, SECONDS)
            yield process
        finally:
            process.terminate()


def trains(folder: Path, *seconds: float) -> None:
    """Replica 0 is seen to train at these times; it has not synchronised yet."""
    with open(folder / "events.jsonl", "a") as log:
        for t in seconds:
            log.write(Event(t, Kind.PROGRESS, 0, {"step": int(t)}).to_line())


def test_lighthouse_exits_when_its_join_timeout_is_too_short(tmp_path: Path) -> None:
    trains(tmp_path, 1.0, 20.0)
    with a_lighthouse(tmp_path) as first:
        trains(tmp_path, 100.0)
        assert first.stdout is not None
        assert "join timeout of 60 s is too short" in first.stdout.readline()
        assert first.wait(SECONDS) == 0
        assert (tmp_path / "address").read_text() == "", "who asks waits for the next one"
    with a_lighthouse(tmp_path) as second:
        trains(tmp_path, 110.0, 301.0)
        assert second.stdout is not None
        assert "join timeout of 297 s" in second.stdout.readline()

"""The Lighthouse waits longer for a late replica if the run's step time or an evaluation requires it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

from slurm_ft.controller.lighthouse import server
from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind
from slurm_ft.train.replicas.lighthouse import fetch_status
from tests.processes.local.running import PYTHON
from tests.support.waiting import STARTUP, wait_until


@contextmanager
def a_lighthouse(folder: Path, *options: str) -> Iterator[subprocess.Popen[str]]:
    """Starts a Lighthouse, by default with a join timeout of 5 to 480 s, for a run that trains between sync steps."""
    address = folder / "address"
    address.write_text("")
    argv = [PYTHON, "-m", "slurm_ft.controller.lighthouse.server", "--host=127.0.0.1", f"--address-file={address}",
            f"--events={folder / 'events.jsonl'}", "--min-replicas=1", "--join-timeout-ms=5000",
            "--most-join-timeout-ms=480000", "--quorum-tick-ms=10", "--heartbeat-timeout-ms=1000",
            "--between", *options]  # fmt: skip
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


def test_placeholders_hold_a_majority_until_the_late_replica_asks(tmp_path: Path) -> None:
    torchft = server._load(server.extension_path())
    patience = timedelta(seconds=STARTUP)
    hold = Event(0.0, Kind.NOTE, None, notes.quorum_held("replica c evaluates", 1))
    # Without the placeholder, the join timeout of 1 ms would end the wait at once.
    options = "--join-timeout-ms=1", "--most-join-timeout-ms=1", "--heartbeat-timeout-ms=600000"
    (tmp_path / "events.jsonl").write_text(hold.to_line())
    with a_lighthouse(tmp_path, *options), ThreadPoolExecutor(3) as pool:
        address = (tmp_path / "address").read_text().strip()
        client = torchft.LighthouseClient(address, connect_timeout=patience)
        wait_until(lambda: any("placeholder" in name for name in fetch_status(address, STARTUP).heartbeats), STARTUP)
        client.heartbeat("c")
        waiting = [pool.submit(client.quorum, name, patience) for name in "ab"]
        wait_until(lambda: {"a", "b"} <= fetch_status(address, STARTUP).heartbeats.keys(), STARTUP)
        quorums = [client.quorum("c", patience), *(each.result() for each in waiting)]
    assert [[member.replica_id for member in each.participants] for each in quorums] == [["a", "b", "c"]] * 3

"""A reader that starts from a cache gets the same result as one that replays the whole log."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.controller.history import History
from slurm_ft.core.events import Event, Kind
from slurm_ft.observe import ledger, report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.run_folder import event_log
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.run_folder.paths import RunPaths
from tests.support.histories import failed_run, healed_run, write_run


@pytest.fixture
def paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunPaths:
    monkeypatch.setattr(event_log, "CACHE_MIN_BYTES", 1)
    return write_run(tmp_path / "run", healed_run())


def report_json(result: Ledger) -> dict[str, Any]:
    return report.to_json(report.compute(result))


def reads_from(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Returns a list that collects the start offset of each reader."""
    offsets = list[int]()

    class RecordingFollower(Follower):
        def __init__(self, path: Path, position: int = 0, *more: int) -> None:
            super().__init__(path, position, *more)
            offsets.append(position)

    monkeypatch.setattr(event_log, "Follower", RecordingFollower)
    return offsets


@pytest.mark.parametrize("seed", range(5))
def test_incremental_reads_equal_a_full_replay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(event_log, "CACHE_MIN_BYTES", 1)
    rng = random.Random(seed)
    paths = write_run(tmp_path / "run", [])
    offsets = reads_from(monkeypatch)
    lines = "".join(event.to_line() for event in (*healed_run(), *failed_run()))
    while lines:
        cut = rng.randrange(1, 4000)  # anywhere, also within a line
        with paths.events.open("a") as log:
            log.write(lines[:cut])
        lines = lines[cut:]
        result = ledger.ledger_of(paths)
    assert len(offsets) > 3 and offsets == sorted(offsets), "each read continues from the previous one"
    assert report_json(result) == report_json(Ledger([*healed_run(), *failed_run()]))


def test_cache_preserves_state_and_epoch(paths: RunPaths) -> None:
    with paths.events.open("a") as log:
        log.write(Event(0.0, Kind.HEAD_STARTED, None, {"host": "b"}, 3).to_line())
    first, _ = event_log.fold_cached(History(), paths.events, paths.history)
    with paths.events.open("a") as log:
        log.write(Event(0.0, Kind.STOP_REQUESTED, None, {"why": "deposed", "code": 1}, 2).to_line())
    second, follower = event_log.fold_cached(History(), paths.events, paths.history)
    assert (second.state, second.epoch, follower.epoch) == (first.state, 3, 3)
    assert second.deliveries.last((0, 1, 0)) == first.deliveries.last((0, 1, 0))


def damage_the_log(paths: RunPaths) -> None:
    text = paths.events.read_bytes()
    paths.events.write_bytes(text.replace(b'"replica":1', b'"replica":7', 1))


def truncate_the_log(paths: RunPaths) -> None:
    paths.events.write_bytes(paths.events.read_bytes()[:-200])


def damage_the_cache(paths: RunPaths) -> None:
    paths.ledger.write_bytes(paths.ledger.read_bytes()[:-50])


def make_writable_by_all(paths: RunPaths) -> None:
    paths.ledger.chmod(0o666)


def change_source_hash(paths: RunPaths) -> None:
    paths.ledger.write_bytes(b"0" + paths.ledger.read_bytes()[1:] if paths.ledger.read_bytes()[:1] != b"0" else b"1")


@pytest.mark.parametrize(
    "harm", [damage_the_log, truncate_the_log, damage_the_cache, make_writable_by_all, change_source_hash]
)
def test_invalid_cache_falls_back_to_a_full_replay(paths: RunPaths, monkeypatch: pytest.MonkeyPatch, harm: Any) -> None:
    ledger.ledger_of(paths)
    harm(paths)
    offsets = reads_from(monkeypatch)
    assert report_json(ledger.ledger_of(paths)) == report_json(Ledger(Follower(paths.events).poll()))
    ledger.ledger_of(paths)
    assert offsets[0] == 0 and offsets[1] > 0, "a full replay writes a new cache"


def test_report_counts_corrupt_lines(paths: RunPaths) -> None:
    lines = paths.events.read_text().splitlines()
    newer = '{"t":1.0,"event":"of a newer version"}'
    paths.events.write_text("\n".join([*lines, lines[-2][:20], "", newer, ""]))
    for _ in range(2):  # first from the log, then from the cache
        result = report.of_run(paths)
        assert result.damaged == 1 and len(result.incidents) == 1
    assert "1 line of events.jsonl cannot be read: the report is incomplete" in report.lines(result)


def test_read_only_run_folder_can_be_read(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(event_log.private, "write", refuse)
    assert report_json(ledger.ledger_of(paths)) == report_json(Ledger(healed_run()))
    assert not paths.ledger.exists()

"""A long log is read once: the next reader begins where the last one ended, and is told the same."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from slurm_ft import event_log
from slurm_ft.controller.history import History
from slurm_ft.core.events import Event, Kind
from slurm_ft.event_log import Follower
from slurm_ft.observe import ledger, report
from slurm_ft.observe.ledger import Ledger
from slurm_ft.paths import RunPaths
from tests.histories import failed_run, healed_run, write_run


@pytest.fixture
def paths(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunPaths:
    monkeypatch.setattr(event_log, "SNAPSHOT_MIN_BYTES", 1)
    return write_run(tmp_path / "run", healed_run())


def told(found: Ledger) -> dict[str, Any]:
    return report.to_json(report.compute(found))


def reads_from(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Where in the log each reader begins."""
    begins = list[int]()

    class Noted(Follower):
        def __init__(self, path: Path, position: int = 0, *more: int) -> None:
            super().__init__(path, position, *more)
            begins.append(position)

    monkeypatch.setattr(event_log, "Follower", Noted)
    return begins


@pytest.mark.parametrize("seed", range(5))
def test_a_log_that_is_read_in_pieces_tells_the_same(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(event_log, "SNAPSHOT_MIN_BYTES", 1)
    dice, paths, begins = random.Random(seed), write_run(tmp_path / "run", []), reads_from(monkeypatch)
    lines = "".join(event.to_line() for event in (*healed_run(), *failed_run()))
    while lines:
        cut = dice.randrange(1, 4000)  # anywhere, also within a line
        with paths.events.open("a") as log:
            log.write(lines[:cut])
        lines = lines[cut:]
        found = ledger.ledger_of(paths)
    assert len(begins) > 3 and begins == sorted(begins), "each begins where the last one has ended"
    assert told(found) == told(Ledger([*healed_run(), *failed_run()]))


def test_a_controller_that_follows_knows_what_the_last_one_did_and_which_epoch_counts(paths: RunPaths) -> None:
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


def cut_the_log(paths: RunPaths) -> None:
    paths.events.write_bytes(paths.events.read_bytes()[:-200])


def damage_the_snapshot(paths: RunPaths) -> None:
    paths.ledger.write_bytes(paths.ledger.read_bytes()[:-50])


def open_it_to_others(paths: RunPaths) -> None:
    paths.ledger.chmod(0o620)


def be_of_other_code(paths: RunPaths) -> None:
    paths.ledger.write_bytes(b"0" + paths.ledger.read_bytes()[1:] if paths.ledger.read_bytes()[:1] != b"0" else b"1")


@pytest.mark.parametrize(
    "harm", [damage_the_log, cut_the_log, damage_the_snapshot, open_it_to_others, be_of_other_code]
)
def test_what_is_wrong_with_a_snapshot_costs_time_alone(
    paths: RunPaths, monkeypatch: pytest.MonkeyPatch, harm: Any
) -> None:
    ledger.ledger_of(paths)
    harm(paths)
    begins = reads_from(monkeypatch)
    assert told(ledger.ledger_of(paths)) == told(Ledger(Follower(paths.events).poll()))
    ledger.ledger_of(paths)
    assert begins[0] == 0 and begins[1] > 0, "it was read from its beginning, and kept again"


def test_a_damaged_line_costs_what_it_told_and_the_report_says_so(paths: RunPaths) -> None:
    lines = paths.events.read_text().splitlines()
    newer = '{"t":1.0,"event":"of a newer version"}'
    paths.events.write_text("\n".join([*lines, lines[-2][:20], "", newer, ""]))
    for _ in range(2):  # from the log, and from what was kept of it
        found = report.of_run(paths)
        assert found.damaged == 1 and len(found.incidents) == 1
    assert "1 line of events.jsonl cannot be read: what it told is missing" in report.lines(found)


def test_a_folder_that_cannot_be_written_is_read_all_the_same(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError

    monkeypatch.setattr(event_log, "write_atomic", refuse)
    assert told(ledger.ledger_of(paths)) == told(Ledger(healed_run()))
    assert not paths.ledger.exists()

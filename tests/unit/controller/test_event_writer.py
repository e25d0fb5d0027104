"""Writing the event log on a full or stalled file system."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from slurm_ft.controller.recorder import STALLED_AFTER, EventWriter
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import EventLog, read
from tests.support.waiting import wait_until

WRITE = os.write


def note(number: int) -> Event:
    return Event(float(number), Kind.NOTE, None, {"number": number})


def numbers(path: Path) -> list[int]:
    return [event.data["number"] for event in read(path)]


class Disk:
    """Replaces os.write. When `full`, it accepts ten more bytes and then fails. It blocks while `gate` is clear."""

    def __init__(self) -> None:
        self.full = False
        self.left = 10
        self.gate = threading.Event()
        self.gate.set()
        self.arrived = threading.Event()

    def write(self, descriptor: int, data: bytes) -> int:
        self.arrived.set()
        self.gate.wait(30)
        if self.full and self.left:
            self.left = 0
            return WRITE(descriptor, data[:10])
        if self.full:
            raise OSError(28, "No space left on device")
        return WRITE(descriptor, data)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Iterator[Disk]:
    disk = Disk()
    monkeypatch.setattr("slurm_ft.run_folder.event_log.os.write", disk.write)
    yield disk
    disk.gate.set()


def test_events_are_written_in_order_by_another_thread(tmp_path: Path) -> None:
    log = EventWriter(EventLog(tmp_path / "e"))
    for number in range(200):
        log.append(note(number))
    assert log.flush(5.0)
    assert numbers(tmp_path / "e") == list(range(200))
    assert log.close()


def test_stalled_write_does_not_block_or_lose_events(tmp_path: Path, disk: Disk) -> None:
    now = [100.0]
    log = EventWriter(EventLog(tmp_path / "e"), lambda: now[0])
    disk.gate.clear()
    log.append(note(0))
    assert disk.arrived.wait(5)
    for number in range(1, 50):
        log.append(note(number))  # must not block
    assert log.backlog is None and not log.stalled
    now[0] += STALLED_AFTER + 0.1
    assert log.stalled
    backlog = log.backlog
    assert backlog is not None and backlog.waiting == 50 and "is not responding" in backlog.what
    assert not log.flush(60.0)  # returns at once during a stall
    assert numbers(tmp_path / "e") == []
    disk.gate.set()
    assert log.close()
    assert log.backlog is None
    assert numbers(tmp_path / "e") == list(range(50))
    cleared = log.pop_cleared_backlog()
    assert cleared is not None and "is not responding" in cleared.what
    assert log.pop_cleared_backlog() is None


def test_partial_write_on_a_full_disk_loses_nothing(tmp_path: Path, disk: Disk) -> None:
    log = EventWriter(EventLog(tmp_path / "e"))
    log.append(note(0))
    assert log.flush(5.0)
    disk.full = True
    for number in range(1, 20):
        log.append(note(number))
    wait_until(lambda: log.backlog is not None)
    backlog = log.backlog
    assert backlog is not None and "No space left on device" in backlog.what
    assert numbers(tmp_path / "e") == [0]  # readers skip the partial line
    disk.full = False
    assert log.close()
    assert numbers(tmp_path / "e") == list(range(20))


def test_flush_does_not_wait_for_a_full_disk(tmp_path: Path, disk: Disk) -> None:
    log = EventWriter(EventLog(tmp_path / "e"), clock=lambda: 0.0)  # so that no write counts as stalled
    disk.full = True
    log.append(note(0))

    with ThreadPoolExecutor() as pool:
        flushed = pool.submit(log.flush, 3600.0)
        try:
            assert not flushed.result(timeout=30)
        finally:
            disk.full = False
            log.close()


def test_serialization_error_is_raised_in_the_caller(tmp_path: Path) -> None:
    log = EventWriter(EventLog(tmp_path / "e"))
    with pytest.raises(TypeError):
        log.append(Event(0.0, Kind.NOTE, None, {"what": object()}))
    log.append(note(1))
    assert log.close()
    assert numbers(tmp_path / "e") == [1]


def test_close_times_out_on_a_full_disk(tmp_path: Path, disk: Disk) -> None:
    log = EventWriter(EventLog(tmp_path / "e"))
    disk.full = True
    log.append(note(0))
    assert log.close(0.3) is False


def test_writer_starts_a_new_line_after_a_truncated_one(tmp_path: Path) -> None:
    (tmp_path / "e").write_bytes(note(0).to_line().encode() + b'{"t":1,"event":"no')
    log = EventWriter(EventLog(tmp_path / "e"))
    log.append(note(1))
    assert log.close()
    assert numbers(tmp_path / "e") == [0, 1]

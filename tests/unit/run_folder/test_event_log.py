import itertools
import os
import resource
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import Clock, EventLog, Follower, last_timestamp, read

COMMIT = Event(100.25, Kind.COMMIT, 1, {"step": 3, "committed": True})
NOTE = Event(101.0, Kind.NOTE, None, {"text": "what\nnow \u2028 ü"})


def write_log(path: Path, *events: Event) -> None:
    log = EventLog(path)
    for event in events:
        log.append(event)
    log.close()


def test_a_missing_log_is_an_empty_one(tmp_path: Path) -> None:
    assert list(read(tmp_path / "none.jsonl")) == []
    assert Follower(tmp_path / "none.jsonl").poll() == []


@pytest.mark.parametrize("overwritten", [0, 20])
def test_the_zeros_of_a_deposed_writer_on_nfs_cost_no_event(tmp_path, overwritten):
    path = tmp_path / "events.jsonl"
    log = EventLog(path)
    log.append(COMMIT)
    with path.open("r+b") as other:
        other.seek(-overwritten, os.SEEK_END)
        other.write(bytes(158))
    log.append(NOTE)
    log.close()
    assert list(read(path)) == [COMMIT, NOTE]


def test_a_log_is_read_back_in_order(tmp_path: Path) -> None:
    write_log(tmp_path / "events.jsonl", COMMIT, NOTE)
    write_log(tmp_path / "events.jsonl", COMMIT)
    assert list(read(tmp_path / "events.jsonl")) == [COMMIT, NOTE, COMMIT]


@pytest.mark.parametrize("length", range(1, len(COMMIT.to_line())))
def test_truncated_line_does_not_affect_other_events(tmp_path: Path, length: int) -> None:
    path = tmp_path / "events.jsonl"
    path.write_text(NOTE.to_line() + COMMIT.to_line()[:length])
    before = path.read_bytes()
    write_log(path, NOTE, COMMIT)
    intact = [COMMIT] if length == len(COMMIT.to_line()) - 1 else []
    assert list(read(path)) == [NOTE, *intact, NOTE, COMMIT]
    assert path.read_bytes().startswith(before)  # nothing was overwritten


def test_invalid_utf8_loses_only_one_line(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    path.write_bytes(COMMIT.to_line().encode() + b"\xff\xfe\0\n" + NOTE.to_line().encode())
    assert list(read(path)) == [COMMIT, NOTE]


def test_failed_writes_are_retried_in_order(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    log = EventLog(path)
    broken = os.open(path, os.O_RDONLY)
    assert log.append(NOTE) is None
    os.dup2(broken, log._file._descriptor)
    os.close(broken)
    assert log.append(COMMIT, NOTE) is not None
    assert log.append(COMMIT) is None
    log.close()
    assert list(read(path)) == [NOTE, COMMIT, NOTE, COMMIT]


LIMITED = """
import sys
from pathlib import Path
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import EventLog
import resource
log = EventLog(Path(sys.argv[1]))
assert any([log.append(Event(1.0, Kind.NOTE, None, {"number": number})) for number in range(40)])
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
log.close()
"""


def test_partial_write_is_completed_later(tmp_path: Path) -> None:
    def small_files() -> None:
        signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
        resource.setrlimit(resource.RLIMIT_FSIZE, (1000, resource.RLIM_INFINITY))

    path = tmp_path / "events.jsonl"
    command = [sys.executable, "-B", "-c", LIMITED, path]  # the limit would truncate new bytecode files
    subprocess.run(command, preexec_fn=small_files, check=True, timeout=20)
    assert [event.data["number"] for event in read(path)] == list(range(40))


def test_follower_returns_each_complete_line_once(tmp_path: Path) -> None:
    path = tmp_path / "events.jsonl"
    follower = Follower(path)
    text = (COMMIT.to_line() + NOTE.to_line() + COMMIT.to_line()).encode()
    result = []
    for chunk in itertools.batched(text, 7) if hasattr(itertools, "batched") else zip(*[iter(text)], strict=True):
        with path.open("ab") as file:
            file.write(bytes(chunk))
        result += follower.poll()
    assert result == [COMMIT, NOTE, COMMIT]
    assert follower.poll() == []


def test_a_clock_does_not_follow_the_wall_clock_backwards(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Clock()
    before = clock()
    monkeypatch.setattr("time.time", lambda: 0.0)
    assert clock() >= before


def test_clock_continues_from_the_last_logged_event(tmp_path: Path) -> None:
    log = tmp_path / "events.jsonl"
    clock = Clock()
    assert last_timestamp(log) == 0.0
    ahead = clock() + 3600.0
    write_log(log, COMMIT, Event(ahead, Kind.NOTE), NOTE)
    clock.not_before(last_timestamp(log))
    assert clock() >= ahead
    clock.not_before(0.0)
    assert clock() >= ahead


def test_follower_from_now_skips_existing_events(tmp_path: Path) -> None:
    file = tmp_path / "events.jsonl"
    log = EventLog(file)
    log.append(Event(1.0, Kind.SAVE_ENDED, None, {"id": "old"}))
    follower = Follower.from_now(file)
    log.append(Event(2.0, Kind.SAVE_ENDED, None, {"id": "new"}))
    log.close()
    assert [event.data["id"] for event in follower.poll()] == ["new"]
    assert Follower.from_now(tmp_path / "none").poll() == []

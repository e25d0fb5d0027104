"""The processes that write and read records for a run, and what happens when they fail."""

import asyncio
import os
import signal
import sys

import pytest

from slurm_ft.controller.services import node_records
from slurm_ft.core.spec import HostSpec
from slurm_ft.launch import marks
from slurm_ft.launch.base import JobAllocation
from slurm_ft.node_records import store, writer
from slurm_ft.node_records.record import DAY, parse
from tests.support.histories import T0, History, write_run
from tests.support.waiting import TIMEOUT, wait_until
from tests.unit.node_records.histories import ECC
from tests.unit.node_records.samples import YESTERDAY, plant, record

SESSION = "ab" * 8


def stored(directory):
    return [parse(path.read_bytes()) for path in directory.glob("*/*/[!.]*.json")]


def append(paths, history):
    with open(paths.events, "a") as log:
        log.write(history.events[-1].to_line())


def started(tmp_path):
    history = History(2, session=SESSION).launch(0.1, 1).ranks(1, 1)
    directory = tmp_path / "records"
    directory.mkdir(0o755)
    return history, write_run(tmp_path / "run", history.events), directory


def test_failures_are_written_at_once_and_hours_periodically(tmp_path, monkeypatch):
    monkeypatch.setattr(signal, "alarm", lambda seconds: None)  # pytest-timeout's timer
    history, paths, directory = started(tmp_path)
    first = writer.Writer(paths, SESSION, directory, 8)
    first.update(T0 + 10)
    first.update(T0 + 20)
    assert [item.end - T0 for item in stored(directory)] == [10]
    append(paths, history.killed(25, 1, **ECC))
    first.update(T0 + 30)
    assert [len(item.failures) for item in stored(directory)] == [1]
    first.update(T0 + 330)
    before = stored(directory)
    assert [item.end - T0 for item in before] == [330]

    writer.Writer(paths, SESSION, directory, 8).update(T0 + 330)  # after a failover
    assert stored(directory) == before


def supervise(paths, directory, is_done, meanwhile=lambda service: None):
    """Runs the service until `is_done(notes)`, then ends it. Returns the writer's exit code and the notes."""
    notes = []
    host = HostSpec(node_records=str(directory))
    service = node_records.NodeRecords(paths, host, SESSION, JobAllocation("1", 1, 8), notes.append)

    async def main():
        task = asyncio.create_task(service.run())
        await asyncio.to_thread(wait_until, lambda: service._process and is_done(notes))
        task.cancel()
        meanwhile(service)
        await service.end()
        return await service._process.wait()

    return asyncio.run(main()), notes


def test_writer_survives_sigterm_to_write_the_last_events(tmp_path, monkeypatch):
    monkeypatch.setattr(node_records, "FINAL_WRITE_TIMEOUT", TIMEOUT)
    history, paths, directory = started(tmp_path)
    append(paths, history.ended(50))

    def preempt(service):
        service._process.terminate()
        append(paths, history.ended(60))

    assert supervise(paths, directory, lambda notes: stored(directory), preempt) == (0, [])
    assert [item.end - T0 for item in stored(directory)] == [60]


def test_failure_to_write_is_only_a_note(tmp_path):
    _, paths, _ = started(tmp_path)
    _, (note,) = supervise(paths, tmp_path / "missing", bool)
    assert "does not affect the training" in note
    assert "missing` cannot be used: No such file" in note


@pytest.fixture
def hung_python(tmp_path, monkeypatch):
    program = tmp_path / "python"
    program.write_text("#!/bin/sh\nexec sleep 3600\n")
    program.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(program))


@pytest.mark.usefixtures("hung_python")
def test_hung_writer_does_not_keep_the_job_from_ending(tmp_path, monkeypatch):
    monkeypatch.setattr(node_records, "FINAL_WRITE_TIMEOUT", 0.01)
    _, paths, directory = started(tmp_path)
    assert supervise(paths, directory, lambda notes: True) == (-signal.SIGKILL, [])


@pytest.mark.usefixtures("hung_python")
def test_hung_reader_does_not_keep_the_job_from_starting(tmp_path, monkeypatch):
    monkeypatch.setattr(marks, "TIMEOUT", 0.01)
    assert "has not responded" in marks.load(HostSpec(node_records=str(tmp_path))).warning


def test_marks_expire(tmp_path, monkeypatch):
    monkeypatch.setattr(marks, "TIMEOUT", TIMEOUT)
    plant(tmp_path, os.geteuid(), record("a,b", failed="b"))
    plant(tmp_path, os.geteuid(), record("a,c", failed="c", start=YESTERDAY - 8 * DAY))
    assert marks.load(HostSpec(node_records=str(tmp_path))) == (("b",), "")
    assert marks.load(HostSpec(node_records=str(tmp_path), bad_nodes="use")) == ((), "")


def test_reader_stops_when_its_time_is_up(tmp_path):
    plant(tmp_path, os.geteuid(), record())
    assert list(store.RecordReader(tmp_path, 0, YESTERDAY + DAY).read(seconds=0)) == []

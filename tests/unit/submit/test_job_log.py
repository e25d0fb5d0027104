"""Tests how successive heads share one job log."""

import contextlib
import os
import threading

import pytest

from slurm_ft.submit import job_log
from slurm_ft.util.files import read_json, write_json
from slurm_ft.util.processes import open_log
from tests.support.histories import write_run
from tests.support.waiting import wait_until


@pytest.fixture
def paths(tmp_path, monkeypatch):
    monkeypatch.setattr(job_log, "POLL_INTERVAL", 0.01)
    return write_run(tmp_path / "run", [])


@contextlib.contextmanager
def first_head(paths, log, session="a"):
    with open(log, "a") as file, contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
        with job_log.stream_to_job_log(paths):
            write_json(paths.session, {"id": session})
            yield


def write(paths, text, attempt=1, replica=0):
    with open_log(paths.rank_log(replica, attempt, 0)) as log:
        log.write(text.encode())


def test_each_line_appears_once_across_a_failover_and_a_requeue(paths, tmp_path):
    log = tmp_path / "slurm-1.out"
    with first_head(paths, log):
        write(paths, "one\n")
    write(paths, "without a head\n")
    with job_log.continue_job_log(paths):
        write(paths, "two\n", attempt=2)
    with first_head(paths, log, session="b"):
        write(paths, "three\n", attempt=3)
    assert log.read_text() == "one\nwithout a head\ntwo\nthree\n"


def test_output_that_could_not_be_copied_in_time_is_pointed_out(paths, tmp_path, monkeypatch):
    monkeypatch.setattr(job_log, "FLUSH_TIMEOUT", 0.1)
    is_read = threading.Event()
    monkeypatch.setattr(job_log._OutputCopy, "_write", lambda self, line: is_read.wait())
    log = tmp_path / "slurm-1.out"
    with open(log, "a") as file:
        settings = job_log.LogSettings("0/0", False, False, False, "", "")
        copy = job_log._JobLog(paths, settings, job_log.OutputPosition(), os.dup(1), os.dup(file.fileno()), False)
    before = set(threading.enumerate())
    with copy.streaming():
        write(paths, "nobody reads this\n")
    wait_until(lambda: "the output here is incomplete: see `slurm-ft logs" in log.read_text(), 60)
    is_read.set()
    wait_until(lambda: not any(thread.name == "job log" for thread in set(threading.enumerate()) - before), 60)
    copy._events.close()
    copy._output.close()


def test_deposed_head_stops_writing(paths, tmp_path):
    log = tmp_path / "slurm-1.out"
    before = set(threading.enumerate())
    with first_head(paths, log):
        threads = set(threading.enumerate()) - before
        write(paths, "one\n")
        wait_until(lambda: paths.job_log.exists() and read_json(paths.job_log)["position"]["offsets"], 60)
        with job_log.continue_job_log(paths):
            wait_until(lambda: sum(thread.is_alive() for thread in threads) == 1, 60)  # the cache's thread remains
            write(paths, "two\n")
    assert log.read_text() == "one\ntwo\n"


def test_another_replica_follows_one_that_was_given_up(paths, tmp_path):
    log = tmp_path / "slurm-1.out"
    with first_head(paths, log):
        write(paths, "already said by replica 0\n", replica=1)
        write_json(paths.state, {"session": "a", "replicas": [{"state": "FAILED"}, {"state": "TRAINING"}]})
        wait_until(log.read_text, 60)
        write(paths, "new\n", replica=1)
    assert log.read_text() == "slurm-ft: replica 0 is down; the output of replica 1 follows\nnew\n"


def test_recorded_position_is_not_ahead_of_the_file_server(paths, tmp_path, monkeypatch):
    log = tmp_path / "slurm-1.out"
    on_server = threading.local()  # the thread for events must not stand in for that of the output
    records = []
    monkeypatch.setattr(job_log, "publish", lambda _: setattr(on_server, "text", log.read_text()))
    monkeypatch.setattr(job_log, "write_json", lambda *_, indent: records.append(getattr(on_server, "text", "")))
    with first_head(paths, log):
        write(paths, "one\n")
    assert records[-1] == "one\n"

"""Our files under the errors of NFS and Lustre."""

import asyncio
import errno
import json
import os
import subprocess
import sys

import pytest

from slurm_ft.controller import requests
from slurm_ft.core.events import Event, Kind
from slurm_ft.head import requeue
from slurm_ft.head.children import Child
from slurm_ft.run_folder.event_log import EventLog, read
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train import last_save
from slurm_ft.util import coherence, storage
from slurm_ft.util.json_lines import append_line
from slurm_ft.util.processes import open_log

EVENTS = [Event(float(number), Kind.NOTE, None, {"text": "x"}) for number in range(4)]


def fail_once(monkeypatch, owner, name, code, before=lambda *args: None):
    original = getattr(owner, name)

    def fail(*args, **kwargs):
        if getattr(owner, name) is original:  # the caller has kept the bound method
            return original(*args, **kwargs)
        monkeypatch.setattr(owner, name, original)
        before(*args)
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(owner, name, fail)


@pytest.mark.parametrize(
    "damage",
    [
        lambda descriptor, data: None,
        lambda descriptor, data: os.write(descriptor, data),
        lambda descriptor, data: os.write(descriptor, data[:9]),
        lambda descriptor, data: os.ftruncate(descriptor, len(data) + 5),
        lambda descriptor, data: os.write(descriptor, bytes(20)),
    ],
    ids=["nothing written", "all written", "part written", "earlier writes lost", "hole"],
)
def test_each_event_is_logged_once_after_a_failed_write(tmp_path, monkeypatch, damage):
    log = EventLog(tmp_path / "log")
    log.append(*EVENTS[:2])
    fail_once(monkeypatch, os, "write", errno.ESHUTDOWN, damage)
    assert log.append(EVENTS[2])
    fail_once(monkeypatch, os, "open", errno.EIO)
    assert log.append(EVENTS[3])
    log.close()
    assert list(read(tmp_path / "log")) == EVENTS


def test_events_lost_without_an_error_are_written_again(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "TAIL_BYTES", 20)
    log = EventLog(tmp_path / "log")
    log.append(*EVENTS[:3])
    os.truncate(tmp_path / "log", (tmp_path / "log").stat().st_size - 15)
    log.append(EVENTS[3])
    log.close()
    assert list(read(tmp_path / "log")) == EVENTS


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.ESHUTDOWN, errno.ETIMEDOUT])
def test_an_unreadable_file_is_not_taken_for_a_missing_one(tmp_path, monkeypatch, code):
    paths = RunPaths(tmp_path)
    paths.create()
    paths.saved.write_text(json.dumps({"saves": [{"step": 7, "path": str(tmp_path), "t": 1.0}]}))
    paths.chain.write_text('{"links": ["1", "2"]}')
    (paths.control / "a.json").write_text('{"id": "a", "kind": "controller"}')
    fail_once(monkeypatch, coherence, "open_shared", code)
    fail_once(monkeypatch, os, "stat", code)
    assert last_save(tmp_path).step == 7
    fail_once(monkeypatch, coherence, "open_shared", code)
    assert requeue.links(paths) == ("1", "2")
    fail_once(monkeypatch, coherence, "open_shared", code)
    assert [len(list(requests.consume_injections(paths, pytest.fail))) for _ in range(2)] == [0, 1]


BROKEN_STDOUT = """
import os, sys
from slurm_ft.util import coherence, storage
storage.protect_output()
print("before", flush=True)
os.dup2(os.open(sys.argv[1], os.O_RDONLY), 1)  # every write fails, as on a stale handle
print("after")
"""


@pytest.mark.parametrize("flag", ["-u", "-B"], ids=["unbuffered", "buffered"])
def test_a_broken_log_is_reopened(tmp_path, flag):
    with open(tmp_path / "log", "ab") as log:
        subprocess.run([sys.executable, flag, "-c", BROKEN_STDOUT, log.name], stdout=log, check=True)
    assert (tmp_path / "log").read_text() == "before\nafter\n"


@pytest.fixture
def old_errors(monkeypatch):
    """Returns a set of paths. As on NFS, closing one of those files fails until `fsync` has reported its error."""
    failed = set()
    close = os.close

    def path_of(descriptor):
        return os.readlink(f"/proc/self/fd/{descriptor}")

    def close_with_error(descriptor):
        has_failed = path_of(descriptor) in failed
        close(descriptor)
        if has_failed:
            raise OSError(errno.EACCES, "an earlier write has failed")

    def fsync_with_error(descriptor):
        if path_of(descriptor) in failed:
            failed.remove(path_of(descriptor))
            raise OSError(errno.EACCES, "an earlier write has failed")

    monkeypatch.setattr(os, "close", close_with_error)
    monkeypatch.setattr(os, "fsync", fsync_with_error)
    return failed


def test_failed_write_of_an_open_log_is_reported_only_once(tmp_path, old_errors):
    file = storage.LineFile(tmp_path / "log")
    old_errors.add(str(tmp_path / "log"))
    file.pending = b"line\n"
    with pytest.raises(PermissionError):
        file.flush()
    file.flush()
    file.close()
    assert (tmp_path / "log").read_text() == "line\n"


def run_child(log):
    async def run():
        child = Child(lambda: ["true"], log)
        child.start()
        await child.wait()

    asyncio.run(run())


@pytest.mark.parametrize("write", [run_child, append_line, lambda path: open_log(path).close()])
def test_next_job_discards_the_error_of_an_earlier_write(tmp_path, old_errors, write):
    old_errors.add(str(tmp_path / "log"))
    write(tmp_path / "log")
    assert not old_errors

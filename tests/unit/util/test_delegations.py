"""No reader of a file that can change may get an NFSv4 delegation, which would block writers if its node died."""

import errno
import fcntl
import io
import os
import zipfile

import pytest

from slurm_ft import env
from slurm_ft.agent.compile_cache import CompileCache
from slurm_ft.run_folder import jit_files, lease
from slurm_ft.run_folder.event_log import log_size
from slurm_ft.train import last_save
from slurm_ft.train.runtime.session import session_id
from slurm_ft.train.single_replica.journal import JournalEntry
from slurm_ft.train.single_replica.presets import files as preset_files
from slurm_ft.train.single_replica.presets.journal import Journal
from slurm_ft.train.world.processes import ProcessLog
from slurm_ft.util import coherence, durable, private
from slurm_ft.util.files import read_json, read_log, read_number
from slurm_ft.util.json_lines import read_lines


@pytest.fixture
def opens(monkeypatch):
    """Maps each path that was opened for reading to whether NFS would have granted a delegation."""
    is_delegated = {}
    raw_open = os.open
    buffered_open = io.open

    def record(path, flags, *args, **kwargs):
        descriptor = raw_open(path, flags & ~os.O_DIRECT, *args, **kwargs)  # older tmpfs refuses the flag
        if flags & os.O_ACCMODE != os.O_WRONLY:
            name = os.fspath(path)
            is_delegated[name] = is_delegated.get(name) or not flags & os.O_DIRECT
        return descriptor

    def open_with_record(file, *args, opener=record, **kwargs):
        return buffered_open(file, *args, opener=opener, **kwargs)

    monkeypatch.setattr(os, "open", record)
    monkeypatch.setattr(io, "open", open_with_record)
    monkeypatch.setattr("builtins.open", open_with_record)
    return is_delegated


READERS = {
    "state.json": read_json,
    "save_seconds": read_number,
    "head.log": log_size,
    "step_1.log": lambda file: read_log(file, 0),
    "holdings": read_lines,
    "last.pt": durable.flush,
    "ckpt.pt": lambda file: preset_files.stamp(str(file)),
    "saved.json": lambda file: last_save(file.parent),
    "session.json": lambda file: session_id(file.parent),
    "lease/1": lambda file: lease.newest(file.parent),
    "preset/0/journal": lambda file: Journal(str(file.parents[2]), "0").refresh(),
    f"step-1/{jit_files.MANIFEST}": lambda file: jit_files.read_manifests([file.parents[1]]),
}


@pytest.mark.parametrize("name", READERS)
def test_reader_declines_the_delegation(tmp_path, opens, name):
    file = tmp_path / name
    private.make_folder(file.parent)
    private.write(file, "{}")
    READERS[name](file)
    assert opens[str(file)] is False


def test_training_journal_is_not_delegated(tmp_path, opens):
    file = tmp_path / jit_files.TRAINING_NOTES
    file.write_text("corrupt")
    JournalEntry.read(tmp_path)
    assert opens[str(file)] is False


def test_process_log_is_not_delegated(tmp_path, monkeypatch, opens):
    monkeypatch.setenv(env.RUN, str(tmp_path))
    monkeypatch.setenv(env.ATTEMPT, "1")
    log = ProcessLog(["train.py"])
    assert opens[str(tmp_path / "secret" / "processes" / log.rank)] is False


def test_compile_cache_is_not_delegated(tmp_path, opens):
    archive = tmp_path / "cache.zip"
    with open(archive, "wb") as file, zipfile.ZipFile(file, "w") as packed:
        packed.writestr("kernel", "code")
    CompileCache(tmp_path / "cache", archive).unpack()
    assert opens[str(archive)] is False
    assert (tmp_path / "cache" / "kernel").read_text() == "code"


def test_reads_are_buffered(tmp_path):
    (tmp_path / "file").write_text("text")
    with open(tmp_path / "file", opener=coherence.open_shared) as file:
        assert not fcntl.fcntl(file, fcntl.F_GETFL) & os.O_DIRECT
        assert file.read() == "text"


@pytest.mark.parametrize("refused", ["open", "pread"])
def test_file_system_without_direct_io_is_read_as_usual(tmp_path, monkeypatch, refused):
    original = getattr(os, refused)

    def refuse(*args):
        if refused == "pread" or args[1] & os.O_DIRECT:
            raise OSError(errno.EINVAL, "no direct I/O")
        return original(*args)

    (tmp_path / "file").write_text("text")
    with monkeypatch.context() as patch:
        patch.setattr(os, refused, refuse)
        assert coherence.read_shared(tmp_path / "file") == b"text"

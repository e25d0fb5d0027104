import errno
import os

import pytest

from slurm_ft.util import durable
from slurm_ft.util.files import write_atomic


@pytest.fixture
def flushed(monkeypatch, tmp_path):
    """The paths that fsync has seen, relative to tmp_path."""
    paths = []

    def fsync(descriptor):
        paths.append(os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}"), tmp_path))

    monkeypatch.setattr(os, "fsync", fsync)
    return paths


def failing(code):
    def fsync(descriptor):
        raise OSError(code, os.strerror(code))

    return fsync


def test_tree_is_flushed_before_its_name(tmp_path, flushed):
    folder = tmp_path / "step-1"
    (folder / "shards").mkdir(parents=True)
    for name in ("model.pt", "shards/0.pt", "shards/0.skipped"):
        (folder / name).touch()
    os.mkfifo(folder / "pipe")
    (folder / "data").symlink_to(tmp_path)
    durable.flush_tree(folder, skipped_suffixes=(".skipped",))
    assert sorted(flushed[:-2]) == ["step-1/model.pt", "step-1/shards", "step-1/shards/0.pt"]
    assert flushed[-2:] == ["step-1", "."]


def test_single_file_and_missing_path(tmp_path, flushed):
    (tmp_path / "last.ckpt").touch()
    durable.flush_tree(tmp_path / "last.ckpt")
    durable.flush_tree(tmp_path / "gone" / "last.ckpt")
    assert flushed == ["last.ckpt", "."]


def test_huge_tree_is_cut_short_at_its_deepest_files(tmp_path, flushed, monkeypatch):
    monkeypatch.setattr(durable, "MAX_ENTRIES", 2)
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "image").touch()
    (tmp_path / "model.pt").touch()
    durable.flush_tree(tmp_path)
    assert sorted(flushed[:-2]) == ["data", "model.pt"]


def test_write_error_names_the_file_and_missing_support_is_no_error(tmp_path, monkeypatch):
    (tmp_path / "model.pt").touch()
    monkeypatch.setattr(os, "fsync", failing(errno.EINVAL))
    durable.flush_tree(tmp_path)
    monkeypatch.setattr(os, "fsync", failing(errno.EDQUOT))
    with pytest.raises(OSError, match=r"quota exceeded.*model\.pt"):
        durable.flush_tree(tmp_path)


def test_synced_atomic_write_flushes_the_content_and_then_the_rename(tmp_path, flushed):
    write_atomic(tmp_path / "saved.json", "{}", sync=True)
    content, folder = flushed
    assert content.startswith(".saved.json.")
    assert folder == "."

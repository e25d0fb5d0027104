import errno
import os
import time
from pathlib import Path

from slurm_ft.run_folder import linked_files


def test_a_file_that_a_dead_node_may_have_open_is_left_alone(tmp_path):
    path = tmp_path / "endpoint"
    linked_files.write(path, "node1")
    with path.open() as old:
        linked_files.write(path, "node2")
        assert os.fstat(old.fileno()).st_nlink == 1
        assert old.read() == "node1"
    assert linked_files.read(path) == "node2"


def test_only_versions_that_were_replaced_long_ago_are_deleted(tmp_path):
    path = tmp_path / "endpoint"
    for text, hours in (("first", 3), ("second", 2), ("third", 0)):
        linked_files.write(path, text)
        os.utime(path, (0, time.time() - 3600 * hours))
    assert {file.read_text() for file in tmp_path.iterdir()} == {"second", "third"}


def test_file_system_without_links(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOTSUP, "no links")

    monkeypatch.setattr(Path, "symlink_to", refuse)
    linked_files.write(tmp_path / "endpoint", "node1")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"endpoint": "node1"}

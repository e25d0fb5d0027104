"""Readers on a node that caches missing names, and a file server whose clock differs."""

import errno
import io
import os
import time
from pathlib import Path

import pytest

from slurm_ft.controller.checkpoints.retention import _without_metadata, delete_files
from slurm_ft.core.checkpoints import Checkpoint
from slurm_ft.health.peers import wait_for_endpoints
from slurm_ft.observe import liveness
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import EventLog, Follower
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train import last_save
from slurm_ft.train.single_replica.adapters.checkpoint_files import is_written, written_step
from slurm_ft.train.single_replica.presets.journal import Journal, ProcessStart
from slurm_ft.util import coherence, storage
from slurm_ft.util.files import read_json, write_json
from tests.support.histories import History, write_run


@pytest.fixture
def hide(monkeypatch):
    """Makes everything below a folder seem missing, each name until its directory is opened."""
    missing = set()

    def cached(original):
        def call(path, *args, **kwargs):
            if not isinstance(path, int):
                name = Path(os.fsdecode(path))
                if not missing.isdisjoint((name, *name.parents)):
                    raise FileNotFoundError(errno.ENOENT, "cached", path)
                if original.__name__ == "scandir":
                    missing.difference_update([each for each in missing if each.parent == name])
            return original(path, *args, **kwargs)

        return call

    for name in ("scandir", "stat", "lstat"):
        monkeypatch.setattr(os, name, cached(getattr(os, name)))
    monkeypatch.setattr(io, "open", cached(io.open))
    monkeypatch.setattr("builtins.open", io.open)
    return lambda folder: missing.update(list(folder.rglob("*")))


def test_last_save_finds_the_newest_checkpoint(tmp_path, hide):
    checkpoint = tmp_path / "output" / "step-20"
    checkpoint.mkdir(parents=True)
    write_json(tmp_path / "saved.json", {"saves": [{"step": 20, "path": str(checkpoint), "t": 0}]})
    hide(tmp_path)
    assert last_save(tmp_path).step == 20


def test_follower_finds_a_new_event_log(tmp_path, hide):
    events = History().ended(1).sorted()
    paths = write_run(tmp_path / "run", events)
    hide(tmp_path)
    assert len(Follower(paths.events).poll()) == len(events)


def test_preset_finds_another_nodes_journal(tmp_path, hide):
    start = ProcessStart("1", "train.py", 2)
    Journal(str(tmp_path), "0").write(start)
    hide(tmp_path)
    journal = Journal(str(tmp_path), "0")
    journal.refresh()
    assert journal.starts == {start.id: start}


@pytest.mark.parametrize(
    ("name", "finds"),
    [
        ("state.json", lambda folder: read_json(folder / "state.json")),
        ("trainer_state.json", written_step),
        ("meta.pt", is_written),
        ("node1", lambda folder: wait_for_endpoints(folder, ["node1"], 0.0)),
        (".metadata", lambda folder: not _without_metadata([Checkpoint(1, "", 0.0, files=(str(folder),))])),
    ],
)
def test_readers_find_another_nodes_file(tmp_path, hide, name, finds):
    folder = tmp_path / "step-1"
    folder.mkdir()
    write_json(folder / name, {"global_step": 1})
    hide(tmp_path)
    assert finds(folder)


@pytest.mark.parametrize("path", ["", "missing/too", "/dev/null/below", "s3://bucket/key", "nul\0/byte"])
def test_a_path_that_cannot_exist_is_left_to_the_caller(path):
    assert coherence.refreshed(path) == path


@pytest.mark.parametrize("ahead", [-3600, 3600])
@pytest.mark.parametrize("has_older_file", [False, True])
def test_retention_allows_for_the_servers_clock(tmp_path, monkeypatch, ahead, has_older_file):
    server_time = time.time
    monkeypatch.setattr(time, "time", lambda: server_time() - ahead)
    file = tmp_path / "step-1"
    since = time.time() + 60 * has_older_file
    file.touch()
    delete_files([Checkpoint(1, str(file), since + 30, since=since, files=(str(file),))], [], tmp_path)
    assert file.exists() is has_older_file


@pytest.mark.parametrize("ahead", [-3600, 3600])
def test_liveness_allows_for_the_servers_clock(tmp_path, monkeypatch, ahead):
    server_time = time.time
    monkeypatch.setattr(time, "time", lambda: server_time() - ahead)
    paths = RunPaths(tmp_path)
    lease.take(paths.lease, lease.Claim(1, "node1", "another machine", pid=1))
    assert liveness.is_held(paths, time.time())
    assert not liveness.is_held(paths, time.time() + 2 * liveness.FAILOVER_SECONDS)


def test_an_event_is_pending_until_the_server_has_it(tmp_path, monkeypatch):
    def refuse(descriptor):
        os.ftruncate(descriptor, 0)
        raise OSError(errno.EDQUOT, "over quota")

    log = EventLog(tmp_path / "events.jsonl")
    with monkeypatch.context() as patch:
        patch.setattr(storage, "publish", refuse)
        assert log.extend(["first\n"]).errno == errno.EDQUOT
        assert not log.flushed
    log.close()
    assert (tmp_path / "events.jsonl").read_text() == "first\n"

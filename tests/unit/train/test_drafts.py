"""Two writers of one path. scripts/dev/nfs_check runs the same races on two clients of real NFS."""

import contextlib
import io
import os
import threading
import time
from unittest import mock

import pytest

pytest.importorskip("torch")

import torch
import torch.distributed.checkpoint as dcp

from slurm_ft.train.recovery import write_progress
from slurm_ft.train.recovery.checkpoint_writer import ReplacingWriter
from slurm_ft.train.recovery.drafts import Draft

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


@pytest.fixture
def folder(tmp_path, monkeypatch):
    monkeypatch.setenv("SLURM_FT_RUN", str(tmp_path / "run"))
    return tmp_path / "step-7"


def write_shards(folder, value, step=7):
    writer = ReplacingWriter(str(folder), step)
    try:
        dcp.save({"weight": torch.tensor([value])}, storage_writer=writer)
    except dcp.CheckpointException:
        writer.discard()


def write_folder(folder, value):
    draft = Draft(folder.parent, 7)
    with contextlib.suppress(OSError, dcp.CheckpointException):
        draft.path.mkdir()
        dcp.save({"weight": torch.tensor([value])}, checkpoint_id=draft.path)
        draft.publish_as(folder)
    draft.remove()


def stored(folder):
    state = {"weight": torch.tensor([0])}
    dcp.load(state, checkpoint_id=folder)
    return state["weight"].item()


@contextlib.contextmanager
def before(call, number, action):
    real = getattr(os, call)

    def interrupted(*arguments, **options):
        if patched.call_count == number:
            action()
        return real(*arguments, **options)

    with mock.patch.object(os, call, side_effect=interrupted) as patched:
        yield


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("stage", [("mkdir", 1), ("fsync", 1), ("fsync", 2), ("rename", 1), None], ids=str)
@pytest.mark.parametrize(("write", "publication"), [(write_shards, ("replace", 1)), (write_folder, ("rename", 2))])
def test_a_stale_writer_changes_nothing(folder, write, publication, stage, exists):
    def take_over():
        time.sleep(0.05)  # a file's time is as coarse as the kernel's tick
        write(folder, 2)

    if exists:
        folder.mkdir()
    with before(*(stage or publication), take_over):
        write(folder, 1)
    assert stored(folder) == 2
    assert len(list(folder.parent.rglob("*"))) == 3


def test_a_late_write_does_not_displace_that_of_a_later_step(folder):
    with before("fsync", 1, lambda: write_shards(folder, 1, step=3)):
        write_shards(folder, 2)
    assert stored(folder) == 2
    write_shards(folder, 3, step=3)  # a rollback
    assert stored(folder) == 3
    assert len(os.listdir(folder)) == 2


@pytest.mark.parametrize("write", [write_shards, write_folder])
def test_the_directory_and_the_files_of_others_stay(folder, write):
    dcp.save({"weight": torch.tensor([1])}, checkpoint_id=folder)
    with mock.patch.dict(os.environ, SLURM_FT_RUN="another"):
        drafts = [Draft(place, 1) for place in (folder, folder.parent)]
    foreign = [folder / "notes.txt", folder / f"__0_{drafts[0].tag}_0.distcp", *(each.path / "a" for each in drafts)]
    for file in foreign:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    inode = folder.stat().st_ino
    write(folder, 2)
    assert (stored(folder), folder.stat().st_ino) == (2, inode)
    assert all(file.exists() for file in foreign)


@pytest.mark.parametrize(("number", "expected"), [(1, 1), (2, 1), (3, 2)], ids=["shard", "metadata", "directory"])
def test_a_failed_write_deletes_its_shards_unless_they_are_published(folder, number, expected):
    write_shards(folder, 1)
    with before("fsync", number, mock.Mock(side_effect=OSError(5, "Input/output error"))):
        write_shards(folder, 2)
    assert stored(folder) == expected
    assert len(list(folder.glob("*.distcp"))) == expected


def test_one_large_write_shows_progress_with_few_flushes(tmp_path, monkeypatch):
    monkeypatch.setattr(write_progress.progress, "send", send := mock.Mock())
    monkeypatch.setattr(os, "fsync", fsync := mock.Mock())
    data = os.urandom(5 * write_progress.CHUNK_BYTES)
    with io.BufferedWriter(write_progress.WatchedFile(tmp_path / "file", "wb")) as file:
        file.write(data)
    assert (send.call_count, fsync.call_count) == (5, 3)
    assert (tmp_path / "file").read_bytes() == data


def test_only_a_folder_that_changes_shows_progress(tmp_path, monkeypatch):
    sizes = [1, 1, 1, 2, 2]
    polled = threading.Event()

    def files(folder, pattern):
        if not sizes:
            polled.set()
            raise FileNotFoundError
        return [tmp_path / str(sizes.pop(0))]

    for size in sizes:
        (tmp_path / str(size)).write_bytes(bytes(size))
    monkeypatch.setattr(write_progress, "POLL_INTERVAL", 0.001)
    monkeypatch.setattr(write_progress.progress, "send", send := mock.Mock())
    monkeypatch.setattr(write_progress.lookup, "glob", files)
    with write_progress.watched_folder(tmp_path):
        assert polled.wait(60)
    assert [call.kwargs["busy"] for call in send.call_args_list] == [True, True, True, False]

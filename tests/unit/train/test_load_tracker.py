"""Tracking of torch.load() calls."""

import io
import os
from types import SimpleNamespace

import pytest

from slurm_ft.train.events import Publisher
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime.monitors.weights import LoadTracker


@pytest.fixture
def on_load(monkeypatch):
    def subscribe(torch, callback):
        monkeypatch.setattr(observer, "after_load", Publisher(lambda: observer._hook_torch_load(torch)))
        observer.after_load.subscribe(callback)

    return subscribe


def test_reports_the_newest_loaded_file(tmp_path, on_load):
    torch = SimpleNamespace(load=lambda f, weights_only=True: (f, weights_only))
    tracker = LoadTracker()
    on_load(torch, tracker.record)
    assert (tracker.loaded, tracker.newest_mtime) == (False, None)
    assert torch.load(io.BytesIO(), weights_only=False)[1] is False
    assert (tracker.loaded, tracker.newest_mtime) == (None, None)
    for name, written in (("new.pt", 2000.0), ("old.pt", 1000.0)):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (written, written))
        with open(tmp_path / name, "rb") as file:
            torch.load(file if name == "new.pt" else tmp_path / name)
    assert (tracker.loaded, tracker.newest_mtime) == (None, 2000.0)
    tracker.record_resume(tmp_path / "old.pt")
    torch.load(tmp_path / "old.pt")
    assert (tracker.loaded, tracker.newest_mtime) == (True, 2000.0)


def test_path_object_counts_like_a_string(tmp_path):
    (tmp_path / "last.pt").touch()
    os.utime(tmp_path / "last.pt", (1000.0, 1000.0))
    tracker = LoadTracker()
    tracker.record(tmp_path / "last.pt")
    assert tracker.newest_mtime == 1000.0


def test_failed_load_does_not_count(on_load):
    torch = SimpleNamespace(load=os.stat)
    tracker = LoadTracker()
    on_load(torch, tracker.record)
    with pytest.raises(FileNotFoundError):
        torch.load("/no/such/file")
    assert tracker.loaded is False

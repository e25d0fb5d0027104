"""What a program has loaded before it trains."""

from __future__ import annotations

import importlib.util
import io
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from slurm_ft.train import weights


@pytest.fixture
def fresh() -> Any:
    """The module as a new process has it."""
    spec = importlib.util.find_spec(weights.__name__)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_the_newest_file_that_was_loaded_counts(tmp_path: Path, fresh: Any) -> None:
    torch = SimpleNamespace(load=lambda f, weights_only=True: (f, weights_only))
    fresh.watch_loading(torch)
    fresh.watch_loading(torch)
    assert fresh.resumed() == {"loaded": False, "saved": None}
    assert torch.load(io.BytesIO(), weights_only=False)[1] is False
    assert fresh.resumed() == {"loaded": True, "saved": None}
    for name, written in (("new.pt", 2000.0), ("old.pt", 1000.0)):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (written, written))
        with open(tmp_path / name, "rb") as file:
            torch.load(file if name == "new.pt" else tmp_path / name)
    assert fresh.resumed() == {"loaded": True, "saved": 2000.0}


def test_a_load_that_fails_is_none(fresh: Any) -> None:
    torch = SimpleNamespace(load=os.stat)
    fresh.watch_loading(torch)
    with pytest.raises(FileNotFoundError):
        torch.load("/no/such/file")
    assert not fresh.resumed()["loaded"]

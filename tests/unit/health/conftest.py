from __future__ import annotations

import pytest

from slurm_ft.node import gpus


@pytest.fixture(autouse=True)
def no_nvidia(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpus, "_smi", lambda arguments: "")

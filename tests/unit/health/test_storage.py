from __future__ import annotations

from pathlib import Path

from slurm_ft.health.node import folder_faults


def test_write_test_leaves_no_files(tmp_path: Path) -> None:
    assert folder_faults(str(tmp_path / "runs" / "not yet"), "run") == []
    assert list(tmp_path.iterdir()) == []
    assert folder_faults("/proc", "run")[0].startswith("the run folder /proc cannot be written")

from __future__ import annotations

from pathlib import Path

from slurm_ft.postmortem import tail


def test_tail_returns_the_last_lines_of_a_binary_log(tmp_path: Path) -> None:
    log = tmp_path / "0.log"
    log.write_bytes(b"x" * 100_000 + b"\xff\n" + b"".join(b"line %d\n" % number for number in range(100)))
    assert tail(log).splitlines() == [f"line {number}" for number in range(80, 100)]
    assert tail(tmp_path / "none") == ""

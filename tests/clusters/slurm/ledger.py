"""The command of programs/saves.py, and a check of the steps that it records in its ledger."""

from __future__ import annotations

from pathlib import Path

from tests.clusters.slurm.jobs import PROGRAMS


def program(folder: Path, steps: int) -> tuple[str, ...]:
    return ("python", str(PROGRAMS / "saves.py"), str(folder / "ledger"), str(steps))


def no_gap(folder: Path, steps: int) -> None:
    """Checks that every step was trained, and that each attempt trained consecutive steps."""
    rows = [line.split() for line in (folder / "ledger").read_text().splitlines()]
    by_attempt = {a: [int(s) for _, n, s in rows if n == a] for a in dict.fromkeys(row[1] for row in rows)}
    assert sorted({step for group in by_attempt.values() for step in group}) == list(range(1, steps + 1))
    for group in by_attempt.values():
        assert group == list(range(group[0], group[0] + len(group)))

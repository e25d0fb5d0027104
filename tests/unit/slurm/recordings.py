"""The recorded output of Slurm, and commands that answer with it."""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from slurm_ft.slurm.commands import decode_output

RECORDED = Path(__file__).parents[2] / "support" / "recorded"


def recorded(release: str, name: str) -> str:
    return decode_output((RECORDED / release / f"{name}.out").read_bytes())


class FakeCommands:
    """Replaces subprocess.run: returns the output registered for the longest matching argv prefix."""

    def __init__(self, answers: dict[tuple[str, ...], bytes], err: bytes = b"", code: int = 0) -> None:
        self.answers = answers
        self.err = err
        self.code = code
        self.calls: list[Sequence[str]] = []

    def __call__(self, argv: Sequence[str], **options: Any) -> subprocess.CompletedProcess[bytes]:
        self.calls.append(argv)
        fitting = [prefix for prefix in self.answers if tuple(argv[: len(prefix)]) == prefix]
        out = self.answers[max(fitting, key=len)] if fitting else b""
        return subprocess.CompletedProcess(argv, self.code, out, self.err)

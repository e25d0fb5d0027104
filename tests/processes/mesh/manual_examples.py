"""Extracts and runs the examples of docs/meshes.md."""

from __future__ import annotations

import os
import re
import sys
from pathlib import Path

from tests.processes.local.running import run_command

ROOT = Path(__file__).resolve().parents[3]


def examples(heading: str) -> list[str]:
    """Returns the Python blocks of a section of docs/meshes.md."""
    page = (ROOT / "docs" / "meshes.md").read_text(encoding="utf-8")
    section = page.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"```python\n(.*?)```", section, re.DOTALL)


def output_of(example: str, folder: Path, *arguments: str, **variables: str) -> list[str]:
    (folder / "example.py").write_text(example)
    argv = [sys.executable, "example.py", *arguments]
    done = run_command(argv, cwd=folder, env=os.environ | variables)
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()

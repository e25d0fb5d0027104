"""Finds the project's text files and Markdown pages."""

import os
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
SKIPPED = {"runs", "build", "dist", "node_modules"}
TEXT = {".md", ".py", ".sh", ".cfg", ".toml", ".txt", ".j2", ".json", ".jsonl", ".yml", ".yaml", ""}


def files() -> list[Path]:
    """The project's own text files, without what tools leave behind."""
    found = []
    for parent, folders, names in os.walk(ROOT):
        folders[:] = filter(is_ours, folders)
        found += [Path(parent, name) for name in filter(is_ours, names) if Path(name).suffix in TEXT]
    return [path for path in found if path.is_file()]


def is_ours(name: str) -> bool:
    hidden = name.startswith(".") and name not in (".ci", ".github", ".gitignore")
    return not (hidden or name in SKIPPED or name == "__pycache__" or name.endswith(".egg-info"))


FILES = files()
PAGES = sorted(path for path in FILES if path.suffix == ".md")

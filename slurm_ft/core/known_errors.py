"""Classifies the error of a failed rank by the table in known_errors.toml."""

from __future__ import annotations

import functools
import re
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

GPU, STORAGE, NETWORK = "gpu", "storage", "network"
TRANSIENT = frozenset({STORAGE, NETWORK})

RANK_PREFIX = re.compile(r"^\[rank\d+\]: ?", re.MULTILINE)
UNCHAINED_TRACEBACK = re.compile(r"(?<!following exception:\n\n)(?<!exception occurred:\n\n)^Traceback ", re.MULTILINE)


@functools.cache
def _patterns() -> dict[str, re.Pattern[str]]:
    table = tomllib.loads(_TABLE)
    return {cause: re.compile("|".join(patterns), re.IGNORECASE) for cause, patterns in table.items()}


# Read on import: the first use may come during a storage outage.
_TABLE = Path(__file__).with_suffix(".toml").read_text(encoding="utf-8")


def classify(failure: Mapping[str, Any]) -> str:
    """Returns GPU, STORAGE or NETWORK for the data of a RANK_FAILED event, or '' if the program may be at fault."""
    if failure.get("injected") or failure.get("hung") or failure.get("oom") or failure.get("signal") == "SIGKILL":
        return ""
    # The text may be the tail of a log. Earlier tracebacks in it were handled, and indented lines are source code.
    last = UNCHAINED_TRACEBACK.split(RANK_PREFIX.sub("", str(failure.get("traceback", ""))))[-1]
    messages = [line for line in last.splitlines() if not line.startswith("    ")]
    text = "\n".join([str(failure.get("what", "")), *messages])
    return next((cause for cause, pattern in _patterns().items() if pattern.search(text)), "")

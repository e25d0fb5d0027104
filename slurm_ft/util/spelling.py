"""Hints for misspelled names."""

from __future__ import annotations

import difflib
from collections.abc import Collection

from slurm_ft.errors import UsageError


def require_known(kind: str, name: str, known: Collection[str], lead: str = "there is no") -> None:
    """Raises UsageError for an unknown name. The hint is the closest known name, or else all of them."""
    if name not in known:
        close = difflib.get_close_matches(name.lower(), known, 1)
        hint = f"did you mean `{close[0]}`?" if close else f"{kind}s: {', '.join(known)}"
        raise UsageError(f"{lead} {kind} `{name}`", hint)

"""Looks at what the user's program is doing, without importing its libraries. Needs only the standard library."""

from __future__ import annotations

import sys
import traceback


def is_called_by(modules: tuple[str, ...]) -> bool:
    """Returns whether a module whose name starts with one of these is on the stack."""
    return any(str(frame.f_globals.get("__name__")).startswith(modules) for frame, _ in traceback.walk_stack(None))


def world_size() -> int:
    """Returns the size of the default process group, or 1 if there is none."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not distributed.is_available():
        return 1
    return int(distributed.get_world_size()) if distributed.is_initialized() else 1

"""The controller's background tasks."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Coroutine
from typing import Any

from slurm_ft.controller.exits import EXIT_CRASHED

Spawn = Callable[[Coroutine[Any, Any, None]], None]

log = logging.getLogger("slurm_ft.controller")


def crash(error: BaseException) -> None:
    """An exception in any task ends the process, so that the head starts a new controller."""
    log.critical("a task of the controller failed", exc_info=error)
    os._exit(EXIT_CRASHED)

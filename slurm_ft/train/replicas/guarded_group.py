"""Prevents an NCCL process group from being aborted in the middle of a call.

An abort comes from another thread, and frees the communicator. Neither of torch's backends guards against that. The
original one polls the freed communicator for the end of the launch, until TORCH_NCCL_NONBLOCKING_TIMEOUT. nccl2 uses
the freed memory, in a collective or in a second abort.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import threading
from typing import Any

from slurm_ft.train.patches.torchft import ProcessGroupAborted

LAUNCH_SECONDS = 1.0
"""How long an abort waits for a running call. A slower one waits for the lost peer, and only the abort can end it."""


class GuardedGroup:
    """Forwards all methods to a process group, until it is aborted."""

    def __init__(self, group: Any) -> None:
        self._group = group
        self._is_aborted = False
        self._calling = threading.Lock()
        self._aborting = threading.Lock()

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._group, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any, **kwargs: Any) -> Any:
            with self._calling:
                if self._is_aborted:
                    raise ProcessGroupAborted
                result = attribute(*args, **kwargs)
            self._on_result(result)
            return result

        return call

    def abort(self) -> None:
        """Aborts the group once, after a short wait for a running call."""
        with self._aborting:
            if self._is_aborted:
                return
            self._is_aborted = True
            if self._calling.acquire(timeout=LAUNCH_SECONDS):
                self._calling.release()
            self._group.abort()
            self._on_aborted()

    def _on_result(self, result: Any) -> None:
        """Lets a subclass see what a call has returned."""

    def _on_aborted(self) -> None:
        """Lets a subclass clean up, once."""

"""Learns whether the submitted function has returned, failed or lost a peer."""

from __future__ import annotations

import traceback
from collections.abc import Callable
from typing import Any

from submitit.core.utils import DelayedSubmission

from slurm_ft.core import known_errors
from slurm_ft.train.recovery import trigger


class FunctionWatch:
    """The state of the submitted function in one task. Any thread may read it: each of the two flags is only ever set.

    | Ended by itself | Lost a peer | The function                    | `may_checkpoint` | `is_working` |
    | --------------- | ----------- | ------------------------------- | ---------------- | ------------ |
    | no              | no          | runs                            | yes              | yes          |
    | no              | yes         | is blocked, or has raised that  | yes              | no           |
    | yes             | either      | has returned, or failed         | no               | no           |
    """

    def __init__(self) -> None:
        self._has_ended = False  # the function has returned, or raised an error of its own
        self._has_lost_peer = False

    @property
    def has_lost_peer(self) -> bool:
        return self._has_lost_peer

    @property
    def may_checkpoint(self) -> bool:
        """Whether the function's state is unfinished, and not the cause of a failure."""
        return not self._has_ended

    @property
    def is_working(self) -> bool:
        """Whether the function would go on using its state."""
        return not self._has_ended and not self._has_lost_peer

    def wrap(self, submission: DelayedSubmission, on_return: Callable[[], object]) -> None:
        """Wraps the submitted function, to learn how it ends."""
        run_function = submission.result

        def run() -> Any:
            try:
                result = run_function()
            except BaseException as error:
                if _follows_lost_peer(error):
                    self.on_lost_peer()
                else:
                    self._has_ended = True
                raise
            self._has_ended = True
            on_return()
            return result

        submission.result = run

    def on_lost_peer(self) -> None:
        """Records the loss of a peer, and prepares for the stop that follows. Any thread may call it."""
        self._has_lost_peer = True
        trigger.prepare_for_stop()


def _follows_lost_peer(error: BaseException) -> bool:
    """Returns whether an exception was caused by a lost peer.

    The first error of its chain decides: the function may wrap it, or run into a collective while it cleans up.
    """
    while error.__context__ is not None:
        error = error.__context__
    return known_errors.LOST_CONTACT.search("".join(traceback.format_exception_only(error))) is not None

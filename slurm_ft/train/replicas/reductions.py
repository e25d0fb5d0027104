"""Makes gloo collectives abortable when a replica is lost.

When a connection closes, gloo fails the pending operations, except for a send that is partly transmitted. That rank
would wait for the process group timeout, up to a minute, while its peers continue. If they finish in that time, it ends
with old weights.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Any

from torch.distributed import Work
from torchft.process_group import ProcessGroup

from slurm_ft.train.patches.torchft import wrap_work
from slurm_ft.train.patches.torchft_internals import drop_inner_group, inner_group

GRACE_PERIOD = 1.0
"""Seconds that gloo gets to fail pending operations by itself."""
POLL_INTERVAL = timedelta(seconds=0.25)
"""How often a waiting thread checks whether its group was aborted."""


def has_future(work: Work) -> bool:
    """Returns whether a Work has a future.

    gloo's sends and receives, which PGTransport uses, have none. They are left to their own timeouts.
    """
    try:
        work.get_future()
    except RuntimeError:
        return False
    return True


@dataclass(eq=False)
class _Group:
    """The collectives of one quorum's process group."""

    aborted: bool = False
    works: weakref.WeakSet[AbortableWork] = field(default_factory=weakref.WeakSet)


class Reductions:
    """Tracks the collectives of a torchft gloo process group, which may be inside a wrapper."""

    def __init__(self, group: Any) -> None:
        while isinstance(inner_group(group), ProcessGroup):
            group = inner_group(group)
        self._owner = group
        self._current = _Group()
        wrap_work(group, self._make_abortable)

    def _make_abortable(self, work: Work) -> Work:
        return AbortableWork(work, self._current) if has_future(work) else work

    def begin(self) -> None:
        """Starts tracking the process group of a new quorum."""
        self._current = _Group()

    def abort(self) -> None:
        """Releases the threads that wait for a collective, in the background.

        Call it after shutting down the connections.
        """
        threading.Thread(target=self._release, args=(self._current, inner_group(self._owner)), daemon=True).start()

    def _release(self, group: _Group, torch_group: Any) -> None:
        """Marks `group` as aborted after the grace period.

        It then holds `torch_group` until the hung operations end, so that the destructor cannot block the training
        thread.
        """
        time.sleep(GRACE_PERIOD)
        futures = [work.get_future() for work in list(group.works)]
        hanging = [future for future in futures if not future.done()]
        if hanging and inner_group(self._owner) is torch_group:
            drop_inner_group(self._owner)
        group.aborted = True
        for future in hanging:
            with contextlib.suppress(Exception):
                future.wait()


class AbortableWork(Work):  # type: ignore[misc]
    """A Work whose wait() raises once its process group is aborted."""

    def __init__(self, work: Work, group: _Group) -> None:
        super().__init__()
        self._inner = work
        self._group = group
        group.works.add(self)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Waits for the collective. Raises ConnectionAbortedError if the process group is aborted."""
        if timeout is not None:
            return bool(self._inner.wait(timeout))
        while not self._inner.get_future().done():
            if self._group.aborted:
                raise ConnectionAbortedError("a member of this process group was lost")
            with contextlib.suppress(RuntimeError):  # timed out or failed; a failure is raised again below
                return bool(self._inner.wait(POLL_INTERVAL))
        return bool(self._inner.wait())

    def is_completed(self) -> bool:
        return bool(self._inner.is_completed())

    def get_future(self) -> Any:
        return self._inner.get_future()

    def synchronize(self) -> None:
        self._inner.synchronize()

    def block_current_stream(self) -> None:
        self._inner.block_current_stream()

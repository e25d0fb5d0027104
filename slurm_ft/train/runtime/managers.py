"""The torchft Managers of this process, for code that does not depend on torchft. Needs only the standard library."""

from __future__ import annotations

import weakref
from typing import Any

_managers: weakref.WeakSet[Any] = weakref.WeakSet()
replicated_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()
were_used = False


def add(manager: Any) -> None:
    global were_used
    were_used = True
    _managers.add(manager)


def shut_down() -> None:
    """Leaves the training as an exit would. Peers wait for a replica that keeps sending heartbeats."""
    for manager in list(_managers):
        manager.shutdown(wait=False)


def has_manager() -> bool:
    return bool(_managers)


def is_outdated() -> bool:
    """Returns whether this replica waits for a newer state than its own. Only rank 0 knows."""
    return any(getattr(manager, "is_outdated", False) for manager in list(_managers))


def is_left_behind() -> bool:
    """Returns whether the peers have trained on without this replica. That takes a request to the Lighthouse."""
    return any(getattr(manager, "is_left_behind", False) for manager in list(_managers))


def link_failed() -> bool:
    """Returns whether the last sync step has failed because of a network link."""
    return any(getattr(manager, "link_failed", False) for manager in list(_managers))


def catching_up() -> bool:
    """Returns whether this replica has joined a running training, and does not have its state yet."""
    return any(getattr(manager, "catching_up", False) for manager in list(_managers))


def sync_steps() -> int:
    """Returns the number of sync steps in this rank's state, or 0 without torchft."""
    return max((int(manager.current_step()) for manager in list(_managers)), default=0)


def parameters_by_fragment() -> list[list[Any]]:
    """Returns the parameters of each fragment of the DiLoCo that is training, or nothing without one."""
    intervals = (getattr(manager, "interval", None) for manager in list(_managers))
    return next((interval.parameters_by_fragment() for interval in intervals if interval is not None), [])


def write_own_state(folder: str) -> None:
    """Writes this rank's part of its replica's state, if possible in a format that the script can load."""
    writers = [optimizer.write_own_state for optimizer in list(replicated_optimizers)]
    writers += [manager.write_own_state for manager in list(_managers) if hasattr(manager, "write_own_state")]
    if not writers:
        raise RuntimeError("the program has no Manager of slurm-ft's")
    writers[0](folder)

"""Creates the native communicators of a worker, and aborts them when the client reports that a member is lost."""

from __future__ import annotations

import contextlib
import threading
import weakref
from collections.abc import Callable, Sequence

from slurm_ft import native
from slurm_ft.errors import UsageError
from slurm_ft.mesh.transport.framing import Header
from slurm_ft.mesh.transport.worker_link import link

_members: weakref.WeakKeyDictionary[native.Communicator, frozenset[int]] = weakref.WeakKeyDictionary()
_lock = threading.Lock()


def create(members: Sequence[int], own: int, meet: Callable[[str | None], str], timeout: float) -> native.Communicator:
    """Creates a communicator. All `members` must call this, and `meet` is their rendezvous.

    `members` and `own` are indices in the whole mesh.
    """
    library = native.load()
    nodes = {index // link().config["per_host"] for index in members}
    if library.platform == "host" and len(nodes) > 1:
        raise UsageError(
            f"a communicator across {len(nodes)} nodes needs RCCL or NCCL, but this process has only the host library",
            "use a dimension within a node, or torch_device_mesh(); `slurm-ft check --native` shows the libraries",
        )
    rank = members.index(own)
    group = meet(native.unique_id(library).hex() if rank == 0 else None)
    device = link().device % library.device_count()
    communicator = native.Communicator.create(library, bytes.fromhex(group), rank, len(members), device)
    link().on_loss.add(_abort_affected)
    with _lock:
        _members[communicator] = frozenset(members)
    try:
        meet("" if rank == 0 else None)  # fails if one was lost before the line above
        communicator.wait(timeout)
    except BaseException:
        communicator.close(0.0)
        raise
    return communicator


def _abort_affected(message: Header) -> None:
    with _lock:
        affected = [each for each, members in _members.items() if not members.isdisjoint(message["indices"])]
    for communicator in affected:  # in threads, because RCCL may hang in its abort
        threading.Thread(target=_abort, args=(communicator,), name="slurm-ft-abort", daemon=True).start()


def _abort(communicator: native.Communicator) -> None:
    with contextlib.suppress(native.NativeError):  # it is closed already
        communicator.abort()

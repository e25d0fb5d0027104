"""The replica's store at MASTER_ADDR:MASTER_PORT. Needs only the standard library.

Under torchrun, the launcher serves it. Here rank 0 does, from the moment at which it needs the store itself. Until then
the port is free, for a program that starts its own workers or its own store.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Any

from slurm_ft.train.patches import torch as torch_patches
from slurm_ft.train.patches.import_hooks import after_import
from slurm_ft.train.runtime import attachment, progress
from slurm_ft.util.debug_log import suppress_logged

_stores: list[Any] = []
"""Keeps the store alive until this process exits. Each attempt has its own port."""


def watch() -> None:
    """Serves the store for the program's process groups and its own clients, such as torchft's Manager."""
    after_import("torch.distributed", lambda module: torch_patches.before_tcp_store(module, _before_store))
    after_import("torch.distributed.rendezvous", lambda module: torch_patches.before_env_rendezvous(module, _join))


def _before_store(port: int, is_server: bool) -> None:
    if str(port) == os.environ.get("MASTER_PORT"):
        attachment.on_rendezvous()
        if not is_server:
            serve()


def _join() -> None:
    """Starts the store before `init_process_group` does.

    torch's own store would end with the process group, while a faster rank connects to it for the next one.
    """
    if os.environ.get("WORLD_SIZE") != "1":
        serve()


def serve() -> None:
    """Starts the store, if this process is rank 0. A forked worker has the rank's variables, but no channel."""
    is_first_rank = os.environ.get("RANK") == "0" and progress.channel() is not None
    if _stores or not is_first_rank:
        return
    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":  # a launcher serves it
        return
    with contextlib.suppress(RuntimeError, KeyError, ValueError):  # the program has a store of its own, or no address
        address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        options = {"is_master": True, "wait_for_workers": False, "multi_tenant": True}
        _stores.append(sys.modules["torch.distributed"].TCPStore(*address, **options))


def replica_store() -> Any:
    """Returns a client of the store, or None if the program does not use torch."""
    distributed = sys.modules.get("torch.distributed")
    if distributed is None or not os.environ.get("MASTER_PORT"):
        return None
    with suppress_logged("the replica's store is not used", Exception):
        serve()
        return distributed.TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=False)
    return None

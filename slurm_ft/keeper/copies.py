"""Copies snapshots to the keeper on another node (`--copies 2`), so a spare can resume a failed node's state.

A keeper sends a snapshot when its rank asks for that (outgoing_copy.py), and has older copies released.
endpoint.py accepts the copies of other keepers.

Each snapshot has its own TCP stream. If the neighbor fails, the next snapshot goes elsewhere (neighbor_choice.py).
"""

from __future__ import annotations

import contextlib
import threading

from slurm_ft.keeper import network
from slurm_ft.keeper.copy_ledger import CopyLedger
from slurm_ft.keeper.endpoint import KeeperEndpoint
from slurm_ft.keeper.neighbor_choice import NeighborChoice
from slurm_ft.keeper.neighbors import KeeperRegistry
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.outgoing_copy import Outcome, OutgoingCopy
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.keeper.store import MemoryStore


class _NoNeighbor(Exception):
    """No neighbor has taken a snapshot. The message says why the last one has not."""


class Replicator:
    """Sends snapshots to other keepers. Failed transfers are logged and do not affect training."""

    def __init__(self, store: MemoryStore, registry: KeeperRegistry, endpoint: KeeperEndpoint) -> None:
        self._store = store
        self._registry = registry
        self._endpoint = endpoint
        switch = endpoint.address.switch
        self._neighbors = NeighborChoice(registry, endpoint.host, switch, endpoint.connected, store.stopped)
        self._ledger = CopyLedger()
        self._lock = threading.Lock()
        self._transfers: dict[str, OutgoingCopy] = {}  # by entry name; changed only under the lock

    # --- Sending ------------------------------------------------------------------------------------------------------

    def copy(self, name: str, wait: float, reserve: bool = False) -> str | None:
        """See `KeeperClient.copy`. The transfer goes on if its rank exits, and ends if the snapshot is replaced."""
        entry, _ = self._store.get(name, 0, claim=False, wait=0.0)
        try:
            transfer = OutgoingCopy(name, entry)
        except ValueError as error:
            raise KeeperRefused(str(error)) from None
        if not (transfer.stamp or reserve):
            return "there is no snapshot"
        transfer = self._start_or_join(transfer)
        if not transfer.done.wait(wait):
            return None
        with self._lock:
            if self._transfers.get(name) is transfer:
                del self._transfers[name]
        return transfer.error

    def _start_or_join(self, transfer: OutgoingCopy) -> OutgoingCopy:
        """Returns the entry's transfer if that has the same snapshot. Otherwise replaces it with `transfer`."""
        with self._lock:
            previous = self._transfers.get(transfer.name)
            if previous is not None:
                if previous.content == transfer.content:
                    return previous
                previous.cancel()
            self._transfers[transfer.name] = transfer
            threading.Thread(target=self._run, args=(transfer,), name="send copy", daemon=True).start()
            return transfer

    def _run(self, transfer: OutgoingCopy) -> None:
        """Runs a transfer in its own thread, and words its result for the rank."""
        error = ""
        try:
            if self._send_to_any(transfer) is Outcome.OUTDATED:
                error = "the snapshot was overwritten"
        except _NoNeighbor as failure:
            error = str(failure)
        except Exception as failure:  # the rank must not take silence for success
            error = repr(failure)
        finally:
            transfer.finish(error)

    def _send_to_any(self, transfer: OutgoingCopy) -> Outcome:
        """Sends a snapshot to the first neighbor that takes it. Raises _NoNeighbor."""
        failure = "no other node has a keeper"
        for host, peer in self._neighbors.ranked():
            if known := self._neighbors.failures.get(host):  # waiting for it again would hold up every step
                failure = known
                continue
            try:
                with self._endpoint.connected(peer) as connection:
                    outcome = transfer.send(connection, host, self._ledger)
            except FAILURES as error:
                if transfer.is_cancelled:
                    return Outcome.OUTDATED
                failure = f"{host}: {error}"
                self._endpoint.log(f"cannot copy {transfer.name} to {failure}")
                self._neighbors.avoid(host, failure)
                continue
            if outcome is not Outcome.OUTDATED:
                self._on_taken(transfer, host, outcome)
            return outcome
        self._neighbors.expire_soon()  # the list may be from just before a spare replaced the neighbor
        raise _NoNeighbor(failure)

    def _on_taken(self, transfer: OutgoingCopy, host: str, outcome: Outcome) -> None:
        """Makes `host` the holder of the copy, or has it release the copy if the entry has gone meanwhile."""
        self._neighbors.preferred = host
        is_released = transfer.name not in self._store.entries()  # as before the next training
        if is_released and not transfer.is_cancelled:  # otherwise `drop_copy` does that
            self._drop_remote(transfer.name, {host})
        elif outcome is Outcome.SENT:
            self._register_holder(transfer.name, host)

    # --- Registering and releasing copies -----------------------------------------------------------------------------

    def _register_holder(self, name: str, host: str) -> None:
        """Has any other node release its copy, which is older than the one that `host` now has."""
        if not self._ledger.is_registered(name, host):
            _, previous = self._registry.locate_copy(name)
            self._registry.record_copy(name, self._endpoint.host, host)
            self._ledger.set_registered(name, host)
            self._ledger.add_holder(name, previous)
        self._drop_remote(name, self._ledger.holders(name) - {host})

    def drop_copy(self, name: str) -> None:
        """Releases the copy of a dropped entry, which would otherwise fill the neighbor, and be restored later."""
        with self._lock:
            if transfer := self._transfers.pop(name, None):
                transfer.cancel()
        origin, holder = self._registry.locate_copy(name)
        holders = self._ledger.holders(name)
        if origin == self._endpoint.host:
            holders.add(holder)
        self._drop_remote(name, holders)

    def _drop_remote(self, name: str, hosts: set[str]) -> None:
        """Asks these holders of a copy to release it. It skips those that are lost or have failed."""
        hosts = hosts - set(self._neighbors.failures)  # they are asked after a later copy
        self._ledger.remove_holders(name, hosts)
        if not hosts:
            return
        for host, peer in [(self._endpoint.host, self._endpoint.address), *self._neighbors.ranked()]:
            if host in hosts:
                with contextlib.suppress(*FAILURES), self._endpoint.connected(peer) as connection:
                    network.request(connection, {"op": "drop", "name": name})

    def forget_neighbors(self) -> None:
        """Drops what is cached from the registry. Call it when a rank restarts: a spare may have changed that."""
        self._neighbors.expire_now()
        self._ledger.forget_registrations()

"""Where a survivor puts the pieces of a checkpoint: into its keeper's memory or, failing that, into storage.

A piece starts with a line that holds the checksum of the rest.

After a failure, each of N nodes holds 2/N of the state, and also the shares of nodes without a survivor. A node that
lacks the memory writes its shares to storage before the restart. So do all nodes with `--keeper off` and on Kubernetes.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Protocol

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.train.notices import warn
from slurm_ft.train.single_replica.state.checksums import checksum
from slurm_ft.util import lookup
from slurm_ft.util.capacity import free_bytes
from slurm_ft.util.syscalls import memfd_create

BLOCK_BYTES = 1 << 20
RETRY_INTERVAL = 2.0
TICK_INTERVAL = 0.5
REPLY_TIMEOUT = 20.0
"""Seconds after which a keeper counts as frozen. The agent waits longer for a rank that makes no progress."""


class PieceTarget(Protocol):
    def has(self, piece: str) -> bool: ...

    def put(self, piece: str, data: memoryview) -> None: ...


class KeeperLost(Exception):
    """The keeper has died or refuses the checkpoint."""


@contextlib.contextmanager
def _talking_to_keeper() -> Iterator[None]:
    try:
        yield
    except (OSError, KeeperRefused) as error:
        raise KeeperLost(str(error)) from None


class KeeperTarget:
    """The rank fills the memory itself, so that a node's ranks do so in parallel. Raises KeeperLost."""

    def __init__(self, client: KeeperClient, manifest: Manifest, tick: Callable[[], None]) -> None:
        self._client = client
        self._manifest = manifest
        self._tick = tick

    @_talking_to_keeper()
    def admits(self, part: str, size: int) -> bool:
        return self._client.admit(self._manifest, part, size)

    @_talking_to_keeper()
    def has(self, piece: str) -> bool:
        return self._client.has_piece(self._manifest, piece)

    @_talking_to_keeper()
    def put(self, piece: str, data: memoryview) -> None:
        with open(memfd_create("slurm-ft-piece"), "wb") as file:
            file.writelines([_first_line(data), data])
            file.flush()
            self._client.put_piece(self._manifest, piece, file.fileno())
        self._tick()

    def close(self) -> None:
        self._client.close()


class StorageTarget:
    """Writes each piece to the first place that takes it. It waits `patience` seconds for slow or full storage."""

    def __init__(self, manifest: Manifest, tick: Callable[[], None], patience: float) -> None:
        self._manifest = manifest
        self._tick = tick
        self._patience = patience
        self._failing_since: float | None = None
        self._places: list[Path] = []

    @property
    def is_used(self) -> bool:
        return bool(self._places)

    def has(self, piece: str) -> bool:
        return any(os.path.exists(place / piece) for place in self._manifest.paths)

    def put(self, piece: str, data: memoryview) -> None:
        with self._ticking():
            self._places = self._places or by_room(self._manifest)
            while (errors := self._try_places(piece, data)) and not self.has(piece):  # another rank may have had room
                self._wait_or_raise(errors)

    @contextlib.contextmanager
    def _ticking(self) -> Iterator[None]:
        """Keeps the agent from taking a rank that waits for a write or a flush for a frozen one."""
        ended = threading.Event()
        deadline = time.monotonic() + self._patience

        def tick() -> None:
            while not ended.wait(TICK_INTERVAL) and time.monotonic() < deadline:
                self._tick()

        ticker = threading.Thread(target=tick, name="slurm-ft slow storage", daemon=True)
        with contextlib.suppress(RuntimeError):  # Python 3.12 starts no thread once the main thread has ended
            ticker.start()
        try:
            yield
        finally:
            ended.set()
            if ticker.is_alive():  # a tick after the result would start another write in the agent
                ticker.join()

    def _try_places(self, piece: str, data: memoryview) -> list[OSError]:
        errors = []
        for place in self._places:
            try:
                jit_files.write_manifest(place, self._manifest)
                with jit_files.writing(place, piece) as file:
                    file.write(_first_line(data))
                    for start in range(0, len(data), BLOCK_BYTES):
                        file.write(data[start : start + BLOCK_BYTES])
                        self._tick()
            except OSError as error:
                errors.append(error)
            else:
                return []
        return errors

    def _wait_or_raise(self, errors: list[OSError]) -> None:
        if self._failing_since is None and self._patience:
            problems = "; ".join(
                f"{place}: {error.strerror}" for place, error in zip(self._places, errors, strict=True)
            )
            warn(
                "jit_holding",
                f"the state of step {self._manifest.step} cannot be written ({problems}). Make room there: the ranks "
                f"hold it and try again for {self._patience:g} s (--outage-timeout)",
            )
        self._failing_since = self._failing_since or time.monotonic()
        if time.monotonic() - self._failing_since >= self._patience:
            for place in self._places:  # leave the space to the script's own files
                jit_files.delete(place / self._manifest.name)
            raise errors[0]
        time.sleep(RETRY_INTERVAL)
        self._tick()

    def finish(self) -> None:
        """Deletes older checkpoints if this one is complete in storage."""
        if self.is_used:
            with self._ticking():
                jit_files.finish_if_stored(self._manifest)


def by_room(manifest: Manifest) -> list[Path]:
    """Returns a checkpoint's places, first those where it has been begun or would fit."""

    def lacks_room(place: Path) -> bool:
        return not lookup.exists(place / manifest.name) and free_bytes(place) < manifest.size

    return sorted(manifest.paths, key=lacks_room)


def connect_keeper(path: str, manifest: Manifest, tick: Callable[[], None]) -> KeeperTarget | None:
    """Returns None if there is no keeper at `path`."""
    try:
        return KeeperTarget(KeeperClient.connect(path, 0.0, REPLY_TIMEOUT), manifest, tick) if path else None
    except OSError as error:
        print(f"slurm-ft: the keeper is unavailable ({error}); writing to storage", file=sys.stderr)
        return None


def _first_line(data: memoryview) -> bytes:
    return f"{checksum(data)}\n".encode()

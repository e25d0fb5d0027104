"""Divides the pieces of a replicated state among the survivors, who do not know each other and cannot communicate.

The replica's nodes form a ring, and the pieces are cut into as many *segments*. A node saves its own segment and the
next one, so each ends up on two nodes without crossing the network. The node then goes on around the ring, until it
comes to a segment that both its nodes have. These two nodes are alive, and save the following segments. So nobody waits
for a dead node, and a single survivor saves everything.

Within a node, each rank begins with its own stripe of a segment, and then saves what is still missing.

A survivor puts the pieces into its keeper's memory. After a failure, each of N nodes then holds 2/N of the state, and
also the shares of nodes without a survivor. A node that lacks the memory writes its shares to storage before the
restart. So do all nodes with `--keeper off` and on Kubernetes. A piece starts with a line that holds the checksum of
the rest.
"""

from __future__ import annotations

import contextlib
import os
import random
import resource
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.protocol import KeeperRefused
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.train.notices import warn
from slurm_ft.train.runtime import keeper_request
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.single_replica.catalog import Catalog
from slurm_ft.train.single_replica.state.checksums import checksum
from slurm_ft.util import lookup, procfs
from slurm_ft.util.capacity import free_bytes
from slurm_ft.util.syscalls import memfd_create

COPIES = 2
ANSWER_TIMEOUT = 0.25
"""Seconds for another node's keeper to say that it has a segment. Without an answer, this node saves it too."""
MAX_STAGGER = 5.0
STAGGER_PER_RANK = 0.005
"""Spreads the ranks of a large replica over some seconds before they write others' pieces to storage. Otherwise all
would write the last missing one at once."""

Content = Callable[[str], memoryview]

BLOCK_BYTES = 1 << 20
RETRY_INTERVAL = 2.0
TICK_INTERVAL = 0.5
REPLY_TIMEOUT = 20.0
"""Seconds after which a keeper counts as frozen. The agent waits longer for a rank that makes no progress."""


class Ring:
    """The place of a rank among the nodes. `hosts` has the node of each rank."""

    def __init__(self, hosts: Sequence[str], rank: int) -> None:
        nodes = list(dict.fromkeys(hosts))
        half = (len(nodes) + 1) // 2
        # Adjacent nodes share a switch, so neighbors in the ring come from different halves of the list.
        self.nodes = [nodes[index // 2 + index % 2 * half] for index in range(len(nodes))]
        self.position = self.nodes.index(hosts[rank])
        self.local_rank = list(hosts[:rank]).count(hosts[rank])
        self.local_ranks = list(hosts).count(hosts[rank])

    def segment(self, pieces: Sequence[str], position: int) -> Sequence[str]:
        return pieces[position :: len(self.nodes)]

    def owners(self, position: int) -> list[str]:
        """Returns the nodes that always save the segment at `position`."""
        return [self.nodes[position - back] for back in range(COPIES)]

    def tour(self) -> list[int]:
        """Returns the positions of all segments, in the order in which this node saves them."""
        return [(self.position + offset) % len(self.nodes) for offset in range(len(self.nodes))]


class HandOver:
    """Saves one checkpoint in one rank. `content` returns a piece, whose memory it may reuse for the next.

    With `is_last`, the rank is about to be stopped.
    """

    def __init__(
        self,
        catalog: Catalog,
        ring: Ring,
        manifest: Manifest,
        content: Content,
        tick: Callable[[], None],
        is_last: bool,
    ) -> None:
        self._catalog = catalog
        self._ring = ring
        self._manifest = manifest
        self._content = content
        self._is_last = is_last
        self._keeper = connect_keeper(keeper_request.lasting_keeper(), manifest, tick)
        patience = default_timeouts().get("outage", 0.0) if is_last else 0.0
        self._storage = StorageTarget(manifest, tick, patience)
        self._random = random.Random()  # the global generator is part of the training state
        self._has_staggered = False

    def run(self, small_pieces: Mapping[str, bytes]) -> None:
        """Saves the pieces to the keeper, or to storage if the keeper is absent, full or fails.

        `small_pieces` are the pieces that only a few ranks have. Raises OSError, or an error of `content`.
        """
        if self._keeper is not None:
            try:
                self._save_all(small_pieces)
                keeper_request.note_handover()
                return
            except KeeperLost as error:  # and with it the pieces that it has taken
                print(f"slurm-ft: the keeper has failed ({error}); writing to storage", file=sys.stderr)
            finally:
                self._keeper.close()
                self._keeper = None
        self._save_all(small_pieces)

    def _save_all(self, small_pieces: Mapping[str, bytes]) -> None:
        target = self._target("ranks", 0)
        for piece, data in small_pieces.items():
            if not target.has(piece):
                target.put(piece, memoryview(data))
        pieces = self._manifest.common_pieces()
        for count, position in enumerate(self._ring.tour()):
            segment = self._ring.segment(pieces, position)
            if segment and count >= COPIES and self._is_safe(segment, position):
                break
            size = self._manifest.size * len(segment) // len(pieces)
            target = self._target(f"segment-{position}", size + self._headroom(size))
            self._save_segment(target, segment, is_own=count == 0)
        self._storage.finish()

    def _target(self, part: str, size: int) -> PieceTarget:
        """Asks the keeper to admit `size` bytes. Returns the keeper if it does, and otherwise the storage."""
        return self._keeper if self._keeper is not None and self._keeper.admits(part, size) else self._storage

    def _save_segment(self, target: PieceTarget, segment: Sequence[str], is_own: bool) -> None:
        """Saves the missing pieces of a segment, beginning with this rank's stripe."""
        stripe = list(segment[self._ring.local_rank :: self._ring.local_ranks])
        rest = sorted(set(segment) - set(stripe))
        self._random.shuffle(rest)  # so that two survivors rarely take the same piece
        for piece in (*stripe, *rest):
            is_foreign = not is_own or piece in rest
            if is_foreign and target is self._storage and not self._has_staggered:
                self._has_staggered = True
                time.sleep(self._random.uniform(0.0, min(MAX_STAGGER, STAGGER_PER_RANK * self._manifest.ranks)))
            if not target.has(piece):
                target.put(piece, self._content(piece))

    def _is_safe(self, segment: Sequence[str], position: int) -> bool:
        """Returns whether the keepers of both nodes that own a segment have all its pieces."""
        keepers = self._catalog.keepers
        if keepers is None or self._keeper is None:
            return False
        training = self._manifest.training
        return all(keepers.has(host, training, segment, ANSWER_TIMEOUT) for host in self._ring.owners(position))

    def _headroom(self, size: int) -> int:
        """Returns the memory that must stay available for the node's ranks.

        Restarted ranks need as much as these did at their peak. Ranks that go on may need a copy for their own save.
        """
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        regrowth = self._ring.local_ranks * max(0, peak - procfs.own_resident_bytes())
        return regrowth if self._is_last else max(regrowth, size)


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

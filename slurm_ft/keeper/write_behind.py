"""Has the keepers write a checkpoint from their memory to storage, and copy it to a second node meanwhile.

One process, the controller, does this for all keepers. It knows who has which piece, so no two write the same one.

A piece counts once it is flushed. Its other holder takes over from a keeper that has not responded for the `jit`
timeout, or that has waited for one write or flush for half of `--outage-timeout`.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.piece_service import OVERWRITTEN
from slurm_ft.keeper.remote import Holdings, RemoteKeepers
from slurm_ft.keeper.sending import SnapshotOverwritten
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.util.capacity import free_bytes
from slurm_ft.util.threads import in_thread
from slurm_ft.util.units import format_bytes

STREAMS = 4
"""Files that a keeper writes at once. One stream rarely fills a node's link to a parallel file system."""
MAX_SHARE_OF_FREE_SPACE = 0.5
"""While the run goes on, the rest is left to the script, which would fail on a full disk."""

_in_thread = partial(in_thread, "write-behind")

Holders = Mapping[str, Sequence[str]]


class NotStored(Exception):
    """No place could take a checkpoint. The message says why, for each."""


def assign(pieces: Iterable[str], holders: Holders, excluded: Collection[str] = ()) -> dict[str, list[str]] | None:
    """Spreads pieces evenly over their holders. Returns None if a piece has none."""
    load: Counter[str] = Counter()
    assigned: dict[str, list[str]] = {}
    for piece in pieces:
        usable = [host for host in holders.get(piece, ()) if host not in excluded]
        if not usable:
            return None
        host = min(usable, key=lambda host: (load[host], host))
        load[host] += 1
        assigned.setdefault(host, []).append(piece)
    return assigned


def copy_lone_pieces(keepers: RemoteKeepers, holdings: Holdings, manifest: Manifest, in_use: Sequence[str]) -> None:
    """Starts copying the pieces that are on one node to a second one of the nodes `in_use`. Errors are ignored."""
    holders = holdings.holders.get(manifest.training, {})
    lone = [piece for piece in manifest.pieces() if len(holders.get(piece, ())) == 1]
    ring = [host for host in in_use if host in holdings.hosts]
    for source, pieces in (assign(lone, holders) or {}).items():
        opposite = (ring.index(source) if source in ring else 0) + len(ring) // 2
        if targets := [host for host in ring[opposite:] + ring[:opposite] + ring if host != source]:
            _in_thread(partial(keepers.fetch, targets[0], manifest, pieces, source))


def store(
    keepers: RemoteKeepers, holdings: Holdings, manifest: Manifest, is_last_chance: bool, tick: Callable[[], None]
) -> Path:
    """Writes the pieces that storage lacks to the first place that takes them, and returns that place.

    `tick` is called as the write makes progress. Raises NotStored, or SnapshotOverwritten if training has gone on.
    """
    problems: list[str] = []
    for place in _with_room(manifest.paths, manifest.size, is_last_chance, problems.append):
        try:
            _store_in(place, keepers, holdings, manifest, manifest.is_transient and not is_last_chance, tick)
        except FAILURES as error:
            if str(error) == OVERWRITTEN:
                raise SnapshotOverwritten from None
            problems.append(f"{place}: {getattr(error, 'strerror', None) or error}")
        else:
            return place
    raise NotStored("; ".join(problems))


def _with_room(places: list[Path], size: int, is_last_chance: bool, report: Callable[[str], None]) -> list[Path]:
    """Returns the places to try. As a last resort that is all of them, in case their free space is misreported."""
    free = {place: free_bytes(place) for place in places}
    if is_last_chance:
        return sorted(places, key=lambda place: free[place] < size)
    roomy = [place for place in places if size <= MAX_SHARE_OF_FREE_SPACE * free[place]]
    for place in places:
        if place not in roomy:
            report(f"{place}: only {format_bytes(free[place])} are free")
    return roomy


def _store_in(
    place: Path, keepers: RemoteKeepers, holdings: Holdings, manifest: Manifest, detach: bool, tick: Callable[[], None]
) -> None:
    """Gives the pieces of a keeper that fails to their other holders. If that fails too, frees the space again."""
    holders = holdings.holders.get(manifest.training, {})
    failed: dict[str, BaseException] = {}
    unstored = set(_missing(manifest))
    try:
        jit_files.write_manifest(place, manifest)
        while missing := _missing(manifest):
            assigned = assign(missing, holders, failed)
            if assigned is None:
                raise next(iter(failed.values()), OSError("a keeper has lost a piece"))
            writes = [
                (host, _in_thread(partial(keepers.store, host, manifest, pieces[i::STREAMS], place, detach, tick)))
                for host, pieces in assigned.items()
                for i in range(min(STREAMS, len(pieces)))
            ]
            errors = {host: error for host, write in writes if (error := write.exception())}
            if not errors:  # this node may not see the new files yet
                return
            failed |= errors
    except FAILURES:
        _remove_own(place, manifest, unstored & holders.keys())
        raise


def _missing(manifest: Manifest) -> list[str]:
    stored = jit_files.stored_pieces(manifest.paths, manifest)
    return [piece for piece in manifest.pieces() if piece not in stored]


def _remove_own(place: Path, manifest: Manifest, pieces: set[str]) -> None:
    """Removes the `pieces` of a failed write. Others may have no second copy, or belong to an older checkpoint too."""
    if all(piece in pieces for piece in manifest.pieces() if piece.startswith(f"{manifest.name}/")):
        jit_files.delete(place / manifest.name)
    for piece in pieces:
        with contextlib.suppress(OSError):
            (place / piece).unlink()

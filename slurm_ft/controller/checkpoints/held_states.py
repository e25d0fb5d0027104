"""Finds the training states in the keepers' memory that storage lacks, and writes one. All of it blocks on I/O."""

from __future__ import annotations

import threading
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft import optional
from slurm_ft.core.spec import Policy
from slurm_ft.keeper import write_behind
from slurm_ft.keeper.remote import Holdings, RemoteKeepers
from slurm_ft.keeper.sending import SnapshotOverwritten
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup


def write_patience(policy: Policy) -> float:
    """Returns the seconds for which a run waits for a write that makes no progress."""
    return max(policy.outage_timeout, policy.jit_timeout)


def reach_keepers(paths: RunPaths, policy: Policy) -> RemoteKeepers:
    """Storage may hang on only one node, so half of the run's patience is left for a piece's other holder."""
    return RemoteKeepers(paths, stall=policy.jit_timeout, patience=write_patience(policy) / 2)


@dataclass(frozen=True)
class RunSituation:
    """What the controller knows of the run.

    Attributes:
        hosts: The nodes that are in use, or spares.
        running: The attempt of each replica that has ranks.
        training: The replicas whose ranks have resumed training, and so no longer need a state in memory.
        saved_at_stop: The step that each replica's ranks have written to storage for the current stop.
    """

    hosts: list[str]
    running: Mapping[int, int]
    training: Collection[int]
    saved_at_stop: Mapping[int, int]


@dataclass
class Survey:
    """The newest complete state of each training in the keepers' memory, by whether storage has it too."""

    holdings: Holdings
    stored: list[Manifest] = field(default_factory=list)
    unstored: list[Manifest] = field(default_factory=list)


def survey(keepers: RemoteKeepers, situation: RunSituation) -> Survey:
    """Also has the keepers release the states that nobody needs any more. Raises OSError."""
    found = Survey(keepers.survey(situation.hosts))
    for training, manifests in found.holdings.manifests.items():
        # A running rank's snapshots are about to be replaced.
        at_rest = [
            m for m in manifests.values() if not (m.is_sharded and situation.running.get(m.replica) == m.attempt)
        ]
        newest_first = sorted(at_rest, key=lambda manifest: manifest.recency, reverse=True)
        newest = next((manifest for manifest in newest_first if _is_complete(manifest, found.holdings)), None)
        if newest is None:
            continue
        is_stored = jit_files.is_stored(newest.paths, newest)
        is_needed = not (is_stored and newest.replica in situation.training)
        # Survivors may each have saved the step on their own. The newest of those can still be lost with one node.
        replaced = [m for m in at_rest if m.recency < newest.recency and (is_stored or m.step < newest.step)]
        released = replaced if is_needed else [*replaced, newest]
        folders = {folder for m in released if not m.is_sharded for folder in m.folders}
        # The stages of a step can share the ranks' small state, also with one that is still being handed over.
        shared = {folder for m in at_rest if m not in released for folder in m.folders}
        keepers.forget(found.holdings, training, folders - shared)
        if is_needed and not _is_superseded(newest, situation):
            (found.stored if is_stored else found.unstored).append(newest)
    return found


def _is_complete(manifest: Manifest, holdings: Holdings) -> bool:
    """A node that lacked memory has written its pieces to storage."""
    missing = set(manifest.pieces()) - holdings.holders.get(manifest.training, {}).keys()
    return not missing or missing <= jit_files.stored_pieces(manifest.paths, manifest).keys()


def _is_superseded(manifest: Manifest, situation: RunSituation) -> bool:
    """Returns whether an ordinary checkpoint is as new as a snapshot. Ranks release a replicated state themselves."""
    if not manifest.is_sharded:
        return False
    # A script's own checkpoint may lack the RNG states. At the same step, the snapshot is worth its write.
    if situation.saved_at_stop.get(manifest.replica, -1) > manifest.step:
        return True
    entry = optional.read_journal_entry(Path(manifest.training))
    checkpoints = entry.usable_checkpoints() if entry else []
    return bool(checkpoints) and checkpoints[0].step >= manifest.step  # a restart takes the last one written


class _Superseded(Exception):
    """A newer state has made the write pointless."""


class Write:
    """Writes one state in a thread. Once it has ended, `place` or `error` has the result.

    It has neither if a newer state has overtaken it.
    """

    def __init__(self, keepers: RemoteKeepers, holdings: Holdings, manifest: Manifest, is_last_chance: bool) -> None:
        self.manifest = manifest
        self.is_last_chance = is_last_chance
        self.is_running = True
        self.is_reported = False
        self.place: Path | None = None
        self.error = ""
        self.started_at = self.active_at = time.monotonic()
        self._is_cancelled = False
        threading.Thread(target=self._run, args=(keepers, holdings), name="write-behind", daemon=True).start()

    @property
    def seconds(self) -> float:
        return round(self.active_at - self.started_at, 3)

    def cancel(self) -> None:
        self._is_cancelled = True

    def _tick(self) -> None:
        self.active_at = time.monotonic()
        if self._is_cancelled:
            raise _Superseded

    def _run(self, keepers: RemoteKeepers, holdings: Holdings) -> None:
        try:
            place = write_behind.store(keepers, holdings, self.manifest, self.is_last_chance, self._tick)
            if lookup.exists(place / self.manifest.name / jit_files.MANIFEST):
                jit_files.finish(self.manifest)
                self.place = place
            else:  # the ranks have withdrawn it meanwhile
                jit_files.delete(place / self.manifest.name)
        except (SnapshotOverwritten, _Superseded):
            pass
        except (write_behind.NotStored, OSError) as error:
            self.error = str(error)
        finally:
            self.active_at = time.monotonic()
            self.is_running = False

"""The just-in-time checkpoints and snapshots of a training, in the keepers' memory and in storage.

run_folder/jit_files.py has their format. A checkpoint is complete if each of its pieces is somewhere.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.keeper import write_behind
from slurm_ft.keeper.network import FAILURES
from slurm_ft.keeper.remote import Holdings, RemoteKeepers
from slurm_ft.keeper.sending import SnapshotOverwritten
from slurm_ft.run_folder import jit_files
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import JIT, SNAPSHOT, Candidate
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.guards.pickles import require_private
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.util import lookup
from slurm_ft.util.debug_log import debug
from slurm_ft.util.kept_files import SET_ASIDE, set_aside

READABLE_FORMATS = (1, jit_files.FORMAT)
MAX_HOLDERS = 2
"""The keepers that a rank is told of for each piece, besides that of its own node."""


class PieceLocations(NamedTuple):
    """Where the pieces of a checkpoint are: on which nodes in memory, and in which places in storage."""

    manifest: Manifest
    holders: dict[str, list[str]]
    places: list[Path]


class Catalog:
    """Finds and deletes a training's just-in-time checkpoints and snapshots.

    Only rank 0 changes the catalog. Another rank may `locate` its piece of a snapshot.
    """

    def __init__(self, training: JournaledTraining) -> None:
        self.training = training
        self._key = str(training.folder)
        run = os.environ.get(env.RUN)
        self.keepers = RemoteKeepers(RunPaths(run)) if run else None

    def describe(self, name: str, step: int, stage: int, **fields: Any) -> Manifest:
        """Returns the manifest of a checkpoint that this attempt makes. Reads no file: storage may be stalled."""
        return Manifest(
            name,
            step,
            stage,
            ranks=len(self.training.hosts),
            replica=int(os.environ.get(env.REPLICA, "0")),
            attempt=int(os.environ.get(env.ATTEMPT, "1")),
            training=self._key,
            places=tuple(map(str, self.training.places)),
            **fields,
        )

    def _survey(self) -> Holdings:
        return self.keepers.survey(self.training.hosts, self._key) if self.keepers else Holdings()

    def _manifests(self, holdings: Holdings) -> dict[str, Manifest]:
        return jit_files.read_manifests(self.training.places) | holdings.manifests.get(self._key, {})

    def prune_and_list(self) -> list[Candidate]:
        """Returns the newest complete checkpoint and, if that is not in storage, also the newest that is.

        Deletes all others, to make room.
        """
        holdings = self._survey()
        held = holdings.holders.get(self._key, {})
        manifests = sorted(self._manifests(holdings).values(), key=lambda manifest: manifest.recency, reverse=True)
        kept: list[Manifest] = []
        for manifest in manifests:
            unstored = set(manifest.pieces()) - jit_files.stored_pieces(self.training.places, manifest).keys()
            debug(
                f"catalog: {manifest.name}: {len(unstored)} pieces not in storage, {len(unstored - held.keys())} lost"
            )
            is_newest_complete = not kept and unstored <= held.keys()
            if not unstored or is_newest_complete:
                kept.append(manifest)
            if not unstored:
                break
        self._warn_of_loss(manifests, kept)
        for folder in self._stored_folders(name for manifest in kept for name in manifest.folders):
            require_private(folder)
        self._delete_except(kept, holdings)
        return [self._candidate(manifest) for manifest in kept]

    def _candidate(self, manifest: Manifest) -> Candidate:
        source = SNAPSHOT if manifest.is_sharded else JIT
        path = os.path.join(self._key, manifest.name)
        return Candidate(source, manifest.step, path=path, stage=manifest.stage, misfit=self._misfit(manifest))

    def _misfit(self, manifest: Manifest) -> str:
        """Returns why this job cannot load a checkpoint, or ''."""
        ranks = len(self.training.hosts)
        if manifest.format not in READABLE_FORMATS:
            return "it was written by a later version of slurm-ft"
        return "" if manifest.ranks == ranks else f"it was written by {manifest.ranks} ranks, and this job has {ranks}"

    def _warn_of_loss(self, manifests: list[Manifest], kept: list[Manifest]) -> None:
        """Warns if lost pieces cost more than one step.

        Survivors can be a step apart, and then the later step may lack pieces.
        """
        newest = manifests[0] if manifests else None
        if newest is not None and newest.step > max((manifest.step for manifest in kept), default=0) + 1:
            warn(f"incomplete:{newest.name}", f"parts of the state of step {newest.step} are lost, so it is unusable")

    def _stored_folders(self, names: Iterable[str]) -> list[Path]:
        folders = (place / name for name in names for place in self.training.places)
        return [folder for folder in folders if lookup.is_dir(folder)]

    def _delete_except(self, kept: list[Manifest], holdings: Holdings) -> None:
        names = {name for manifest in kept for name in manifest.folders}
        stored = (folder for place in self.training.places for folder in jit_files.folders_in(place))
        _delete([folder for folder in stored if folder.name not in names])
        self._delete_from_keepers(holdings, holdings.folders(self._key) - names)

    def _delete_from_keepers(self, holdings: Holdings, folders: set[str]) -> None:
        if self.keepers is not None and folders:
            self.keepers.forget(holdings, self._key, folders)

    def locate(self, checkpoint: Candidate) -> PieceLocations | None:
        holdings = self._survey()
        manifest = self._manifests(holdings).get(checkpoint.name)
        if manifest is None:
            return None
        held = holdings.holders.get(self._key, {})
        holders = {}
        for number, piece in enumerate(manifest.pieces()):
            hosts = sorted(held.get(piece, ()))
            first = number % max(1, len(hosts))  # spreads the readers over the holders
            holders[piece] = (hosts[first:] + hosts[:first])[:MAX_HOLDERS]
        return PieceLocations(manifest, holders, self.training.places)

    def set_aside(self, checkpoint: Candidate, why: str) -> None:
        """Takes a checkpoint out of use. Only the last such checkpoint keeps its files, because they are large."""
        holdings = self._survey()
        manifest = self._manifests(holdings).get(checkpoint.name)
        names = manifest.folders if manifest else [checkpoint.name]
        self._delete_from_keepers(holdings, set(names))
        folders = self._stored_folders(names)
        if folders:
            for place in self.training.places:
                _delete(jit_files.folders_in(place / SET_ASIDE))
        moved = [set_aside(folder) for folder in folders]
        subject = f"the {'snapshot' if checkpoint.source == SNAPSHOT else 'just-in-time checkpoint'}"
        subject += f" of step {checkpoint.step}"
        warn(
            f"jit_set_aside:{os.environ.get(env.REPLICA, 0)}:{checkpoint.step}",
            f"moved {subject} to {moved[0]}: {why}" if moved else f"dropped {subject}: {why}",
        )

    def delete_all(self) -> None:
        self._delete_except([], self._survey())

    def store_earlier_results(self) -> None:
        """Moves the snapshots of finished trainings from the keepers to storage.

        Call it before a training, which may need that memory.
        """
        for other in self.training.others:
            if other.entry.is_over and other.entry.holds_snapshots and not other.is_running:
                other.hosts = self.training.hosts
                try:
                    with progress.saving():
                        Catalog(other).move_snapshots_to_storage()
                except (write_behind.NotStored, SnapshotOverwritten, OSError) as error:
                    warn("final_state", f"the last state of the previous training stays in memory: {error}")

    def move_snapshots_to_storage(self) -> None:
        """Writes the snapshot of the training's final step to storage, and frees its snapshots in the keepers.

        Nothing is stored of an unfinished training, which the script has given up.
        """
        if self.keepers is None:
            return
        holdings = self._survey()
        held = holdings.holders.get(self._key, {}).keys()
        for manifest in holdings.manifests.get(self._key, {}).values():
            stored = jit_files.stored_pieces(manifest.paths, manifest).keys()
            is_result = manifest.is_sharded and manifest.step == self.training.entry.finished
            if is_result and set(manifest.pieces()) <= held | stored:
                write_behind.store(self.keepers, holdings, manifest, is_last_chance=False, tick=lambda: None)
                jit_files.finish(manifest)
        self.keepers.release(holdings, int(os.environ.get(env.REPLICA, "0")), self._key)
        with self.training.changing() as entry:
            entry.holds_snapshots = False

    def delete_earlier_results(self) -> None:
        """Deletes the just-in-time checkpoints and snapshots of earlier trainings that are over.

        Call it at the end of a training. A sweep would otherwise fill the disk with the final states of its trainings.
        """
        if not self.training.is_writer:
            return
        for other in self.training.others:
            is_earlier = other.entry.place <= self.training.entry.place
            if is_earlier and other.entry.is_over and other.entry.has_copies and not other.is_running:
                other.hosts = self.training.hosts
                with contextlib.suppress(OSError, *FAILURES):
                    Catalog(other).delete_all()
                    with other.changing() as entry:
                        entry.has_copies = False

    def delete_before(self, step: int) -> None:
        """Deletes the states before `step`, except the keepers' snapshots.

        Call it after an ordinary checkpoint of `step`. It does not wait for the keepers, whose nodes may be dead.
        """
        with contextlib.suppress(OSError):
            older = [each for each in jit_files.read_manifests(self.training.places).values() if each.step < step]
            _delete(self._stored_folders(name for manifest in older for name in manifest.folders))
        if self.keepers is not None:
            threading.Thread(
                target=self._delete_from_keepers_before, args=(step,), name="slurm-ft delete", daemon=True
            ).start()

    def _delete_from_keepers_before(self, step: int) -> None:
        with contextlib.suppress(*FAILURES):
            holdings = self._survey()
            manifests = holdings.manifests.get(self._key, {}).values()
            older = [manifest for manifest in manifests if manifest.step < step and not manifest.is_sharded]
            self._delete_from_keepers(holdings, {name for manifest in older for name in manifest.folders})


def _delete(folders: list[Path]) -> None:
    for folder in folders:
        jit_files.withdraw(folder)
        threading.Thread(target=jit_files.delete, args=(folder,), name="slurm-ft delete", daemon=True).start()

"""The ordinary checkpoints of a training, which its framework or its script writes.

Such a checkpoint has the weights and the optimizer, but may lack the rest, and nothing in it says whose it is. So each
gets a *record* in the training's private folder: a fingerprint, and the small state of every rank. The fingerprint
shows whether the load has worked and whether the files are still ours.

The small state is the random generators, the data position, callbacks, `extra`, `requires_grad` and the modules'
training mode. It is omitted if the weights have changed between the end of the step and the save, or if Lightning saves
after an epoch or a validation and the script has `on_save_checkpoint` hooks. The framework then resumes as it would
alone. A checkpoint without a record loads with the warning that it is unverified.

A script that asks for the last checkpoint gets the training's own, and not what another training has written to the
directory. If the run folder was too full to record the last checkpoints, the script's choice is used. If it makes no
choice and all recorded checkpoints are gone, the run stops.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import DISK, Candidate
from slurm_ft.train.runtime.communication import collectives
from slurm_ft.train.runtime.guards.pickles import open_private
from slurm_ft.train.single_replica.journal import Begun, JournaledTraining, SavedCheckpoint
from slurm_ft.train.state.fingerprint import Fingerprint, differences
from slurm_ft.util import private
from slurm_ft.util.debug_log import debug
from slurm_ft.util.storage import retry

REMEMBERED_CHECKPOINTS = 20
WRITTEN_LAST = ("trainer_state.json", "meta.pt", "latest")
"""The files with which Trainer, FSDP and DeepSpeed complete a directory."""


class CheckpointRecord(NamedTuple):
    """What slurm-ft stores for an ordinary checkpoint, to verify and complete a resume from it.

    It is stored as a dictionary, so that the class can move. A new field needs a default.
    """

    step: int
    ranks: int
    fingerprint: Fingerprint
    small_state: list[dict[str, Any]] | dict[int, dict[str, Any]] | None
    """Each rank's result of `StepState.pack`, or None if the checkpoint is not from the end of a training step."""
    conditions: dict[str, str]

    def differences(self, loaded: Fingerprint, ranks: int) -> list[str]:
        """Returns the names of the tensors whose loaded values differ from this record.

        With another number of ranks only the weights count, because an optimizer's state may be divided differently.
        """
        compared = {name: sums for name, sums in self.fingerprint.items() if ranks == self.ranks or _is_weight(name)}
        return differences(compared, loaded)


def _is_weight(name: str) -> bool:
    return name.startswith("model.")


class Checkpoints:
    """The journal's list of a training's ordinary checkpoints, and their records.

    All ranks call the methods that change the list of checkpoints. Only rank 0 touches files.
    """

    def __init__(self, training: JournaledTraining) -> None:
        self._training = training
        self._entry = training.entry

    # Saving

    def begin(self, step: int, path: str) -> None:
        """Claims `path` for this training, and makes the other trainings forget it.

        Call it before any write of a checkpoint.
        """
        if self.was_begun(step, path):
            return
        for other in self._training.others:
            Checkpoints(other).give_up(path)
        before = _written_at(path) if self._training.is_writer else None
        with self._training.changing() as entry:
            entry.begun = [*entry.begun[-REMEMBERED_CHECKPOINTS:], Begun(step, path, before)]

    def give_up(self, path: str) -> None:
        """Forgets a checkpoint that another training is about to overwrite."""
        if not self.has(path) and path not in self._entry.needs:
            return
        with self._training.changing() as entry:
            entry.checkpoints = [each for each in entry.checkpoints if each.path != path]
            entry.begun = [each for each in entry.begun if each.path != path]
            entry.overwritten |= path in entry.needs

    def add(self, step: int, path: str, record: CheckpointRecord | None, has_trained_weights: bool = True) -> None:
        """Records a written checkpoint from which training can resume. `record` is needed only in rank 0.

        A checkpoint without the trained weights may have averaged weights. It ranks behind the others of its step.
        """
        training = self._training
        others = [each for each in self._entry.checkpoints if each.path != path]
        if training.is_writer:
            self._replace_record(path, record)
            for _, forgotten in others[:-REMEMBERED_CHECKPOINTS]:
                self._replace_record(forgotten, None)
        listed = others[-REMEMBERED_CHECKPOINTS:]
        position = len(listed)
        while not has_trained_weights and position and listed[position - 1].step == step:
            position -= 1
        listed.insert(position, SavedCheckpoint(step, path))
        with training.changing() as entry:
            entry.checkpoints = listed
            entry.lacks_checkpoints = False
            entry.rejected = []

    def _record_file(self, path: str) -> Path:
        return self._training.folder / f"record-{hashlib.sha256(os.fsencode(path)).hexdigest()[:16]}"

    def _replace_record(self, path: str, record: CheckpointRecord | None) -> None:
        """Deletes the record of a checkpoint, and writes `record` in its place unless that is None."""
        file = self._record_file(path)
        try:
            file.unlink(missing_ok=True)  # if the write fails, an outdated record must not condemn the checkpoint
            if record is not None:
                private.write(file, pickle.dumps(record._asdict()), sync=True)
        except OSError as error:
            warn("jit_folder", f"cannot write {file} ({error.strerror}), so a resume from {path} is unverified")

    # Resuming

    def has(self, path: str) -> bool:
        """Returns whether this training has written a checkpoint to `path`, or has begun to."""
        return any(each[1] == path for each in (*self._entry.checkpoints, *self._entry.begun))

    def belongs_to_another(self, path: str) -> bool:
        return any(Checkpoints(other).has(path) for other in self._training.others)

    def begun_since(self, step: int) -> set[str]:
        """Returns the paths that the training writes again when it resumes from `step`."""
        return {each.path for each in self._entry.begun if each.step >= step}

    def was_begun(self, step: int, path: str) -> bool:
        return any((each.step, each.path) == (step, path) for each in self._entry.begun)

    def newest(self, is_complete: Callable[[str], bool]) -> Candidate | None:
        """Returns the complete checkpoint that was written last."""
        entry = self._entry
        # The writer may have died just before `add`, and its framework may have deleted all older checkpoints.
        unrecorded = [
            SavedCheckpoint(step, path) for step, path, before in entry.begun[-1:] if _written_at(path) != before
        ]
        for step, path in (*reversed(entry.checkpoints), *unrecorded):
            if path and path not in entry.rejected and is_complete(path):
                return Candidate(DISK, step, path=path)
            debug(f"dropped {path}: {'it has failed to verify' if path in entry.rejected else 'it is torn or gone'}")
        return None

    def record(self, path: str) -> CheckpointRecord | None:
        """Reads a checkpoint's record. Returns None if an earlier release or another training has written it."""

        def read() -> dict[str, Any]:
            with open_private(self._record_file(path)) as file:
                return dict(pickle.load(file))

        with contextlib.suppress(FileNotFoundError):
            stored = retry(read)
            return CheckpointRecord(**stored)
        return None

    def distribute_record(self, path: str) -> CheckpointRecord | None:
        """Returns a checkpoint's record in all ranks. This is a collective.

        Each rank receives only its own entry of `small_state`, and no entry if the number of ranks has changed.
        """
        group = collectives.replica()
        whole = self.record(path) if group.rank == 0 else None
        record = group.broadcast(lambda: whole._replace(small_state=None) if whole else None)
        if record is None or record.ranks != group.size:
            return record
        entries = whole.small_state if whole else None
        own = group.scatter(lambda: [entries[rank] if entries else None for rank in range(group.size)])
        return record._replace(small_state={group.rank: own} if own else None)

    def reject(self, path: str) -> None:
        """Makes the next attempt skip a checkpoint. It stays in place, because it may be another run's."""
        with self._training.changing() as entry:
            entry.rejected = [*entry.rejected, path]


def _written_at(path: str) -> int | None:
    """Returns the modification time in nanoseconds of the file that completes a checkpoint, or None without it."""
    for file in (*(os.path.join(path, name) for name in WRITTEN_LAST), path):
        if os.path.isfile(file):
            return os.stat(file).st_mtime_ns
    return None

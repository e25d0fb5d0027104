"""Decides which state a training resumes from. `keep`, the adapters and `titan` all decide here.

    stores      offer candidates: memory/ (live state, snapshots), jit/, disk.py, titan's checkpoints
    `choose`    takes the newest one
    stores      restore it, and verify what they have loaded
    `report`    says "healed", once the data and the settings have turned out to be the same

A state that turns out to be unusable may already have overwritten the model. So the rank exits, and the next attempt
chooses again.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable
from typing import NoReturn

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import conditions
from slurm_ft.train.recovery.candidate import DISK, JIT, LIVE, NEIGHBOR, SETTLED, SNAPSHOT, Candidate
from slurm_ft.train.recovery.catalog import Catalog
from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.recovery.disk import Checkpoints
from slurm_ft.train.recovery.journal import Training
from slurm_ft.train.runtime import collectives, protection, refusal
from slurm_ft.train.runtime.progress import report_phase
from slurm_ft.train.state.errors import InvalidState
from slurm_ft.train.world import phase
from slurm_ft.util.files import absolute

PREFERENCE = (DISK, SNAPSHOT, JIT, LIVE)
"""Breaks ties, worst first. A checkpoint on disk may lack parts of the state, and live state needs no copy."""
MAX_RESUMES = 2
"""Resumes without a new update after which a state is given up. One failure may be a coincidence."""
DESCRIPTIONS = {JIT: "the just-in-time checkpoint", SNAPSHOT: "the snapshot", LIVE: "live memory"}


def newest(candidates: Iterable[Candidate], not_before: int = 0) -> Candidate | None:
    """Returns the best candidate that has at least `not_before` updates."""
    eligible = (candidate for candidate in candidates if candidate.step >= not_before)
    return max(eligible, key=_merit, default=None)


def _merit(candidate: Candidate) -> tuple[int, bool, int]:
    return candidate.step, candidate.status == SETTLED, PREFERENCE.index(candidate.source)


def describe(candidate: Candidate) -> str:
    if candidate.source == DISK:
        return candidate.path or f"the checkpoint of step {candidate.step}"
    return f"{DESCRIPTIONS[candidate.source]} of step {candidate.step}"


class Resume:
    """The resume of one training in one attempt. All ranks make the same calls, and so come to the same result.

    `training` is None where the journal does not apply, as with torchft, whose replicas heal from each other.
    """

    def __init__(self, training: Training | None) -> None:
        self._training = training
        self._changes: list[str] = []
        self.is_automatic = training is not None and training.has_started_in_this_submission
        """Whether the training has begun before, and the user has not resubmitted the run since."""
        self._forbids_changes = training is not None and training.has_same_files
        self.conditions: dict[str, str] = training.conditions if training else {}
        """What identifies the data and the settings: as last recorded, until `compare` has seen this attempt's."""

    # Choosing

    def choose(self, candidates: Iterable[Candidate], not_before: int = 0) -> Candidate | None:
        """Returns the newest candidate from which training has not failed repeatedly."""
        remaining = list(candidates)
        while chosen := newest(remaining, not_before):
            # The script or its framework chooses to load an ordinary checkpoint, so there is nothing to fall back to.
            if chosen.source == DISK or not self.keeps_failing(chosen):
                return chosen
            self._skip(chosen, f"training failed {MAX_RESUMES} times after resuming from it")
            # The snapshot of the step before would lead to the same failure.
            in_memory = () if chosen.source == JIT else (SNAPSHOT, LIVE)
            remaining = [each for each in remaining if each != chosen and each.source not in in_memory]
        return None

    def starting_point(self, requested: Candidate | None) -> Candidate | None:
        """The script's request decides where a training starts. A restart that asks again, as for "the last checkpoint
        in this directory", may find one that another training has written since."""
        assert self._training is not None
        notes = self._training.notes
        checkpoints = Checkpoints(self._training)
        origin = Candidate(*notes["origin"]) if notes.get("origin") else None
        path = absolute(requested.path) if requested and requested.path else ""
        if self.is_automatic:
            is_known = checkpoints.has(path) or (origin is not None and origin.path == path)
            if requested and requested.step and not is_known:
                warn("foreign_checkpoint", f"ignoring {path}, which the script asks for: another training wrote it")
            was_replaced = origin is not None and checkpoints.has(origin.path)
            return None if was_replaced else origin
        if not self._training.is_new and checkpoints.belongs_to_another(path):
            return origin if notes.get("started_in") is not None else requested
        if path in notes.get("rejected", ()):
            return None
        return requested._replace(path=path) if requested and os.path.exists(path) else requested

    def keeps_failing(self, candidate: Candidate) -> bool:
        return self._resumes(candidate) >= MAX_RESUMES

    def _resumes(self, candidate: Candidate) -> int:
        counts = self._training.notes.get("resumes", {}) if self._training else {}
        return int(counts.get(_key(candidate), 0))

    def _skip(self, candidate: Candidate, why: str) -> None:
        if candidate.source not in (JIT, SNAPSHOT) or self._training is None:
            warn("snapshot_dropped", f"dropped {describe(candidate)}: {why}")
        elif self._training.is_writer:
            Catalog(self._training).set_aside(candidate, why)

    # Restoring

    def begin(self, candidate: Candidate) -> None:
        """Precedes the restore, so that a crash during it counts too."""
        if self._training:
            counts = self._training.notes.get("resumes", {})
            self._training.note(resumes=counts | {_key(candidate): self._resumes(candidate) + 1})

    def restore(self, checkpoint: Candidate, load: Callable[[Candidate], int]) -> int:
        """Restores a just-in-time checkpoint with its store's `load`, and returns its stage. A collective."""
        self.begin(checkpoint)
        try:
            return load(checkpoint)
        except InvalidState as error:
            self.reject(checkpoint, str(error))

    def confirm(self) -> None:
        """Records that the resumed state has not made the training fail."""
        if self._training and self._training.notes.get("resumes"):
            self._training.note(resumes={})

    def note_update(self) -> None:
        """Follows each update after the resumed one."""
        self.confirm()
        if self._training and self._training.is_finished:  # a resubmission has extended it
            self._training.note(finished=None)

    def reject(self, candidate: Candidate, why: str) -> NoReturn:
        """Gives up a restore that has begun. A collective, in which all ranks raise."""
        if self._training and candidate.source != JIT:  # memory cannot be moved aside
            self._training.note(resumes={_key(candidate): MAX_RESUMES})
        collectives.replica().broadcast(lambda: self._skip(candidate, why))
        raise RuntimeError(f"cannot use {describe(candidate)}: {why}; the next attempt skips it")

    def refuse(self, cause: str, hint: str) -> NoReturn:
        """Stops the replica for good. The state is not at fault, so it stays available for a resubmission."""
        self.confirm()
        refusal.refuse(cause, hint)

    # Verifying

    def compare(self, current: Conditions) -> None:
        """Takes this attempt's data and settings, as rank 0 sees them."""
        self._changes = conditions.changes(self.conditions, current)
        self.conditions = dict(current)

    def require_same_conditions(self, resumed: Candidate | None) -> None:
        """Stops an automatic restart that would continue `resumed` with other data or settings."""
        training = self._training
        if training is None:
            return
        if resumed and self._changes:
            self.confirm()  # the state is not at fault
            conditions.require_no(self._changes, describe(resumed), self._forbids_changes)
        if resumed and resumed.source != DISK and "started_in" not in training.notes:
            warn("unverified", f"{describe(resumed)} is from an earlier release, so its data is unverified")
        self._changes = []
        training.note_start(self.conditions)

    def report(self, resumed: Candidate | None, from_neighbor: bool = False) -> None:
        """Follows the verification. Tells the log and the agent where the state has come from."""
        if resumed is None:
            return
        phase.note_start()
        protection.note_resume()
        if collectives.replica().rank == 0:
            print(f"slurm-ft: resuming from {describe(resumed)}", file=sys.stderr)
        report_phase("healed", source=NEIGHBOR if from_neighbor else resumed.source, step=resumed.step)


def _key(candidate: Candidate) -> str:
    """Ranks may have the same state in different kinds of memory, or in storage, and must count it alike."""
    return candidate.path or f"memory-{candidate.step}"

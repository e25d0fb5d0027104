"""Decides which state a training resumes from. Every front end goes through this sequence. It needs no torch.

    offer      each store lists its states: live memory, snapshots, just-in-time checkpoints, ordinary checkpoints
    choose     takes the newest. A framework needs the choice before it builds its model
    restore    has the store load and verify it, or falls back
    verify     compares the data and the settings (verification.py)
    report     says "healed" if the state is whole, and otherwise what it lacks

The ranks skip a state only if it proves to be damaged. If training merely fails after a resume, a node may be at fault,
and only the controller can tell (core/decide.py).
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple, NoReturn

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import DISK, JIT, LIVE, SETTLED, SNAPSHOT, Candidate, describe
from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.recovery.verification import Verification
from slurm_ft.train.runtime import progress, refusal, restoring
from slurm_ft.train.state.errors import InvalidState, Misfit, StateUnavailable
from slurm_ft.train.world import phase
from slurm_ft.util.debug_log import debug

if TYPE_CHECKING:
    from slurm_ft.optional import JournaledTraining

PREFERENCE = (DISK, SNAPSHOT, JIT, LIVE)
"""Breaks ties, worst first. A checkpoint on disk may lack parts of the state, and live state needs no copy."""
SECOND_FAILURE = (
    "a newer checkpoint has failed too, so both are probably sound. Resume with the program, the settings and the "
    "libraries that wrote them"
)


class Store(NamedTuple):
    """One place that holds states of a training. All ranks call each function together, and get the same result.

    Attributes:
        candidates: Returns the complete states.
        restore: Loads and verifies a state, or raises InvalidState. Returns it with this rank's actual source.
        discard: Takes a state out of use, for a reason.
        can_reload: Whether another candidate can be loaded over a damaged one. Otherwise that takes a new attempt.
        remedy: What the user can do if its ordinary checkpoints do not verify.
    """

    candidates: Callable[[], Sequence[Candidate]]
    restore: Callable[[Candidate], Candidate]
    discard: Callable[[Candidate, str], None]
    can_reload: bool = False
    remedy: str = ""


def newest(candidates: Iterable[Candidate], not_before: int = 0) -> Candidate | None:
    """Returns the best candidate that has at least `not_before` updates."""
    eligible = (candidate for candidate in candidates if candidate.step >= not_before)
    return max(eligible, key=_merit, default=None)


def _merit(candidate: Candidate) -> tuple[int, bool, bool, int]:
    """Returns the sort key by which the best candidate is the largest."""
    return candidate.step, not candidate.misfit, candidate.status == SETTLED, PREFERENCE.index(candidate.source)


def _verdict(candidate: Candidate, chosen: Candidate | None, not_before: int) -> str:
    """Returns why a candidate was or was not chosen, for the debug log."""
    if chosen is None:
        return f"not chosen, because the program's own checkpoint leaves only step {not_before} or later"
    if candidate == chosen:
        return f"chosen, because step {chosen.step} is the newest"
    if candidate.step < chosen.step:
        return "not chosen, because it is older"
    why = candidate.misfit or "it loses the tie"
    return f"not chosen, because {why}"


class Recovery:
    """The resume of one training in one attempt. All ranks make the same calls, and so come to the same result.

    `training` is None where the journal does not apply, as with torchft, whose replicas heal from each other.
    """

    def __init__(self, training: JournaledTraining | None) -> None:
        self._training = training
        self._offers: dict[Candidate, Store] = {}
        self._has_fallen_back = training is not None and bool(training.entry.rejected)
        self._is_forced = training is not None and training.submission.force_resume
        self._verification = None if training is None else Verification(training, self._is_forced)
        self.is_restart = training is not None and training.is_restarted
        """Whether the training has begun before, and the user has not resubmitted the run since."""
        self.is_requested = True
        """Whether the script has asked to resume. Only the adapters resume without that."""
        self.chosen: Candidate | None = None
        self.resumed: Candidate | None = None
        """What `restore` has loaded, or the checkpoint that the script has loaded by itself."""
        self.conditions: dict[str, str] = dict(training.entry.conditions) if training else {}
        """What identifies the data and the settings: as last recorded, until `compare` has seen this attempt's."""

    # Choosing

    def offer(self, store: Store) -> None:
        """Adds a store's states. If an earlier store has offered one of them, this store restores it."""
        self._offers |= dict.fromkeys(store.candidates(), store)

    def choose(self, not_before: int = 0) -> Candidate | None:
        """Chooses and returns the newest state that has at least `not_before` updates.

        Discards the states that the controller has given up, except ordinary checkpoints. Stops the replica if the
        newest state must not be used. With --force-resume, a state that does not fit is discarded instead.
        """
        given_up = [each for each in self._offers if each.source != DISK and self.is_given_up(each)]
        for candidate in given_up:
            self._discard(candidate, "training has kept failing after resuming from it")
        chosen = newest(self._offers, not_before)
        while chosen is not None and chosen.misfit:
            self._refuse_unless_forced(chosen, chosen.misfit)
            self._discard(chosen, chosen.misfit)
            chosen = newest(self._offers, not_before)
        self.chosen = chosen
        for candidate in sorted(self._offers, key=_merit, reverse=True):
            debug(f"candidate: {describe(candidate)}: {_verdict(candidate, chosen, not_before)}")
        if not self._offers:
            debug("candidate: none in these stores")
        self._refuse_outdated_result(chosen)
        return chosen

    @property
    def step(self) -> int:
        """The step of the chosen state, or 0."""
        return self.chosen.step if self.chosen else 0

    def is_given_up(self, candidate: Candidate) -> bool:
        """Returns whether the controller has given this state up.

        A finished training's state is never given up, because it is not to blame for what fails after the training.
        """
        step = os.environ.get(env.GIVEN_UP_STEP)
        if not step:
            return False
        if self._training is not None and self._training.entry.finished is not None:
            return False
        # The snapshot of the step before would lead to the same failure.
        first = int(step) - 1 if candidate.source in (SNAPSHOT, LIVE) else int(step)
        return first <= candidate.step <= int(step)

    def _discard(self, candidate: Candidate, why: str) -> None:
        debug(f"dropped {describe(candidate)}: {why}")
        self._offers.pop(candidate).discard(candidate, why)

    def _refuse_unless_forced(self, candidate: Candidate, misfit: str) -> None:
        if not self._is_forced:
            refusal.refuse(
                f"{describe(candidate)} is the newest state, but {misfit}",
                "it is unchanged. Resubmit the run as it was, or add --force-resume to go on from the last "
                "ordinary checkpoint, or from step 0 if there is none",
            )

    # Restoring

    def restore(self) -> Candidate | None:
        """Loads the chosen state, and returns it. If it is damaged, this may raise RuntimeError in all ranks."""
        while chosen := self.chosen:
            store = self._offers[chosen]
            if chosen.step > 0:
                progress.report_load(chosen.source, chosen.step)
            try:
                self.resumed = store.restore(chosen)
                break
            except InvalidState as error:
                self._discard_and_fall_back(chosen, store, error)
        return self.resumed

    def reload(self) -> None:
        """Loads the restored state once more. No update must have followed it."""
        assert self.chosen is not None
        self._offers[self.chosen].restore(self.chosen)

    def _discard_and_fall_back(self, failed: Candidate, store: Store, error: InvalidState) -> None:
        """Discards an ordinary checkpoint that has failed to load, and chooses an older checkpoint.

        Raises RuntimeError if that takes a new attempt, or if `failed` is unreadable or another kind of state. Stops
        the replica if no checkpoint is left, or if this is the second fallback.
        """
        if isinstance(error, StateUnavailable):  # a state that is really lost is not offered again
            raise RuntimeError(f"cannot read {describe(failed)}: {error}; the next attempt looks for it again")
        if isinstance(error, Misfit):
            self._refuse_unless_forced(failed, str(error))
        if failed.source != DISK:
            self.reject(failed, str(error))
        self._discard(failed, str(error))
        older = store.candidates()
        self.chosen = newest(older)
        if self._has_fallen_back:
            self._refuse_checkpoints(str(error), SECOND_FAILURE)
        if self.chosen is None:
            self._refuse_checkpoints(str(error), store.remedy)
        self._has_fallen_back = True
        if not store.can_reload:
            warn("checkpoint_rejected", f"{error}; the next attempt uses an older checkpoint")
            raise RuntimeError(str(error))
        self._offers |= dict.fromkeys(older, store)
        warn("checkpoint_skipped", f"{error}; resuming from step {self.chosen.step} instead")

    def _refuse_checkpoints(self, cause: str, remedy: str) -> NoReturn:
        if self._training is not None:
            with self._training.changing() as entry:
                entry.rejected = []  # for a resubmission, once the cause is gone
        refusal.refuse(cause, remedy)

    def reject(self, candidate: Candidate, why: str) -> NoReturn:
        """Gives up a state of slurm-ft's that may already have overwritten the model. All ranks raise."""
        self._discard(candidate, why)
        raise RuntimeError(f"cannot use {describe(candidate)}: {why}; the next attempt skips it")

    # Verifying

    def compare(self, current: Conditions) -> None:
        """Notes how this attempt's data and settings differ from the recorded values. `current` is rank 0's view."""
        if self._verification is not None:
            self._verification.compare(self.conditions, current)
        self.conditions = dict(current)

    def verify(self) -> None:
        """Stops a restart that would continue its state with other data or settings.

        Otherwise records the start of the training in the journal. Call it before the first update.
        """
        if self._training is None or self._verification is None:
            return
        self._refuse_outdated_result(self.resumed)
        if self.resumed is not None:
            self._verification.check_conditions(self.resumed)
        if not (self.is_requested or self._training.is_extended):
            self.warn_of_old_result()
        self._verification.record_start(self.conditions, has_resumed=self.resumed is not None)

    def _refuse_outdated_result(self, resumed: Candidate | None) -> None:
        """Stops the replica if a resume that the script has not asked for would return an outdated result."""
        is_unrequested_resume = resumed is not None and not self.is_requested
        if is_unrequested_resume and self._verification is not None:
            self._verification.refuse_outdated_result()

    def warn_of_old_result(self) -> None:
        """Warns that nothing is trained, if a resubmitted run has resumed a finished training."""
        if self.resumed is None or self.is_restart:
            return
        if self._verification is not None:
            self._verification.warn_of_old_result(self.resumed)

    # Reporting

    def report(self, lacking: Sequence[str] = (), doubt: str = "") -> None:
        """Tells the log and the agent where the state has come from, what it lacks, or why that is unknown.

        With a `doubt`, the program may have loaded any state, so the report has no step.
        """
        resumed = self.resumed
        if resumed is None:
            return
        phase.note_start()
        restoring.note_resume()
        if os.environ.get("RANK", "0") == "0" and not doubt:
            print(f"slurm-ft: resuming from {describe(resumed)}", file=sys.stderr)
        if lacking:
            missing = ", ".join(dict.fromkeys(lacking))
            cost = "the result may differ from an undisturbed one"
            warn("state_lacks", f"the resume from {describe(resumed)} lacks {missing}, so {cost}")
        if doubt:
            warn("unverified", f"the resume from {describe(resumed)} is unverified: {doubt}")
        step = None if doubt else resumed.step
        is_whole = not lacking and not doubt
        progress.report_phase("healed" if is_whole else "resumed", source=resumed.source, step=step)

"""Checks with the journal that a resumed state belongs to this training, with this data and these settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from slurm_ft.train.notices import warn
from slurm_ft.train.recovery import conditions
from slurm_ft.train.recovery.candidate import DISK, Candidate, describe
from slurm_ft.train.recovery.conditions import Conditions
from slurm_ft.train.runtime import progress, refusal
from slurm_ft.train.world import results
from slurm_ft.train.world.identity import LENGTHS, changes

if TYPE_CHECKING:
    from slurm_ft.optional import JournaledTraining

DATA = ("the number of training examples", "the training data")
"""How the conditions of state/datasets.py begin."""
OTHER_DRAWS = "its start-up has drawn other random numbers, and its data cannot be compared"


class Verification:
    """The checks of one training's resume in one attempt. `is_forced` stands for --force-resume.

    A check that fails stops the replica. `Recovery` in resume.py decides when each applies.
    """

    def __init__(self, training: JournaledTraining, is_forced: bool) -> None:
        self._training = training
        self._is_forced = is_forced
        self._changes: list[str] = []
        self._redrawn: list[str] = []  # the changes that other random numbers may have caused

    def compare(self, recorded: Conditions, current: Conditions) -> None:
        """Notes how this attempt's data and settings differ from the recorded values, for the checks that follow."""
        self._changes = changes(recorded, current)
        if self._training.has_other_draws:
            data = {name: value for name, value in current.items() if name.startswith(DATA)}
            self._redrawn = changes(recorded, data) if data else [OTHER_DRAWS]

    def check_conditions(self, resumed: Candidate) -> None:
        """Stops a restart that would continue `resumed` with other data or settings."""
        training = self._training
        self._refuse_other_split(resumed)
        conditions.require_no(self._changes, describe(resumed), training.has_same_files)
        is_of_earlier_release = not training.entry.submission and training.entry.released_key
        if is_of_earlier_release and resumed.source != DISK:
            warn("unverified", f"{describe(resumed)} is from an earlier release, so its data is unverified")

    def _refuse_other_split(self, resumed: Candidate) -> None:
        """Stops the replica if other random numbers may have split the data differently than for `resumed`."""
        redrawn = self._redrawn
        if not redrawn:
            redrawn = _redrawn_since(resumed, self._training)
        if redrawn and not self._is_forced:  # not even a resubmission means another split
            refusal.refuse(
                f"{describe(resumed)} may be of another random split of the data: {redrawn[0]}",
                "seed the split of each training; with --force-resume, a resubmission goes on regardless",
            )

    def refuse_outdated_result(self) -> None:
        """Stops the replica if a resubmitted script would get a finished training's result despite a change.

        Without slurm-ft's resume, the script would train again. With the resume, it would save the old weights as its
        new result.
        """
        training = self._training
        if self._is_forced:
            return
        if not training.is_writer or not training.is_old_result:
            return
        if training.is_extended:
            _refuse_unless_only_longer(training)
            return
        found = [*_changes_since_success(training), *self._changes]
        if found:
            refusal.refuse(
                f"it has finished in an earlier job, and would return that result although {found[0]}",
                "use a new --run-dir to train it again, or add --force-resume to keep the result",
            )

    def warn_of_old_result(self, resumed: Candidate) -> None:
        """Warns that nothing is trained, if this training has finished in an earlier job.

        A run that has failed after its training is not refused, because the edit may be to what has failed.
        """
        if resumed.step == self._training.entry.finished:
            finished = f"this training has finished at step {resumed.step} in an earlier job, so nothing is trained"
            warn("nothing_to_train", f"{finished}, and no edit affects it; to train it again, use a new --run-dir")

    def record_start(self, current: dict[str, str], has_resumed: bool) -> None:
        """Reports the start of the training to the agent, and records it in the journal."""
        training = self._training
        starts_over = training.entry.has_started and not has_resumed
        is_repeated = training.may_be_repeated or training.entry.is_over or starts_over
        if training.is_writer:
            progress.report_training(is_repeated and not training.is_extended)
        self._changes = []
        self._redrawn = []
        training.start(current, has_resumed=has_resumed)


def _refuse_unless_only_longer(training: JournaledTraining) -> None:
    """Stops the replica if an extended training differs in a setting other than its length.

    More steps at another learning rate are a new experiment, which must not take over the old experiment's checkpoints.
    """
    settings = {name: value for name, value in training.identity.settings.items() if name not in LENGTHS}
    found = changes(training.entry.identity.settings, settings)
    if found:
        refusal.refuse(
            f"it has finished in an earlier job, and would continue that model for more steps although {found[0]}",
            "use a new --run-dir and output directory to train it again, or add --force-resume to continue",
        )


def _redrawn_since(resumed: Candidate, training: JournaledTraining) -> list[str]:
    """Returns how the data may have changed, if this training wrote `resumed` with other random numbers.

    Other random numbers make a finished training look new. But its script may still resume from its checkpoint.
    """
    new = training.identity
    for other in training.others:
        old = other.entry.identity
        has_written_it = any(each.path == resumed.path for each in other.entry.checkpoints)
        is_same_training = old.name == new.name and old.settings == new.settings
        if has_written_it and is_same_training and other.has_other_draws:
            return changes(old.data, new.data) if new.data else [OTHER_DRAWS]
    return []


def _changes_since_success(training: JournaledTraining) -> list[str]:
    """Returns what has changed, or may have, since the job in which the run succeeded."""
    success = training.submission.success
    assert success is not None
    if success.files is None:
        return ["its files were not pinned, and may have changed"]
    last_start = training.entry.submission_id
    has_ids = success.id and last_start
    if has_ids and last_start not in (success.id, *success.since):
        return ["the last job has skipped it, so its files may have changed"]
    old = training.entry.identity
    new = training.identity
    found = [f"{path} has changed" for path in results.changed_files(success.files)]
    found += changes(old.settings | old.data, new.settings | new.data)
    has_other_inputs = bool(old.inputs) and old.inputs != new.inputs  # an earlier release has recorded none
    has_other_command = success.command not in ("", training.submission.command)
    if has_other_inputs or has_other_command:
        found.append("its command or its environment has changed")
    return found

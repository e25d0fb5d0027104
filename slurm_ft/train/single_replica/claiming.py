"""Finds the journal's entry for a training that starts, by the rule of world/identity.py, and acts on a doubt.

Only rank 0 runs this. It needs only the standard library.

A finished training resumes at its last step, and makes no update unless it was paused. Only the last training's final
state is kept, so an earlier training resumes from its newest checkpoint. It is repeated in full if its best checkpoint
was overwritten or deleted. If a start from the beginning would overwrite the checkpoints of an interrupted training,
the run stops instead, unless it has `--force-resume`.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Collection, Sequence
from typing import NamedTuple

from slurm_ft import env
from slurm_ft.train.notices import warn
from slurm_ft.train.patches import observer
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.stopping import ending
from slurm_ft.train.single_replica import journal, migrations
from slurm_ft.train.single_replica.journal import JournaledTraining
from slurm_ft.train.world import volatile
from slurm_ft.train.world.identity import Identity, Known, Match, changes, digest, recognize
from slurm_ft.util import call_inputs
from slurm_ft.util.debug_log import debug

OWN_NAME = "give each training its own directory (output_dir, default_root_dir), or its own name in `keep`"


class TrainingStart(NamedTuple):
    """A training that is about to start.

    Attributes:
        name: Its directory or name, from which `identity.name` derives.
        directories: Those that the script has chosen for its checkpoints.
        seed: The seed of its process, or "".
        position: How many trainings that process has started before.
        is_unseeded: Whether torch still has the seed of its process. None if the framework has replaced it since.
    """

    name: str
    identity: Identity
    directories: Collection[str] = ()
    seed: str = ""
    position: int = 0
    is_unseeded: bool | None = False

    @property
    def draws(self) -> str:
        return f"{self.seed}.{self.position}"


def digest_name(name: str) -> str:
    """Returns `Identity.name`, as in earlier releases."""
    return hashlib.sha256(repr(volatile.mask(name)).encode()).hexdigest()[:12]


def claim(start: TrainingStart) -> JournaledTraining:
    """Returns the entry of the training, which may be new. It may stop the replica."""
    _ending.settle()
    known = journal.trainings()
    submission = journal.current_submission()
    for each in known:
        each.submission = submission
    usable = {each.folder.name: each for each in known if not each.entry.abandoned}
    described = [_known(each, start.identity, known) for each in usable.values()]
    match = _match_released(start, usable.values()) or recognize(start.identity, described)
    debug(f"identity: {match.key or 'a new training'}, with {len(usable)} known ({match.rule})")
    training = usable.get(match.key)
    waiting = [each for each in usable.values() if not each.is_claimed]
    started = [[each.folder.name, each.entry.trained_in] for each in usable.values() if each.is_claimed]
    predecessors = digest(started) if started else ""
    repeats_draws = any(_would_duplicate(start, each) for each in waiting if each is not training)
    if training is not None and _builds_on_new_result(training, start.identity, predecessors):
        _announce_new(start, [training], [], submission.force_resume)
        training.abandon()
        training = _begin(start, known)
    elif training is not None and training.has_lost_its_result:
        warn("result_lost", "training again, because the best checkpoint of this training was overwritten or deleted")
        training.abandon()
        place = training.entry.place
        training = _begin(start, known)
        training.entry.replaces = place
    elif training is None:
        _announce_new(start, waiting, [usable[key] for key in match.in_doubt], submission.force_resume)
        _warn_of_inherited_seeds(start, waiting)
        training = _begin(start, known)
    training.identity = start.identity
    training.draws = start.draws
    training.position = start.position
    for each in (training, *waiting):
        each.has_other_draws = _has_other_draws(each, start)
    training.repeats_draws = repeats_draws
    training.predecessors = predecessors
    training.submission = submission
    training.others = [each for each in known if each is not training]
    _move_on(training)
    training.claim()
    return training


def _known(training: JournaledTraining, new: Identity, known: Sequence[JournaledTraining]) -> Known:
    entry = training.entry
    # With --no-pin-files, any restart may bring an edit. But only the user's resubmission can rename a training.
    may_be_edited = not training.has_same_files and entry.identity.name == new.name
    return Known(
        training.folder.name,
        entry.identity,
        is_over=entry.is_over,
        is_claimed=training.is_claimed,
        is_resubmitted=training.is_resubmitted or may_be_edited,
        is_meant=training.is_old_result,
        may_be_skipped=entry.may_be_skipped or _was_passed_by(training, known),
        saved_weights=entry.saved_weights,
        is_unedited=_is_unedited(training),
    )


def _is_unedited(training: JournaledTraining) -> bool:
    submission = training.submission
    may_be_pickled = "SUBMITIT_EXECUTOR" in os.environ or bool(call_inputs.current())  # such code is not pinned
    return training.entry.submission_id in submission.same_as and not may_be_pickled and not submission.force_resume


def _was_passed_by(training: JournaledTraining, known: Sequence[JournaledTraining]) -> bool:
    """Returns whether this attempt has started a later training of the same name, and so has skipped this one."""
    started = (each.entry for each in known if each.is_claimed)
    named = (entry for entry in started if entry.identity.name == training.entry.identity.name)
    return any(entry.place > training.entry.place for entry in named)


def _builds_on_new_result(training: JournaledTraining, new: Identity, predecessors: str) -> bool:
    """Returns whether a resubmission has trained an earlier stage again, and so changed this one's initial weights."""
    has_other_weights = training.entry.identity.weights not in ("", new.weights) and not new.has_loaded
    recorded = training.entry.predecessors
    has_retrained = bool(recorded and predecessors) and recorded != predecessors
    return training.is_resubmitted and has_retrained and has_other_weights and not training.entry.is_over


def _match_released(start: TrainingStart, usable: Collection[JournaledTraining]) -> Match | None:
    waiting = [each for each in usable if each.entry.released_key and not each.is_claimed]
    keys = migrations.released_keys(start.name) if waiting else ()
    same_place = [each for each in waiting if each.entry.released_key in keys]
    same = [each for each in same_place if not changes(each.entry.conditions, start.identity.settings)]
    return Match(same[0].folder.name, rule="the key of an earlier release") if len(same) == 1 else None


def _begin(start: TrainingStart, known: Sequence[JournaledTraining]) -> JournaledTraining:
    training = journal.new_training(number=len(known))
    earlier = [each.entry for each in known if not each.is_claimed]
    was_run = any(entry.abandoned and entry.identity.name == start.identity.name for entry in earlier)
    # A restart whose first training is not the interrupted one may be repeating it under another name.
    is_first = len(earlier) == len(known)
    training.may_be_repeated = was_run or (is_first and not all(entry.is_over for entry in earlier))
    return training


def _announce_new(
    start: TrainingStart, waiting: Sequence[JournaledTraining], in_doubt: Sequence[JournaledTraining], is_forced: bool
) -> None:
    """Precedes a start from the beginning. `waiting` are the trainings that this attempt has not started."""
    new = start.identity
    interrupted = [each for each in waiting if not each.entry.is_over]
    for each in interrupted:
        if not is_forced and (directory := _shared_directory(each, start.directories)):
            refusal.refuse(
                f"{_difference(each, new, each in in_doubt)}, and a start from the beginning would overwrite its "
                f"checkpoints in {directory}",
                f"undo the change, seed a random split, or {OWN_NAME}; "
                "with --force-resume, a resubmission goes on regardless",
            )
    related = [each for each in waiting if each.entry.identity.name == new.name] or interrupted
    if in_doubt:
        why = "it cannot be told from the command's other trainings"
        warn("alike_trainings", f"this training starts from the beginning, because {why}: {OWN_NAME}")
    elif related and new.weights not in related[-1].entry.saved_weights:  # otherwise the script may be resuming
        why = f"{_difference(related[-1], new, False)}; the state of that one stays in {related[-1].folder}"
        warn("another_training", f"this training starts from the beginning, because {why}")
    for each in in_doubt:  # otherwise the next attempt would be in doubt about this training too
        each.abandon()


def _shared_directory(training: JournaledTraining, directories: Collection[str]) -> str:
    used = {os.path.dirname(each.path) for each in training.entry.usable_checkpoints()}
    real = set(map(os.path.realpath, used))
    return next((directory for directory in directories if os.path.realpath(directory) in real), "")


def _difference(earlier: JournaledTraining, new: Identity, is_in_doubt: bool) -> str:
    if is_in_doubt:
        return "this training cannot be told from an interrupted one"
    old = earlier.entry.identity
    found = changes(old.settings | old.data, new.settings | new.data)
    other = "its directory or name" if old.name != new.name else "its arguments or its initial weights"
    kind = "a finished" if earlier.entry.is_over else "the interrupted"
    return f"it differs from {kind} training ({found[0] if found else f'in {other}'})"


def _would_duplicate(start: TrainingStart, earlier: JournaledTraining) -> bool:
    """A loop that skips a finished training gives the next one its initial weights and its split."""
    new = start.identity
    old = earlier.entry.identity
    is_equal = old.inputs == new.inputs and not changes(old.settings | old.data, new.settings | new.data)
    return is_equal and _has_draws_of_finished(start, earlier)


def _has_draws_of_finished(start: TrainingStart, earlier: JournaledTraining) -> bool:
    entry = earlier.entry
    has_its_seed = bool(start.seed) and entry.draws.startswith(start.seed) and start.is_unseeded is not False
    has_its_weights = entry.identity.weights == start.identity.weights and not start.identity.has_loaded
    return entry.is_over and has_its_seed and has_its_weights


def _warn_of_inherited_seeds(start: TrainingStart, waiting: Sequence[JournaledTraining]) -> None:
    """Warns if the next process of a shell loop may have been taken for one that died after its training.

    It cannot get new seeds at its start, where it looks like the same process behind a wrapper that has changed a
    value. Nor can it fail now, because a loop without `set -e` would go on and leave this training out.
    """
    others = (each for each in waiting if each.entry.identity.inputs != start.identity.inputs)
    if any(_has_draws_of_finished(start, each) for each in others):
        warn(
            "inherited_seeds",
            "this training has the default seeds and initial weights of a finished one with other arguments. If they "
            "must be independent, as in an ensemble, set a different seed for each in the script",
        )


def _has_other_draws(training: JournaledTraining, start: TrainingStart) -> bool:
    entry = training.entry
    has_other_weights = not start.identity.has_loaded and start.identity.weights != entry.identity.weights
    return entry.draws not in ("", start.draws) and bool(start.is_unseeded or has_other_weights)


def _move_on(training: JournaledTraining) -> None:
    """Ends the trainings that this attempt has started before."""
    for other in training.others:
        # A process may keep several states at once, under different names.
        is_concurrent = other.entry.pid == os.getpid() and other.entry.identity.name != training.identity.name
        if other.is_claimed and not is_concurrent:
            other.supersede()


class _Ending:
    """Watches what a process does after a training without a name has finished.

    Once it has written a file, a loop may have noted the training as done. A restart would then skip it, and nothing
    would show that the next one is another. That is settled when the next one starts, or when the process succeeds.
    """

    def __init__(self) -> None:
        self._training: JournaledTraining | None = None

    def watch(self, training: JournaledTraining) -> None:
        self._training = training
        observer.before_write.subscribe(self._before_write)
        observer.before_save.subscribe(self._before_write)
        ending.succeeded.subscribe(self.settle)

    def _before_write(self, file: object, *_: object) -> None:
        path = os.path.abspath(observer.path_of(file) or os.devnull)
        own = (os.path.join(os.environ[name], "") for name in (env.RUN, env.JIT_DIR) if name in os.environ)
        if not path.startswith(("/dev/", "/proc/", *own)) and "__pycache__" not in path:
            self._note(may_be_skipped=True)

    def settle(self) -> None:
        self._note(may_be_skipped=False)
        self._training = None

    def _note(self, may_be_skipped: bool) -> None:
        observer.before_write.unsubscribe(self._before_write)
        observer.before_save.unsubscribe(self._before_write)
        if self._training is not None:
            with JournaledTraining(self._training.folder).changing() as entry:  # a later training may have changed it
                entry.may_be_skipped = may_be_skipped


_ending = _Ending()


def watch_ending(training: JournaledTraining) -> None:
    if training.is_writer and training.identity.name == digest_name(""):
        _ending.watch(training)

"""Decides which earlier training a new one is, also for processes and presets. Needs only the standard library.

A restart runs the command from its first line. The command may train several times, skip what it has finished, or take
new work from a queue. So a training is known by what it is given, never by its number or by the code that starts it.

Its *name* identifies it: its directory or the name in `keep`, dates aside. The other features only tell trainings of
one name apart. The first row that applies decides:

    the earlier trainings of this name                                          the new training is
    1  none has these settings and data                                         new, but see rows 6 and 7
    2  several have, and no other feature tells them apart                      in doubt
    3  the one that has them is running, or has run in this attempt             new
    4  it was interrupted                                                       that one
    5  it has finished, with these inputs, IDs and initial weights              that one, unless it may be skipped

    after a resubmission, which may change anything
    6  one is left, and was interrupted; or there is just one, and it is meant  that one, unless the change is to a
                                                                                setting in which the others differ
    7  none, but the run's only training was interrupted, and has these         that one
       settings or these inputs

Row 7 also applies in a chain's next job, if the settings and data are the same and each name has its own job's ID.
Rows 6 and 7 do not give an interrupted training other hyperparameters if the user is known to have changed nothing.
Then the script itself has chosen them, as a search does for its next trial.

A training in doubt starts from the beginning. That repeats work. Trainings that differ only in their code can
still be confused: see docs/restarts.md#which-training-it-is.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

LENGTHS = ("max_steps", "num_train_epochs", "max_epochs")
"""The settings that say how long a training is."""


def digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


@dataclass(frozen=True)
class Identity:
    """What a training is given. The field names are stored.

    Attributes:
        name: A digest of its directory or name, without dates and random IDs (volatile.py).
        settings: Its model and hyperparameters, by a name for messages. A value that starts with `#` is a digest.
        data: The same for its data, as far as that is known at its start.
        inputs: A digest of each argument, and of each environment variable that the script names, without dates.
        dates: A digest of the name and the arguments with their dates.
        ids: The hexadecimal IDs in its name, which may be random or a hash of its config. None in older entries.
        weights: A digest of a sample of the weights at its start.
        stage: How often this process has trained the same model before.
        has_loaded: Whether the script has loaded a checkpoint by itself, so that `weights` are not the initial ones.
        aliases: What `name` would be if a number in it were the job's ID. A short one could also be a fold or a seed.
        ranks: The number of ranks in all replicas, by which a script may scale its hyperparameters. 0 in older entries.
    """

    name: str
    settings: dict[str, str] = field(default_factory=dict)
    data: dict[str, str] = field(default_factory=dict)
    inputs: list[str] = field(default_factory=list)
    dates: str = ""
    weights: str = ""
    stage: int = 0
    has_loaded: bool = False
    ids: list[str] | None = None
    aliases: list[str] = field(default_factory=list)
    ranks: int = 0


class Known(NamedTuple):
    """An earlier training.

    Attributes:
        key: Names it for the caller.
        is_over: Whether it has finished, or the command has gone on to the next one.
        is_claimed: Whether this attempt has started it.
        is_resubmitted: Whether the user has submitted the run again since it last started.
        is_meant: Whether a resubmission that changes it still means this training, although it is over.
        may_be_skipped: Whether the next training would look the same, and the command may have noted this one as done.
        is_unedited: Whether the command and its files are known to be the same as when it last started.
        saved_weights: `Identity.weights` for each checkpoint that its script has written.
    """

    key: str
    identity: Identity
    is_over: bool = False
    is_claimed: bool = False
    is_resubmitted: bool = False
    is_meant: bool = False
    may_be_skipped: bool = False
    saved_weights: Collection[str] = ()
    is_unedited: bool = False


@dataclass(frozen=True)
class Match:
    """The result of `recognize`.

    `key` is the key of the recognized training, or "". `in_doubt` has the keys of the trainings that cannot be told
    from the new training.
    """

    key: str = ""
    in_doubt: Collection[str] = ()
    rule: str = field(default="", compare=False)  # the row that has decided, for the log


def recognize(new: Identity, known: Sequence[Known]) -> Match:
    """Returns which of the `known` trainings `new` is, by the table in the module's docstring."""
    named = [each for each in known if each.identity.name == new.name]
    alike = _tell_apart(new, [each for each in named if _has_same_settings(each, new)])
    waiting = [each for each in alike if not each.is_claimed]
    possible = [each for each in waiting if _could_be(each, new)]
    if len(waiting) == 1 and possible:
        (only,) = waiting
        if not only.is_over:
            # With the others of its kind behind it, this attempt has come back to the interrupted training.
            return Match(only.key, rule="row 4: it was interrupted")
        if len(alike) == 1 and not _may_be_skipped(only, new):
            return Match(only.key, rule="row 5: it has finished")
    meant = _meant_by_later_job(new, named, known)
    if meant is not None:
        row = 6 if named else 7
        return Match(meant.key, rule=f"row {row}: a later job continues it")
    has_interrupted = any(not each.is_over for each in waiting)
    is_among_several = len(waiting) > 1 and has_interrupted
    is_ambiguous = possible or is_among_several
    if is_ambiguous:
        rule = "row 2: several are alike" if len(alike) > 1 else "row 5: the finished one may have been skipped"
        return Match(in_doubt=[each.key for each in waiting], rule=rule)
    if any(not changes(each.identity.data, new.data) for each in waiting):
        return Match(rule="row 5: the finished one had other inputs, IDs or initial weights")
    if alike and not waiting:
        return Match(rule="row 3: its like has already run in this attempt")
    return Match(rule="row 1: none has this name, these settings and this data")


def changes(before: Mapping[str, str], now: Mapping[str, str]) -> list[str]:
    """Describes the settings or data that differ. Only what both sides know is compared."""
    descriptions = []
    for name, value in now.items():
        if name not in before or before[name] == value:
            continue
        if value.startswith("#"):  # a digest would tell the user nothing
            descriptions.append(f"{name} has changed")
        else:
            descriptions.append(f"{name} was {before[name]} and is {value}")
    return descriptions


def is_longer(new: Identity, old: Identity) -> bool:
    """Returns whether `new` has more steps or epochs."""

    def length(identity: Identity, name: str) -> float:
        value = identity.settings.get(name, "None")
        return 0.0 if value == "None" else float(value)

    ignored = "num_train_epochs" if length(new, "max_steps") > 0 else ""  # as by Trainer
    return any(length(new, name) > length(old, name) > 0 for name in LENGTHS if name != ignored)


def _has_same_settings(known: Known, new: Identity) -> bool:
    ignored = LENGTHS if known.is_resubmitted else ()
    compared = {name: value for name, value in new.settings.items() if name not in ignored}
    return not changes(known.identity.settings, compared)


def _tell_apart(new: Identity, alike: list[Known]) -> list[Known]:
    """Returns the trainings that are still like `new` once its other features are considered.

    Initial weights are no such feature. If a command skips a training, the next one draws its random numbers.
    """
    features: list[Callable[[Known], bool]] = [
        lambda each: not changes(each.identity.settings, new.settings),
        lambda each: each.identity.inputs == new.inputs,
        lambda each: set(each.identity.inputs) <= set(new.inputs),  # a wrapper has added a flag to resume
        lambda each: each.identity.dates == new.dates,
        lambda each: each.identity.stage == new.stage,
        lambda each: new.has_loaded and new.weights in (each.identity.weights, *each.saved_weights),
    ]
    for has_feature in features:
        matching = [each for each in alike if has_feature(each)]
        if matching:  # any feature may be new in each attempt, and then says nothing
            alike = matching
    # Trainings with different initial weights continue one sequence of random numbers, which may also split the data.
    is_data_chosen = len({each.identity.weights for each in alike}) == 1
    if not is_data_chosen:
        return alike
    return [each for each in alike if not changes(each.identity.data, new.data)]


def _could_be(known: Known, new: Identity) -> bool:
    """Returns whether `new` may be the `known` training, given that their names and settings match.

    A restart must come back to an interrupted training, so the same data suffices. A finished training looks much like
    the next training of a sweep, so it must be extended, or have the same inputs, weights and IDs.
    """
    old = known.identity
    if changes(old.data, new.data):
        return False
    is_extended = known.is_resubmitted and is_longer(new, old)
    if not known.is_over or is_extended:
        return True
    has_same_weights = new.has_loaded or old.weights == new.weights
    has_same_ids = old.ids in (None, new.ids)
    return old.inputs == new.inputs and has_same_weights and has_same_ids


def _may_be_skipped(known: Known, new: Identity) -> bool:
    return known.may_be_skipped and not new.has_loaded


def _meant_by_later_job(new: Identity, named: Sequence[Known], known: Sequence[Known]) -> Known | None:
    """Returns the training that a resubmission or a chain's next job continues despite changes (rows 6 and 7)."""
    candidates = named if named else known
    left = [each for each in candidates if not each.is_claimed]
    if len(left) != 1:
        return None
    (only,) = left
    is_later_job = only.is_resubmitted or _has_other_job_id(only.identity, new)
    if not is_later_job or _is_next_trial(new, only):
        return None
    is_continued = _continues_namesake(new, only, named) if named else _continues_renamed(new, only, known)
    return only if is_continued else None


def _continues_namesake(new: Identity, only: Known, named: Sequence[Known]) -> bool:
    """Returns whether row 6 applies. `only` is the one training of this name that is left."""
    if _changes_swept_setting(new, only.identity, named):
        return False
    is_meant = len(named) == 1 and (only.is_meant or is_longer(new, only.identity))
    return is_meant or not only.is_over


def _continues_renamed(new: Identity, only: Known, known: Sequence[Known]) -> bool:
    """Returns whether row 7 applies. `only` is the one training that is left, and has another name."""
    if len(known) > 1 or only.is_over:
        return False
    return only.identity.inputs == new.inputs or _has_same_settings(only, new)


def _is_next_trial(new: Identity, known: Known) -> bool:
    """Returns whether the script itself has chosen other settings than those of an interrupted training.

    It has if the command, its pinned files, the training's `inputs` and the number of ranks are all unchanged.
    `--force-resume` turns this off.
    """
    if known.is_over or not known.is_unedited:
        return False
    old = known.identity
    has_same_ranks = new.ranks > 0 and old.ranks == new.ranks
    is_given_the_same = has_same_ranks and old.inputs == new.inputs
    return is_given_the_same and not _has_same_settings(known, new)


def _has_other_job_id(old: Identity, new: Identity) -> bool:
    """Returns whether the two differ only in that each name has the ID of its own job."""
    is_renamed = old.name != new.name and not set(old.aliases).isdisjoint(new.aliases)
    return is_renamed and not changes(old.settings | old.data, new.settings | new.data)


def _changes_swept_setting(new: Identity, old: Identity, named: Sequence[Known]) -> bool:
    """Returns whether `new` changes a setting in which the trainings of its name differ.

    A new value of such a setting may be one more training of a sweep.
    """
    peers = [each.identity.settings for each in named if each.identity.stage == old.stage]
    changed = (name for name, value in new.settings.items() if old.settings.get(name, value) != value)
    return any(len({settings.get(name) for settings in peers}) > 1 for name in changed if name not in LENGTHS)

"""The journal of a replica's trainings, across its processes, attempts and jobs. Needs only the standard library.

Each training has a private folder. Its notes say what the training is (identity.py), how far it has come, and where its
ordinary checkpoints are. Its just-in-time checkpoints are in the same folder, so no other training can find them.
"""

from __future__ import annotations

import json
import os
import secrets
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder.jit_files import SPARE_FOLDER, TRAINING_NOTES
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.identity import Identity, Known, recognize, resembles
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.session import session_id
from slurm_ft.util import private
from slurm_ft.util.storage import retry


class Training:
    """One training in the journal. All ranks hold the same notes, and only rank 0 writes them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.notes = read_json(folder / TRAINING_NOTES)
        self.is_new = not self.notes
        self.is_writer = True
        self.others: list[Training] = []
        """The run's other trainings, oldest first, as they were when this one began."""
        self.hosts = [os.environ.get(env.HOST, "")]
        """The node of each rank."""
        self.token = secrets.token_hex(4)
        """Keeps apart the states that two attempts have at the same step."""

    def note(self, **fields: Any) -> None:
        """Returns once the fields are on disk."""
        fields = json.loads(json.dumps(fields))  # as the next attempt reads them
        if fields.items() <= self.notes.items():
            return
        self.notes |= fields
        if not self.is_writer:
            return
        try:
            private.make_folder(self.folder)
            private.write(self.folder / TRAINING_NOTES, json.dumps(self.notes), sync=True)
        except OSError as error:
            warn("jit_folder", f"cannot write to {self.folder} ({error.strerror}), so a restart may lose work")

    @property
    def places(self) -> list[Path]:
        """The folders that can take its just-in-time checkpoints, in order of preference."""
        return [self.folder, *map(Path, self.notes.get("spare_places", ()))]

    def add_places(self, output_dir: str) -> None:
        """Notes where checkpoints go if the folder cannot take them: into the run folder, or the script's output."""
        run = os.environ.get(env.RUN)
        spare = [RunPaths(run).jit / self.folder.parent.name] if run else []
        spare += [Path(output_dir, SPARE_FOLDER)] if output_dir else []
        places = dict.fromkeys([*self.places, *(parent / self.folder.name for parent in spare)])
        self.note(spare_places=[str(place) for place in places if place != self.folder])

    @property
    def number(self) -> int:
        """Unique within the replica."""
        return int(self.notes.get("number", 0))

    @property
    def is_finished(self) -> bool:
        return self.notes.get("finished") is not None

    @property
    def is_claimed(self) -> bool:
        """Whether a process of this attempt has started it."""
        return bool(self.notes.get("attempt") == current_attempt())

    @property
    def conditions(self) -> dict[str, str]:
        return dict(self.notes.get("conditions", {}))

    @property
    def has_started_in_this_submission(self) -> bool:
        """Whether an earlier attempt has come as far as training, and the user has done nothing since."""
        return bool(self.notes.get("started_in") == _submission())

    @property
    def has_same_files(self) -> bool:
        """Like `has_started_in_this_submission`, but False if restarts are meant to pick up edits."""
        return bool(self.notes.get("conditions_of") == os.environ.get(env.SUBMISSION, ""))

    def note_start(self, conditions: dict[str, str]) -> None:
        self.note(started_in=_submission(), conditions=conditions, conditions_of=os.environ.get(env.SUBMISSION, ""))

    def release(self) -> None:
        """Lets a later process of this attempt continue the training."""
        self.note(attempt=None)

    @property
    def has_lost_its_result(self) -> bool:
        """Whether a file that its end needs, such as the best model, now belongs to another training or is gone."""
        is_gone = any("://" not in path and not os.path.exists(path) for path in self.notes.get("needs", ()))
        is_repeated = self.is_finished and self.has_started_in_this_submission
        return bool(self.notes.get("overwritten")) or (is_repeated and is_gone)


def current_attempt() -> list[Any]:
    """Returns the session's ID and the attempt's number."""
    return [session_id(Path(os.environ.get(env.RUN, ""))), int(os.environ.get(env.ATTEMPT, "1"))]


def _submission() -> str:
    return os.environ.get(env.SUBMISSION, "").partition(".")[0]  # with --no-pin-files, the attempt follows


def _root() -> Path:
    return Path(os.environ[env.JIT_DIR], os.environ.get(env.REPLICA, "0"))


def trainings() -> list[Training]:
    """Returns the replica's trainings in the order in which its command starts them."""
    found = (Training(notes.parent) for notes in _root().glob(f"*/{TRAINING_NOTES}"))
    return sorted(found, key=lambda training: training.notes.get("order", 0))


def claim(identity: Identity, released_key: str) -> Training:
    """Returns the training that the caller starts, which may be new. Only rank 0 calls this."""
    known = trainings()
    training = _recognize(identity, released_key, known)
    order = len(known)
    if training is not None and training.has_lost_its_result:
        warn("result_lost", "training again, because the best checkpoint of this training was overwritten or deleted")
        order = training.notes.get("order", 0)
        training.note(abandoned=True)
        training = None
    if training is None:
        training = Training(_root() / secrets.token_hex(6))
        training.notes |= {"number": len(known), "order": order}
    training.others = sorted((other for other in known if other is not training), key=lambda other: other.number)
    for other in training.others:
        # A process may keep several states at once, under different names.
        is_concurrent = other.notes.get("pid") == os.getpid() and _as_known(other).identity.name != identity.name
        if other.is_claimed and not is_concurrent:
            other.note(superseded=True)
    training.note(identity=identity._asdict(), attempt=current_attempt(), submission=_submission(), pid=os.getpid())
    return training


def _recognize(identity: Identity, released_key: str, known: list[Training]) -> Training | None:
    usable = [each for each in known if not (each.notes.get("abandoned") or each.notes.get("ambiguous"))]
    waiting = [each for each in usable if not each.is_claimed]
    is_only = len(usable) == 1
    for each in waiting:
        is_from_release = "identity" not in each.notes
        if is_from_release and (each.notes.get("key") == released_key or (is_only and not each.is_finished)):
            return each
    waiting = [each for each in waiting if "identity" in each.notes]
    index = recognize(identity, [_as_known(each) for each in waiting], is_only)
    if index is not None:
        return waiting[index]
    if interrupted := next((each for each in waiting if not _as_known(each).is_over), None):
        old = _as_known(interrupted).identity
        takes_its_place = is_only and (old.name, old.iteration) == (identity.name, identity.iteration)
        if takes_its_place and interrupted.has_started_in_this_submission and interrupted.has_same_files:
            refusal.refuse(
                "the restarted program differs from the interrupted one in its arguments, and in its seed or settings",
                "undo what has changed them, or resubmit the run to accept it: the checkpoints on disk are unchanged",
            )
        warn(
            "another_training",
            "this training starts from the beginning, because it differs from the one that was interrupted in its "
            f"directory, arguments or settings; the state of that one stays in {interrupted.folder}",
        )
    elif any(resembles(identity, _as_known(each).identity) for each in waiting):
        warn(
            "another_training",
            "this training starts from the beginning, because it differs from a finished one in its directory, seed or "
            "settings",
        )
    return None


def _as_known(training: Training) -> Known:
    notes = training.notes
    is_over = training.is_finished or bool(notes.get("superseded"))
    return Known(Identity(**notes["identity"]), is_over, notes["submission"] == _submission())


def read_json(path: Path) -> dict[str, Any]:
    """Returns {} for a missing or corrupt file. Other errors propagate, because training would start over."""
    try:
        return dict(json.loads(retry(path.read_bytes)))
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return {}

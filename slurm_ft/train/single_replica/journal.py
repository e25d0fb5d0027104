"""The journal of a replica's trainings, across its processes, attempts and jobs. Needs only the standard library.

Each training has a private folder. Its entry says what the training is, how far it has come, and where its ordinary
checkpoints are. Its just-in-time checkpoints are in the same folder, so no other training can find them.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.run_folder.jit_files import SPARE_FOLDER, TRAINING_NOTES
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.submission import Submission, read_submission
from slurm_ft.train.notices import warn
from slurm_ft.train.recovery.candidate import Candidate
from slurm_ft.train.runtime.session import session_id
from slurm_ft.train.single_replica import migrations
from slurm_ft.train.world.identity import Identity, is_longer
from slurm_ft.util import lookup, private, secrets
from slurm_ft.util.coherence import read_shared, refreshed
from slurm_ft.util.debug_log import debug
from slurm_ft.util.storage import retry

FORMAT = 2
OUTDATED = "outdated"
"""An empty file beside an entry whose last change could not be written. A full disk still takes an empty file."""


class SavedCheckpoint(NamedTuple):
    """An ordinary checkpoint from which training can resume."""

    step: int
    path: str


class Begun(NamedTuple):
    """A write of an ordinary checkpoint. `before` is the time of what was at that path, if anything."""

    step: int
    path: str
    before: int | None


@dataclass
class JournalEntry:
    """What the journal knows of one training. The field names are stored, and a new field needs a default."""

    # Which training it is
    identity: Identity = field(default_factory=lambda: Identity(""))
    """As at its first start in the latest submission."""
    number: int = 0
    """Unique within the replica, in the order of the first starts."""
    replaces: int | None = None
    """The place of the training whose lost result it repeats."""
    draws: str = ""
    """Says which random numbers its start-up has drawn: the process's seed, and how many trainings came before."""
    predecessors: str = ""
    """A digest of the trainings that preceded it at its last start, and of the submissions that had trained them."""
    conditions: dict[str, str] = field(default_factory=dict)
    """Its data and settings just before its first update, when more is known of them than in `identity`."""
    data_varies: bool = False
    frozen: dict[str, list[int]] | None = None
    """The fingerprint of the frozen weights, which slurm-ft's own copies omit."""
    released_key: str = ""
    """Identifies an entry of an earlier release, until it starts again (migrations.py)."""

    # How far it has come
    attempt: list[Any] | None = None
    """The last attempt that has claimed it."""
    pid: int = 0
    """The process of that attempt in which it is running, or 0."""
    submission: str = ""
    """SLURM_FT_SUBMISSION at its last start."""
    trained_in: str = ""
    """The ID of the submission that has made its last update."""
    has_started: bool = False
    interrupted: bool = False
    """Whether its state was saved after a SIGTERM, whose handler may have told the loop to stop."""
    turn: int = 0
    """`Submission.turn` at its last start."""
    continued_at: int = 0
    """The step from which a later job has continued it. A stop that is stored with a state up to there is void."""
    paused_at: int | None = None
    """That step, if its loop had ended there."""
    finished: int | None = None
    """Its last step, once it has finished."""
    ended_before_update: bool = False
    """Whether a `keep` loop has finished within a step, so that a resume comes to the same test for its end."""
    left_after: int | None = None
    """The step behind which a `keep` loop has come to a `break`, until its next update."""
    superseded: bool = False
    """Whether the command has gone on to another training, as after an exception that it has caught."""
    may_be_skipped: bool = False
    """See `identity.Known`."""
    abandoned: bool = False
    """Whether another entry has taken its place."""

    # Where its states are
    origin: Candidate | None = None
    """The checkpoint from which the script has asked to start."""
    checkpoints: list[SavedCheckpoint] = field(default_factory=list)
    """In the order in which they were written. After a rollback, that is not the order of the steps."""
    lacks_checkpoints: bool = False
    """Whether newer ones may exist, because a change of this entry was lost. It holds until the next checkpoint."""
    begun: list[Begun] = field(default_factory=list)
    rejected: list[str] = field(default_factory=list)
    saved_weights: list[str] = field(default_factory=list)
    """See `identity.Known`."""
    needs: list[str] = field(default_factory=list)
    """The checkpoints that the script loads at the end, such as the best model."""
    overwritten: bool = False
    """Whether another training has overwritten one of those."""
    spare_places: list[str] = field(default_factory=list)
    keeper_name: str | None = None
    holds_snapshots: bool = False
    """Whether the keepers may have memory for its snapshots."""
    snapshot_seconds: list[Any] | None = None
    """A session's ID, and how long a snapshot has taken in it."""
    has_copies: bool = True
    """False once slurm-ft's own copies of its final state have been deleted."""

    # What the adapters continue
    hook_problem: str = ""
    state_problem: str = ""
    """Why just-in-time checkpoints and snapshots cannot be exact, although the hooks work."""
    unsaved: list[str] = field(default_factory=list)
    """The attributes of callbacks that have held a copy of the weights, which no state has."""
    outputs: dict[str, str] = field(default_factory=dict)
    """Its directories by their role (adapters/checkpoint_files.py)."""
    patterns: dict[str, str] = field(default_factory=dict)
    directories: list[str] | None = None
    """Those that Lightning has chosen for its checkpoints. None until Lightning's `setup` has run."""
    logging_in: list[Any] | None = None
    """The last attempt that has opened its CSV logs."""
    format: int = FORMAT

    @staticmethod
    def read(folder: Path) -> JournalEntry | None:
        """Returns None for a missing or corrupt file. Other errors propagate, because training would start over."""
        try:
            stored = dict(json.loads(retry(read_shared, folder / TRAINING_NOTES)))
        except (FileNotFoundError, NotADirectoryError, ValueError) as error:
            debug(f"the journal has no entry for {folder.name}: {error!r}")
            return None
        if "format" not in stored:
            stored = migrations.upgrade_entry(stored)
        entry = JournalEntry(
            **{each.name: stored[each.name] for each in dataclasses.fields(JournalEntry) if each.name in stored}
        )
        entry.identity = Identity(**stored["identity"])
        entry.origin = Candidate(*entry.origin) if entry.origin else None
        entry.checkpoints = [SavedCheckpoint(*each) for each in entry.checkpoints]
        entry.begun = [Begun(*each) for each in entry.begun]
        return entry

    @property
    def is_over(self) -> bool:
        return self.finished is not None or self.superseded

    @property
    def place(self) -> int:
        """Where it is among the trainings of the command."""
        return self.number if self.replaces is None else self.replaces

    @property
    def submission_id(self) -> str:
        return self.submission.partition(".")[0]

    def usable_checkpoints(self) -> list[SavedCheckpoint]:
        """Returns the checkpoints that are files, still exist and were not rejected, with the last written first."""
        listed = (each for each in reversed(self.checkpoints) if each.path not in self.rejected)
        return [each for each in listed if "://" in each.path or os.path.exists(refreshed(each.path))]


class JournaledTraining:
    """One training in one attempt. All ranks hold the same entry and make the same changes. Only rank 0 writes."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        stored = JournalEntry.read(folder)
        self.entry = stored or JournalEntry()
        self.is_new = stored is None
        self.entry.lacks_checkpoints |= os.path.exists(folder / OUTDATED)
        self.is_writer = True
        self.identity = self.entry.identity
        """What it is given in this attempt."""
        self.draws = ""
        """`JournalEntry.draws` in this attempt."""
        self.position = 0
        """How many trainings this process has started before."""
        self.predecessors = ""
        """`JournalEntry.predecessors` in this attempt."""
        self.has_other_draws = False
        """Whether this attempt's start-up has drawn other random numbers than the one whose state it resumes."""
        self.repeats_draws = False
        """Whether a start from the beginning would duplicate a finished training, because of the repeated seeds."""
        self.may_be_repeated = False
        """Whether this is a new entry for what an earlier attempt may have trained already."""
        self.submission = Submission()
        self.others: list[JournaledTraining] = []
        """The run's other trainings, oldest first, as they were when this one began."""
        self.hosts = [os.environ.get(env.HOST, "")]
        """The node of each rank."""
        self.token = secrets.token_hex(4)
        """Keeps apart the states that two attempts have at the same step."""

    @contextlib.contextmanager
    def changing(self) -> Iterator[JournalEntry]:
        """Yields the entry. At the end of the block, any changes to it are on disk."""
        before = self._encode()
        yield self.entry
        text = self._encode()
        if text == before or not self.is_writer:
            return
        try:
            private.make_folder(self.folder)
            private.write(self.folder / TRAINING_NOTES, text, sync=True)
            (self.folder / OUTDATED).unlink(missing_ok=True)
        except OSError as error:
            warn("jit_folder", f"cannot write to {self.folder} ({error.strerror}), so a restart may lose work")
            with contextlib.suppress(OSError):
                (self.folder / OUTDATED).touch(private.FILE_MODE)

    def _encode(self) -> str:
        return json.dumps(vars(self.entry), default=vars)

    # Transitions

    def claim(self) -> None:
        """Keeps the later trainings of this attempt from being taken for this one."""
        with self.changing() as entry:
            entry.attempt = current_attempt()
            entry.pid = os.getpid()
            if self.is_new:
                entry.identity = self.identity
                entry.submission = _submission()

    def release(self) -> None:
        """Lets a later process of this attempt continue the training."""
        with self.changing() as entry:
            entry.attempt = None

    def start(self, conditions: dict[str, str], has_resumed: bool) -> None:
        """Follows the verification, so a job that is refused leaves the entry as it was."""
        with self.changing() as entry:
            if self.is_extended or not has_resumed:
                entry.finished = None
            is_renamed = entry.identity.name != self.identity.name
            if not (has_resumed and self.has_same_files and entry.has_started) or entry.released_key or is_renamed:
                entry.identity = self.identity
                entry.draws = self.draws
            entry.released_key = ""
            entry.predecessors = self.predecessors
            entry.conditions = conditions
            entry.submission = _submission()
            entry.turn = self.submission.turn
            entry.has_started = True

    def note_update(self) -> None:
        """Follows each update. Only the first of an attempt, or the first after a `break`, can change anything."""
        if self.entry.is_over or self.entry.left_after is not None or self.entry.trained_in != _submission_id():
            with self.changing() as entry:
                entry.finished = None
                entry.left_after = None
                entry.superseded = False
                entry.may_be_skipped = False
                entry.has_copies = True
                entry.trained_in = _submission_id()

    def finish(self, step: int, before_update: bool = False) -> None:
        with self.changing() as entry:
            entry.finished = step
            entry.ended_before_update = before_update
            entry.pid = 0

    def note_continuation(self, step: int) -> None:
        """Keeps the restarts that come back to this step from stopping there."""
        with self.changing() as entry:
            entry.continued_at = step
            if entry.finished == step:
                entry.paused_at = step

    def allow_another_job(self) -> None:
        """Keeps a requeued job from skipping the run as finished (head/skipping.py)."""
        if self.is_writer:
            with contextlib.suppress(OSError):
                RunPaths(os.environ[env.RUN]).paused.touch()

    def supersede(self) -> None:
        with self.changing() as entry:
            entry.superseded = True
            entry.pid = 0

    def abandon(self) -> None:
        with self.changing() as entry:
            entry.abandoned = True

    def add_places(self, output_dir: str) -> None:
        """Notes where checkpoints go if the folder cannot take them: into the run folder, or the script's output."""
        run = os.environ.get(env.RUN)
        spare = [RunPaths(run).jit / self.folder.parent.name] if run else []
        spare += [Path(output_dir, SPARE_FOLDER)] if output_dir else []
        places = dict.fromkeys([*self.places, *(parent / self.folder.name for parent in spare)])
        with self.changing() as entry:
            entry.spare_places = [str(place) for place in places if place != self.folder]

    # Questions

    @property
    def places(self) -> list[Path]:
        """The folders that can take its just-in-time checkpoints, in order of preference."""
        return [self.folder, *map(Path, self.entry.spare_places)]

    @property
    def is_claimed(self) -> bool:
        """Whether a process of this attempt has started it."""
        return self.entry.attempt == current_attempt()

    @property
    def is_running(self) -> bool:
        return self.is_claimed and bool(self.entry.pid)

    @property
    def is_restarted(self) -> bool:
        """Whether an earlier attempt has come as far as training, and the user has done nothing since."""
        return self.entry.has_started and not self.is_resubmitted

    @property
    def is_resubmitted(self) -> bool:
        """Whether the user has submitted the run again since it last started."""
        return self.entry.submission_id != _submission_id()

    @property
    def is_in_next_job(self) -> bool:
        """Whether a later job has come to it, other than to recover or on its way to the interrupted training."""
        is_on_the_way = self.entry.superseded and not self.is_old_result
        return self.entry.turn != self.submission.turn and not is_on_the_way

    @property
    def has_same_files(self) -> bool:
        """False after a resubmission, and in each restart with `--no-pin-files`."""
        return self.entry.submission == _submission()

    @property
    def is_extended(self) -> bool:
        return is_longer(self.identity, self.entry.identity)

    @property
    def is_old_result(self) -> bool:
        """Whether it belongs to a run that has ended with exit code 0, and that the user has submitted again."""
        success = self.submission.success
        return success is not None and self.entry.is_over and self.entry.trained_in not in success.since

    @property
    def has_lost_its_result(self) -> bool:
        """Whether a file that its end needs, such as the best model, now belongs to another training or is gone."""
        entry = self.entry
        is_gone = any("://" not in path and not os.path.exists(refreshed(path)) for path in entry.needs)
        return entry.overwritten or (is_gone and entry.finished is not None and self.is_restarted)


def current_attempt() -> list[Any]:
    """Returns the session's ID and the attempt's number."""
    return [session_id(Path(os.environ.get(env.RUN, ""))), int(os.environ.get(env.ATTEMPT, "1"))]


def current_submission() -> Submission:
    run = os.environ.get(env.RUN)
    return retry(read_submission, RunPaths(run)) if run else Submission()


def _submission() -> str:
    return os.environ.get(env.SUBMISSION, "")


def _submission_id() -> str:
    return _submission().partition(".")[0]  # with --no-pin-files, the attempt follows


def _root() -> Path:
    return Path(os.environ[env.JIT_DIR], os.environ.get(env.REPLICA, "0"))


def trainings() -> list[JournaledTraining]:
    """Returns the replica's trainings, oldest first."""
    found = (JournaledTraining(notes.parent) for notes in lookup.glob(_root(), f"*/{TRAINING_NOTES}"))
    return sorted(found, key=lambda training: training.entry.number)


def new_training(number: int) -> JournaledTraining:
    """Returns a training that is not on disk yet."""
    training = JournaledTraining(_root() / secrets.token_hex(6))
    training.entry.number = number
    return training

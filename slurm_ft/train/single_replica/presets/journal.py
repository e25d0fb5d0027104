"""Records which checkpoints a replica's program has begun and completed.

    preset/<replica>/
        journal            one line for each new or changed record; the last line of an ID counts
        files/<id>.json    the files of a complete or resumed checkpoint
        states/<id>.json   the fingerprints of rank 0's state when it began a checkpoint (verification.py)
        kept/<id>/         hard links to the files of the newest one
        exits/<id>.<rank>  exists once that rank's program has succeeded

Only rank 0 writes the journal, so it needs no lock. A checkpoint that it does not list belongs to another run.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from slurm_ft.util import lookup, private
from slurm_ft.util.coherence import open_for_writing, open_shared, read_shared, refreshed
from slurm_ft.util.debug_log import suppress_logged
from slurm_ft.util.storage import retry

FOLDER = "preset"


def _new_id() -> str:
    return os.urandom(8).hex()


@dataclass
class ProcessStart:
    """One Python process of rank 0's command. The processes of the other ranks follow its decisions.

    Attributes:
        attempt: The attempt's number.
        program: Its script or module.
        ranks: Its WORLD_SIZE, which tells a launcher's ranks from the process that has started the launcher.
        command: A digest of its arguments, without dates and generated IDs.
        exact_command: A digest with them.
        training: The same for all processes that continue each other's checkpoints.
        resumes: The ID of the checkpoint that it is to load, or ''.
        outcome: FINISHED or UNFINISHED, once its program has exited with code 0.
        rehearsed: Whether it has been ended for `--rehearse`.
        has_trained: Whether it has made an update, after the verdict on any resume.
    """

    attempt: str
    program: str
    ranks: int
    command: str = ""
    exact_command: str = ""
    training: str = ""
    resumes: str = ""
    outcome: str = ""
    id: str = field(default_factory=_new_id)
    rehearsed: bool = False
    has_trained: bool = False


FINISHED = "finished"
UNFINISHED = "unfinished"


@dataclass
class ObservedCheckpoint:
    """One write of a checkpoint.

    Attributes:
        training: See `ProcessStart`.
        path: The absolute path of its file or directory.
        values: The values of the pattern's placeholders.
        step: The training steps that it contains.
        ranks: How many ranks may write it.
        stale: The stamps (files.py) of the files that would prove it complete, but are from an earlier write.
        tracker: What the tracker said when the write began or, if it is complete, afterwards. None if there was none.
        state: BEGUN, COMPLETE, SYNCED once it would survive a crash of the node, or DISCARDED.
        kept: The directory with the hard links to its files, or ''.
        ends_phase: Whether the next update was that of a new optimizer, as in the next fold or phase.
        was_ignored: Whether the program has started from another state although this one was in place (resume.py).
        moved_to: Where it was last set aside although it showed no damage, or ''.
    """

    training: str
    path: str
    values: dict[str, str]
    step: int
    ranks: int
    stale: dict[str, list[int]] = field(default_factory=dict)
    tracker: str | None = None
    state: str = "begun"
    kept: str = ""
    id: str = field(default_factory=_new_id)
    ends_phase: bool = False
    was_ignored: bool = False
    moved_to: str = ""

    @property
    def is_complete(self) -> bool:
        return self.state in (COMPLETE, SYNCED)


BEGUN = "begun"
COMPLETE = "complete"
SYNCED = "synced"
DISCARDED = "discarded"
MAX_OPEN_WRITES = 2
"""A write in the background may outlast the beginning of the next one, but not of two."""
LOAD_STEPS = 3
"""The optimizer steps by which a program must have loaded its checkpoint. Some take one to create the state to load."""
REMEMBERED_STATES = 20


class Journal:
    """The journal of one replica. Its methods wait out a storage outage, and then raise OSError."""

    def __init__(self, run: str, replica: str) -> None:
        self.folder = Path(run, FOLDER, replica)
        self.starts: dict[str, ProcessStart] = {}
        self.checkpoints: dict[str, ObservedCheckpoint] = {}  # in the order in which they were begun
        self._file = self.folder / "journal"
        self._offset = 0

    def refresh(self) -> None:
        """Reads the lines that are new."""
        for line in retry(self._read_new_lines):
            with suppress_logged("dropped a line of the journal", ValueError, TypeError):  # a crash has cut it off
                fields = json.loads(line)
                self._remember(ProcessStart(**fields) if "program" in fields else ObservedCheckpoint(**fields))

    def _read_new_lines(self) -> list[bytes]:
        try:
            with open(refreshed(self._file), "rb", opener=open_shared) as file:
                file.seek(self._offset)
                whole, newline, _ = file.read().rpartition(b"\n")
        except FileNotFoundError:
            return []
        self._offset += len(whole + newline)
        return whole.splitlines()

    def _remember(self, record: ProcessStart | ObservedCheckpoint) -> None:
        if isinstance(record, ProcessStart):
            self.starts[record.id] = record
        else:
            self.checkpoints[record.id] = record

    def write(self, record: ProcessStart | ObservedCheckpoint) -> None:
        def append() -> None:
            private.make_folder(self.folder)
            descriptor = open_for_writing(self._file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, private.FILE_MODE)
            with open(descriptor, "wb") as file:
                file.write(f"\n{json.dumps(asdict(record))}\n".encode())  # the first break ends a cut-off line
                file.flush()
                os.fsync(file.fileno())

        retry(append)
        self._remember(record)

    def of_training(self, training: str) -> list[ObservedCheckpoint]:
        return [each for each in list(self.checkpoints.values()) if each.training == training]

    def write_files(self, checkpoint: ObservedCheckpoint, stamps: dict[str, list[int]]) -> None:
        retry(private.make_folder, self.folder / "files")
        retry(private.write, self.folder / "files" / f"{checkpoint.id}.json", json.dumps(stamps), True)

    def files(self, checkpoint: ObservedCheckpoint) -> dict[str, list[int]]:
        """Returns the stamp of each file of a complete or resumed checkpoint."""
        stamps: dict[str, Any] = json.loads(retry(read_shared, self.folder / "files" / f"{checkpoint.id}.json"))
        return stamps

    def write_state(self, checkpoint: ObservedCheckpoint, parts: list[dict[str, Any]]) -> None:
        retry(private.make_folder, self.folder / "states")
        retry(private.write, self._state_file(checkpoint), json.dumps(parts), True)
        complete = [each for each in self.of_training(checkpoint.training) if each.is_complete]
        if len(complete) > REMEMBERED_STATES:
            self._state_file(complete[-REMEMBERED_STATES - 1]).unlink(missing_ok=True)

    def state(self, checkpoint: ObservedCheckpoint) -> list[dict[str, Any]]:
        """Returns [] if the checkpoint has no fingerprints, such as one of an earlier release."""
        with contextlib.suppress(FileNotFoundError, ValueError):
            return list(json.loads(retry(read_shared, self._state_file(checkpoint))))
        return []

    def _state_file(self, checkpoint: ObservedCheckpoint) -> Path:
        return self.folder / "states" / f"{checkpoint.id}.json"

    def note_exit(self, start: ProcessStart, rank: int) -> None:
        retry(private.make_folder, self.folder / "exits")
        retry((self.folder / "exits" / f"{start.id}.{rank}").touch)

    def count_exits(self, start: ProcessStart) -> int:
        return len(list(lookup.glob(refreshed(self.folder / "exits"), f"{start.id}.*")))

    def other_replicas(self) -> list[Journal]:
        run = str(self.folder.parents[1])
        folders = lookup.glob(refreshed(self.folder.parent), "*")
        return [Journal(run, folder.name) for folder in folders if folder != self.folder]

"""Recognizes the Python processes of a rank's command in later attempts.

A command may run many, and a restart may skip some of them. So a process is known by its arguments, and by how many
processes with these arguments have come before it in the attempt.

Each rank has a log, to which only the processes of one node append. It needs no lock.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft import env
from slurm_ft.train.runtime import volatile
from slurm_ft.util.storage import retry

STORAGE_TIMEOUT = 60.0


def digest(*parts: object) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]


@dataclass
class Process:
    """A process in one attempt.

    Attributes:
        token: Names it in the log.
        attempt: The attempt's number.
        submission: The submission that the attempt belongs to.
        program: A digest of its script or module.
        arguments: Digests of its directory and arguments, without dates and generated IDs.
        identity: The same for this process in all attempts, and in all ranks that run it with the same arguments.
        seed: The seed that it started with.
        marks: What has been observed of it, such as FINISHED.
    """

    token: str
    attempt: str
    submission: str
    program: str
    arguments: list[str]
    identity: str = ""
    seed: str = ""
    marks: set[str] = field(default_factory=set)


FINISHED = "finished"


class ProcessLog:
    """The log of this rank, to which the constructor adds this process. Raises OSError if it cannot.

    Attributes:
        rank: Names the rank. Its number would not do, since a launcher renumbers the ranks.
        this: This process.
        earlier: The processes of earlier attempts, in the order of their start.
    """

    def __init__(self, command: Sequence[str]) -> None:
        environ = os.environ
        self.rank = "-".join(environ.get(name, "0") for name in (env.REPLICA, "GROUP_RANK", "LOCAL_RANK"))
        self._path = os.path.join(environ[env.RUN], "secret", "processes", self.rank)
        self._pid = os.getpid()
        submission = environ.get(env.SUBMISSION, "").partition(".")[0]  # without the attempt of --no-pin-files
        self.this = Process(os.urandom(8).hex(), environ[env.ATTEMPT], submission, *_describe(command))
        self.update(**{name: getattr(self.this, name) for name in ("attempt", "submission", "program", "arguments")})
        before = list(self._read_until_this())
        self.earlier = [process for process in before if not self._is_in_this_attempt(process)]
        self.this.identity = self._identify([process for process in before if self._is_in_this_attempt(process)])

    def _is_in_this_attempt(self, process: Process) -> bool:
        return (process.attempt, process.submission) == (self.this.attempt, self.this.submission)

    def predecessor(self) -> Process | None:
        """Returns this process in the last attempt that ran it."""
        return next((process for process in reversed(self.earlier) if process.identity == self.this.identity), None)

    def mark(self, mark: str) -> None:
        """Records an observation. A failure costs only the next attempt's seeds, so it does not end the training."""
        if mark not in self.this.marks and os.getpid() == self._pid:
            self.this.marks.add(mark)
            with contextlib.suppress(OSError):
                self.update(mark=mark)

    def update(self, **fields: Any) -> None:
        retry(self._append, json.dumps({"token": self.this.token, **fields}), timeout=STORAGE_TIMEOUT)

    def _append(self, line: str) -> None:
        os.makedirs(os.path.dirname(self._path), mode=0o700, exist_ok=True)
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, f"\n{line}".encode())  # the line break ends a record that a crash has cut off
        finally:
            os.close(descriptor)

    def _read_lines(self) -> list[bytes]:
        with open(self._path, "rb") as file:
            return file.readlines()

    def _read_until_this(self) -> Iterator[Process]:
        processes: dict[str, Process] = {}
        for line in retry(self._read_lines, timeout=STORAGE_TIMEOUT):
            with contextlib.suppress(ValueError, KeyError, TypeError):  # a damaged record
                record = json.loads(line)
                if "program" in record:
                    processes.setdefault(record["token"], Process(**record))
                elif "mark" in record:
                    processes[record["token"]].marks.add(record["mark"])
                else:
                    vars(processes[record["token"]]).update(record)
        for process in processes.values():
            if process.token == self.this.token:
                return
            yield process

    def _identify(self, siblings: Sequence[Process]) -> str:
        """Returns this process's identity. `siblings` have started before it in this attempt."""
        this = self.this
        repeats = sum((other.program, other.arguments) == (this.program, this.arguments) for other in siblings)
        identity = digest(this.program, this.arguments, repeats)
        taken = {other.identity for other in siblings}
        if identity in taken:  # by a process with other arguments
            return digest(identity, this.token)
        latest = {other.identity: other for other in self.earlier if other.identity and other.program == this.program}
        if identity in latest:
            return identity
        return self._with_other_arguments(list(latest.values()), taken) or identity

    def _with_other_arguments(self, earlier: Sequence[Process], taken: set[str]) -> str:
        """Returns the identity that this process continues although its arguments are new, or ''.

        A wrapper adds `--resume`, or the user resubmits with more steps. But the next training of a loop is new: it
        is as close to one of the loop's earlier trainings as to another.
        """
        own = set(self.this.arguments)
        distances = {other.identity: len(own.symmetric_difference(other.arguments)) for other in earlier}
        candidates = [other for other in earlier if other.identity not in taken]
        shortest = min((distances[other.identity] for other in candidates), default=0)
        is_unique = sum(distance <= shortest for distance in distances.values()) == 1
        for other in candidates:
            is_extended = other.submission != self.this.submission and is_unique
            if distances[other.identity] == shortest and (FINISHED not in other.marks or is_extended):
                return other.identity
        return ""


def _describe(command: Sequence[str]) -> tuple[str, list[str]]:
    """Returns `Process.program` and `Process.arguments`. They stay the same in another copy of the project."""
    program = command[:2] if command[0] in ("-m", "-c") else [os.path.basename(command[0])]
    workdir = os.environ.get(env.WORKDIR) or os.getcwd()
    arguments = []
    previous = ""
    for word in (os.getcwd(), *command):
        masked = volatile.mask(word.replace(os.environ[env.RUN], "RUN").replace(workdir, "."))
        arguments.append(digest(previous, masked)[:8])  # a value counts together with its option
        previous = masked if masked.startswith("-") else ""
    return digest([volatile.mask(word) for word in program])[:8], arguments

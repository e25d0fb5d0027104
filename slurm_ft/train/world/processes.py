"""Recognizes the Python processes of a rank's command in later attempts.

A command may run many, and a restart may skip some of them. identity.py has the rule, in which a process's name is its
program. One that is not certainly an earlier process is new, and so gets new seeds.

Each rank has a log, to which only the processes of one node append. It needs no lock.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

from slurm_ft import env
from slurm_ft.train.world import volatile
from slurm_ft.train.world.identity import Identity, Known, digest, recognize
from slurm_ft.util.coherence import open_for_writing, read_shared
from slurm_ft.util.storage import retry

STORAGE_TIMEOUT = 60.0
LAUNCHER_VARIABLE = re.compile(
    r"(SLURM|TORCHELASTIC|MASTER|LOCAL|GROUP|OMPI|PMIX?|NCCL|CUDA|ROCR|HIP)_.*|RANK|HOSTNAME|TMPDIR"
)
QUOTED_WORD = re.compile(r"""["'](\w+)(?=["'])""")


@dataclass
class Process:
    """A process in one attempt.

    Attributes:
        token: Names it in the log.
        attempt: The attempt's number.
        submission: The submission that the attempt belongs to.
        program: A digest of its script or module.
        arguments: Digests of its directory and arguments, without dates and generated IDs.
        variables: Digests of the environment variables that its script names.
        dates: A digest of its arguments with their dates.
        identity: The same for this process in all attempts, and in all ranks that run it with the same arguments.
        seed: The seed that it started with.
        marks: What has been observed of it, such as FINISHED.
    """

    token: str
    attempt: str
    submission: str
    program: str
    arguments: list[str]
    variables: list[str] = field(default_factory=list)
    dates: str = ""
    identity: str = ""
    seed: str = ""
    marks: set[str] = field(default_factory=set)

    @property
    def given(self) -> Identity:
        return Identity(self.program, inputs=[*self.arguments, *self.variables], dates=self.dates)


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
        given: dict[str, Any] = {
            "attempt": environ[env.ATTEMPT],
            "submission": submission,
            "program": _describe_program(command),
            "arguments": describe_arguments(command),
            "variables": describe_variables(command[0]),
            "dates": digest(command),
        }
        self.this = Process(os.urandom(8).hex(), **given)
        self.update(**given)
        before = list(self._read_until_this())
        self.earlier = [process for process in before if not self._is_in_this_attempt(process)]
        self.this.identity = self._identify([process for process in before if self._is_in_this_attempt(process)])

    def _is_in_this_attempt(self, process: Process) -> bool:
        return (process.attempt, process.submission) == (self.this.attempt, self.this.submission)

    def predecessor(self) -> Process | None:
        """Returns this process in the last attempt that ran it."""
        for process in reversed(self.earlier):
            if process.identity == self.this.identity:
                return process
        return None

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
        descriptor = open_for_writing(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            os.write(descriptor, f"\n{line}".encode())  # the line break ends a record that a crash has cut off
        finally:
            os.close(descriptor)

    def _read_until_this(self) -> Iterator[Process]:
        """Yields the processes in the log that have started before this one."""
        processes: dict[str, Process] = {}
        for line in retry(read_shared, self._path, timeout=STORAGE_TIMEOUT).splitlines():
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
        taken = {other.identity for other in siblings}
        match = recognize(this.given, list(self._known(taken)))
        if match.key:
            return match.key
        # Nothing of this may differ between the ranks.
        repeats = sum((other.program, other.arguments) == (this.program, this.arguments) for other in siblings)
        identity = digest(this.program, this.arguments, repeats)
        is_used = identity in taken or any(other.identity == identity for other in self.earlier)
        return digest(identity, this.attempt, this.submission) if is_used else identity

    def _known(self, taken: set[str]) -> Iterator[Known]:
        """Yields the earlier processes of this program. Those with a `taken` identity have run in this attempt."""
        first: dict[tuple[str, str], Process] = {}  # in each submission, before a wrapper has added arguments
        latest: dict[str, Process] = {}
        for process in self.earlier:
            if process.identity and process.program == self.this.program:
                first.setdefault((process.identity, process.submission), process)
                latest[process.identity] = process
        for identity, process in latest.items():
            yield Known(
                identity,
                first[identity, process.submission].given,
                is_over=FINISHED in process.marks,
                is_claimed=identity in taken,
                is_resubmitted=process.submission != self.this.submission,
                is_meant=True,  # the user may ask for more steps, and the data must then be split as before
            )


def _describe_program(command: Sequence[str]) -> str:
    program = command[:2] if command[0] in ("-m", "-c") else [os.path.basename(command[0])]
    return digest([volatile.mask(word) for word in program])[:8]


def describe_arguments(command: Sequence[str]) -> list[str]:
    """Returns `Process.arguments`. They stay the same in another copy of the project."""
    workdir = os.environ.get(env.WORKDIR) or os.getcwd()
    run = os.environ.get(env.RUN) or "RUN"
    arguments = []
    previous = ""
    for word in (os.getcwd(), *command):
        masked = volatile.mask(word.replace(run, "RUN").replace(workdir, "."))
        arguments.append(digest(previous, masked)[:8])  # a value counts together with its option
        previous = masked if masked.startswith("-") else ""
    return arguments


def describe_variables(script: str) -> list[str]:
    """Returns `Process.variables`, with which a shell loop may tell the script what to train."""
    named = set(QUOTED_WORD.findall(read_script(script)))
    # It iterates, because a lookup in os.environ would count as one of the program's.
    variables = sorted(item for item in os.environ.items() if item[0] in named)
    own = ((name, value) for name, value in variables if not LAUNCHER_VARIABLE.fullmatch(name))
    return [digest(name, volatile.mask(value))[:8] for name, value in own]


def read_script(path: str) -> str:
    """Returns the text of a regular file, and "" for anything else: a pipe can be read only once."""
    if os.path.isfile(path):
        with contextlib.suppress(OSError), open(path, errors="replace") as script:
            return script.read()
    return ""

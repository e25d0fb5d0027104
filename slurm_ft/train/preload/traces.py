"""The imports that the processes of a command have made, in the folder SLURM_FT_PINNED of their submission.

    imports/ranks/<program>.<rank>    the trace of each rank, which decides whether a zygote suits that rank
    imports/zygotes/<program>         the trace of the last rank, from which the agents start a zygote

The user's files are pinned, so a restart runs the code that was traced.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field

from slurm_ft import env
from slurm_ft.node.rank_command import detect_launcher, program_index
from slurm_ft.train.world import volatile
from slurm_ft.train.world.identity import digest
from slurm_ft.train.world.pins import create_file, read_file


@dataclass
class Trace:
    """What a process has imported before it did anything that a zygote cannot repeat.

    Attributes:
        command: The interpreter, its flags, and the script or `-m MODULE`.
        directory: The working directory.
        has_task: Whether the hook was watching for a launcher.
        steps: The imports, and the variables that the program has set in between (agent/zygote/preloader.py).
        variables: The values at the start of the process that the imports depend on. None means unset.
        conditions: Digests of the variables that the program has read in between, and may have acted on.
        draws: The words that the imports have taken from the global `random`.
        end: The first import that is not among the steps, and why.
    """

    command: list[str]
    directory: str
    has_task: bool
    steps: list[str] = field(default_factory=list)
    variables: dict[str, str | None] = field(default_factory=dict)
    conditions: dict[str, str] = field(default_factory=dict)
    draws: int = 0
    end: str = ""

    def includes(self, other: Trace) -> bool:
        """Returns whether this process has taken the steps of `other` in the same order, and perhaps imported more."""
        wanted = set(other.steps)
        shared = [step for step in self.steps if step in wanted or not is_import(step)]
        return shared[: len(other.steps)] == other.steps and self.draws >= other.draws

    def applies(self, environ: Mapping[str, str]) -> bool:
        """Returns whether the variables that the program has read still have the same values."""
        return all(digest(environ.get(name)) == value for name, value in self.conditions.items())

    def address(self, environ: Mapping[str, str]) -> str:
        """Returns the abstract socket on which this node's zygote for these steps listens."""
        return f"{environ[env.ZYGOTES]}-{digest(self.command, self.directory, self.has_task, self.steps)}"


def is_import(step: str) -> bool:
    """Returns whether a step is a module's name, and not an assignment: `NAME=value`, or `?NAME` if it is computed."""
    return "=" not in step and not step.startswith("?")


def read(path: str) -> Trace | None:
    """Returns the trace in a file, or None if that is missing or invalid."""
    try:
        return Trace(**json.loads(read_file(path) or b""))
    except (OSError, ValueError, TypeError):
        return None


def zygotes_folder(pinned: str) -> str:
    return os.path.join(pinned, "imports", "zygotes")


class TracedProgram:
    """The traces of the command line `argv` in this process. It has the interpreter first, and no bootstrap."""

    def __init__(self, argv: Sequence[str], environ: Mapping[str, str]) -> None:
        index = program_index(argv)
        assert index is not None
        end = index + 2 if argv[index] == "-m" else index + 1  # behind the script or module
        self.environ = dict(environ)
        self.arguments = list(argv[index:])
        self.is_launcher = bool(detect_launcher(argv))
        self.new_trace = Trace(list(argv[:end]), os.getcwd(), env.TASK in environ)
        arguments = []
        if not self.is_launcher:  # whose arguments name each attempt's port, and do not decide what it imports first
            arguments = [word for word in argv[end:] if not word.startswith("--local_rank=")]
        name = digest(asdict(self.new_trace), [volatile.mask(word) for word in arguments])
        rank = "-".join(environ.get(variable, "0") for variable in (env.REPLICA, "GROUP_RANK", "LOCAL_RANK"))
        self._own_file = os.path.join(environ[env.PINNED], "imports", "ranks", f"{name}.{rank}")
        self._zygote_file = os.path.join(zygotes_folder(environ[env.PINNED]), name)
        # Rank 0 tends to import more than the others, such as TensorBoard.
        self._is_last_rank = int(environ["RANK"]) == int(environ["WORLD_SIZE"]) - 1

    def own_trace(self) -> Trace | None:
        return read(self._own_file)

    def zygote_trace(self) -> Trace | None:
        return read(self._zygote_file)

    def store(self, trace: Trace, is_worth_a_zygote: bool) -> None:
        """Writes this rank's trace, and in the last rank also the zygote's. Raises OSError if that fails."""
        content = json.dumps(asdict(trace)).encode()
        create_file(self._own_file, content)
        if self._is_last_rank and is_worth_a_zygote:
            create_file(self._zygote_file, content)

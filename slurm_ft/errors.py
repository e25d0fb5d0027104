"""The exceptions of slurm-ft and their exit codes.

A rank or run that is killed by signal n exits with 128 + n, as in a shell.
"""

from __future__ import annotations

import re
import sys
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from click import ClickException
else:
    try:
        from click import ClickException
    except ImportError:  # the training program's environment may not have click

        class ClickException(Exception):
            def __init__(self, message):
                super().__init__(message)
                self.message = message


__all__ = [
    "EXIT_DONE",
    "EXIT_FAILED",
    "EXIT_LAUNCH",
    "EXIT_PERMANENT",
    "EXIT_TRY_AGAIN",
    "EXIT_USAGE",
    "HostlistError",
    "LaunchError",
    "Permanent",
    "RunFailed",
    "RunFolderError",
    "SlurmFTError",
    "SpecError",
    "TryAgain",
    "UsageError",
]

EXIT_DONE = 0
EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_TRY_AGAIN = 75
EXIT_PERMANENT = 93
EXIT_LAUNCH = 97
STOP_CODES = frozenset({129, 130, 143})
"""The exit codes of a run that was stopped, by request or by SIGHUP, SIGINT or SIGTERM."""
HAS_NOTES = sys.version_info >= (3, 11)
"""Whether tracebacks show the notes of an exception. Ranks may run Python 3.10."""


def without_hints(traceback: str) -> str:
    """Returns a traceback whose last line is its exception, and not the hint of that."""
    return re.sub(r"\n *(\[rank\d+\]: )?hint: .*", "", traceback)


def _blank_error(kind: type[BaseException]) -> BaseException:
    """The results of jobs are pickled with this name."""
    return kind.__new__(kind)


class SlurmFTError(ClickException):
    """Base class of slurm-ft's exceptions. They show their hint in a traceback, and can be pickled.

    Attributes:
        message: What went wrong.
        hint: How to fix it. May be empty.
        exit_code: The exit code of a command that fails with this error.
    """

    exit_code = EXIT_FAILED

    def __init__(self, message: str, hint: str = "") -> None:
        super().__init__(message)
        self.hint = hint
        if hint and HAS_NOTES:
            self.add_note(f"hint: {hint}")

    def __str__(self) -> str:
        if self.hint and not HAS_NOTES:
            return f"{self.message}\nhint: {self.hint}"
        return self.message

    def __reduce__(self) -> tuple[Any, ...]:
        """Bypasses the constructor, which in many subclasses takes other arguments than `args` holds."""
        return _blank_error, (type(self),), {**vars(self), "args": self.args}

    def show(self, file: IO[Any] | None = None) -> None:
        """Prints the message and the hint.

        Args:
            file: The stream to write to. Defaults to stderr.
        """
        import click

        click.echo(f"error: {self.message}", err=True, file=file)
        if self.hint:
            click.echo(f"hint: {self.hint}", err=True, file=file)


class UsageError(SlurmFTError):
    """An option, argument or setting is invalid. Exit code 2."""

    exit_code = EXIT_USAGE


class SpecError(UsageError):
    """The run specification is invalid. Exit code 2.

    Attributes:
        problems: A (message, hint) pair for every problem.
    """

    def __init__(self, problems: list[tuple[str, str]]) -> None:
        self.problems = problems
        count = "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
        lines = [f"  {message}\n    hint: {hint}" for message, hint in problems]
        super().__init__("\n".join([f"{count} in the run specification:", *lines]))


class HostlistError(UsageError):
    """A Slurm hostlist is malformed. Exit code 2."""


class RunFolderError(UsageError):
    """A run folder is missing, unusable or contains a corrupt file. Exit code 2."""


class RunFailed(SlurmFTError):
    """Training failed and could not be recovered. Exit code 1."""


class TryAgain(SlurmFTError):
    """A temporary failure, such as the time limit, preemption or a busy Slurm. Exit code 75."""

    exit_code = EXIT_TRY_AGAIN


class Permanent(SlurmFTError):
    """A failure that would recur, so the job should not be requeued. Exit code 93."""

    exit_code = EXIT_PERMANENT


class LaunchError(SlurmFTError):
    """A job, job step or local process could not be started. Exit code 97."""

    exit_code = EXIT_LAUNCH

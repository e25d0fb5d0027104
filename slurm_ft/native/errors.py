"""Status codes of the native libraries and the corresponding exceptions."""

from __future__ import annotations

from enum import IntEnum

from slurm_ft.errors import SlurmFTError


class Status(IntEnum):
    """The status codes of `slurm_ft_native.h`. All except `OK` and `IN_PROGRESS` are errors."""

    OK = 0
    IN_PROGRESS = 1
    INVALID = 2
    BAD_HANDLE = 3
    UNSUPPORTED = 4
    ABSENT = 5
    NO_MEMORY = 6
    TIMEOUT = 7
    REMOTE = 8
    ABORTED = 9
    SYSTEM = 10
    DRIVER = 11
    COLLECTIVE = 12
    INTERNAL = 13


class NativeError(SlurmFTError):
    """A call into a native library failed.

    Attributes:
        status: The `Status` that the call returned.
    """

    def __init__(self, message: str, status: Status = Status.INTERNAL, hint: str = "") -> None:
        super().__init__(message, hint)
        self.status = status


class Unavailable(NativeError):
    """A required library, driver or device is missing."""


class Unsupported(NativeError):
    """The library, driver or device does not support the operation."""


class InvalidUse(NativeError):
    """An argument is invalid, or the object is already closed."""


class OutOfMemory(NativeError):
    """The host or device has too little free memory."""


class TimedOut(NativeError):
    """The operation did not finish before the timeout. It is still running."""


class PeerLost(NativeError):
    """A peer died, left or aborted."""


class Aborted(NativeError):
    """This process aborted or closed the communicator."""


CLASSES: dict[Status, type[NativeError]] = {
    Status.ABSENT: Unavailable,
    Status.UNSUPPORTED: Unsupported,
    Status.INVALID: InvalidUse,
    Status.BAD_HANDLE: InvalidUse,
    Status.NO_MEMORY: OutOfMemory,
    Status.TIMEOUT: TimedOut,
    Status.REMOTE: PeerLost,
    Status.ABORTED: Aborted,
}


def error_of(status: int, text: str) -> NativeError:
    """Returns the exception for a status code."""
    known = Status(status) if status in Status._value2member_map_ else Status.INTERNAL
    return CLASSES.get(known, NativeError)(text, known)

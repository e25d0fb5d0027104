"""Exceptions raised by process meshes.

    MeshError
    ├── ActorError         the user's function raised an exception
    │   └── ResultError    the function returned, but its result cannot be transferred
    ├── SupervisionError   the process failed before it responded
    ├── TrainingFinished   the replica was stopped, because its torchft peers have finished
    ├── MeshFailure        describes a failed process or node
    ├── RestoreError       the restore hook of a recreated actor has failed
    └── CallTimeout        a process did not respond in time
    UsageError
    ├── NotPicklable
    └── PayloadTooLarge

As in Monarch, ActorError indicates a bug in user code, and SupervisionError a process that must be replaced.
"""

from __future__ import annotations

from slurm_ft.errors import SlurmFTError, UsageError
from slurm_ft.mesh.extent import Point


class MeshError(SlurmFTError):
    """Base class of the errors that a call can produce instead of a value.

    Attributes:
        point: The coordinates of the affected process within the called mesh, if known.
    """

    point: Point | None = None


class ActorError(MeshError):
    """The called function or endpoint raised an exception in a worker.

    Attributes:
        host: The node on which the worker ran.
        exception: The original exception, or None if it could not be pickled or unpickled.
        traceback: The formatted remote traceback.
    """

    def __init__(self, what: str, point: Point, host: str, exception: BaseException | None, traceback: str) -> None:
        super().__init__(f"{what} at {point} on {host}\n{traceback}".rstrip())
        self.point = point
        self.host = host
        self.exception = exception
        self.traceback = traceback


class ResultError(ActorError):
    """A function returned, but its result is too large or cannot be pickled or unpickled."""


class MeshFailure(MeshError):
    """A process or node of a mesh failed.

    Failure handlers receive this object. If the failure is propagated, later calls to the process raise it.

    Attributes:
        mesh_name: The name of the mesh.
        points: The coordinates, in the whole mesh, of all affected processes.
        point: The first of `points`.
        host: The node name.
        cause: A description, such as "killed by SIGKILL".
        kind: "process" or "host".
        code: The exit code, if the process was seen to exit with one.
        signal: The number of the signal that killed the process, if known.
        incarnation: The `Context.incarnation` of the failed process.
        log: The path of the failed process's log.
        why: The reason for the chosen recovery. Empty until one is chosen.
    """

    def __init__(
        self,
        mesh_name: str,
        points: tuple[Point, ...],
        host: str,
        cause: str,
        *,
        kind: str = "process",
        code: int | None = None,
        signal: int | None = None,
        incarnation: int = 0,
        log: str = "",
    ) -> None:
        self.mesh_name = mesh_name
        self.points = points
        self.host = host
        self.cause = cause
        self.kind = kind
        self.code = code
        self.signal = signal
        self.incarnation = incarnation
        self.log = log
        self.why = ""
        super().__init__(cause, "")
        self.point = points[0]

    def report(self) -> str:
        """Returns a one-line description of the failure."""
        subject = f"the process at {self.point} on {self.host}" if self.kind == "process" else f"node {self.host}"
        why = f" ({self.why})" if self.why else ""
        return f"mesh {self.mesh_name}: {subject} failed: {self.cause}{why}"

    format_message = __str__ = report


class SupervisionError(MeshError):
    """A process failed before it responded to the call.

    In a training mesh, a planned move to a spare node also causes this error.

    Attributes:
        failure: The `MeshFailure` with the cause.
    """

    def __init__(self, point: Point, failure: MeshFailure) -> None:
        super().__init__(f"no response from {point}: {failure.report()}", "slices without this process keep working")
        self.point = point
        self.failure = failure


class TrainingFinished(MeshError):
    """A replica was stopped in `as_rank`, because its torchft peers have finished without it. Do not call it again."""

    def __init__(self, point: Point, failure: MeshFailure) -> None:
        super().__init__(
            f"the process at {point} was stopped: {failure.cause}",
            "use the result of a replica that has finished; give another training a new Lighthouse",
        )
        self.point = point


class RestoreError(MeshError):
    """The restore hook of a recreated actor has raised or timed out. No process has received the call."""


class CallTimeout(MeshError, TimeoutError):
    """A process did not respond within `Options.timeout`.

    Attributes:
        seconds: The timeout that expired.
    """

    def __init__(self, what: str, point: Point, seconds: float) -> None:
        super().__init__(
            f"{what} timed out: no response from {point} within {seconds:g} s",
            "the worker was asked to cancel the call; if it is stuck, call `restart()` on that slice",
        )
        self.point = point
        self.seconds = seconds


class NotPicklable(UsageError):
    """A function or its arguments cannot be pickled. Nothing was sent."""


class PayloadTooLarge(UsageError):
    """A pickled function and its arguments exceed `Options.limit`. Nothing was sent."""

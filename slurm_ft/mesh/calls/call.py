"""A call in flight and the responses collected for it.

Responses stay pickled until a user thread requests the result. See `slurm_ft.mesh.future`.
"""

from __future__ import annotations

import concurrent.futures
import pickle
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from slurm_ft.mesh.errors import ActorError, MeshError, MeshFailure, ResultError
from slurm_ft.mesh.extent import Point, Region
from slurm_ft.mesh.values import Receipt, ValueMesh


@dataclass(frozen=True)
class Response:
    """The outcome of a call in one process.

    Attributes:
        payload: The pickled return value or exception.
        remote_error: The message and traceback if the function raised.
        host: The node on which the process ran.
        error: The reason why the process did not respond, such as a crash or a timeout.
    """

    payload: bytes = b""
    remote_error: dict[str, Any] | None = None
    host: str = ""
    error: MeshError | None = None

    def value(self, description: str, point: Point) -> Any:
        """Unpickles and returns the value, or raises the call's error."""
        if self.error is not None:
            raise self.error
        if self.remote_error is not None:
            error_class = ResultError if self.remote_error.get("unsendable") else ActorError
            message = f"{description}: {self.remote_error['error']}"
            raise error_class(message, point, self.host, self._exception(), self.remote_error["trace"])
        try:
            return pickle.loads(self.payload)
        except Exception as error:
            message = f"the result of {description} cannot be unpickled in the client: {type(error).__name__}: {error}"
            raise ResultError(message, point, self.host, error, "") from error.with_traceback(None)

    def _exception(self) -> BaseException | None:
        try:
            exception = pickle.loads(self.payload) if self.payload else None
        except Exception:  # the client cannot import the class, or its constructor needs other arguments
            return None
        return exception if isinstance(exception, BaseException) else None


Responses = dict[int, Response]
"""Responses keyed by the index of the process in the whole mesh."""


class Call:
    """One call to the processes of a region. `on_response` is called for each response as it arrives."""

    def __init__(
        self,
        number: int,
        region: Region,
        description: str,
        on_response: Callable[[int, Response], None] | None = None,
    ) -> None:
        self.number = number
        self.region = region
        self.description = description
        self.indices = list(region)
        self.ranks = {index: rank for rank, index in enumerate(self.indices)}
        self.waiting = set(self.indices)
        self.raw: concurrent.futures.Future[Responses] = concurrent.futures.Future()
        self.cancelled = False
        self.receipt = Receipt()
        self.lost: dict[int, MeshFailure] = {}
        self.cancel_timer: Callable[[], None] | None = None
        self._responses: Responses = {}
        self._on_response = on_response

    def point(self, index: int) -> Point:
        """Converts an index in the whole mesh to coordinates in the called region."""
        return self.region.extent.point(self.ranks[index])

    def add_response(self, index: int, response: Response) -> None:
        """Records the response of one process. Late and duplicate responses are ignored."""
        if index in self.waiting:
            self.waiting.discard(index)
            self._responses[index] = response
            if self._on_response is not None:
                self._on_response(index, response)
            self.complete_if_ready()

    def fail(self, index: int, error: MeshError) -> None:
        self.add_response(index, Response(error=error))

    def skip(self, index: int) -> None:
        """Stops waiting for a process that was removed from the mesh."""
        self.waiting.discard(index)
        self.complete_if_ready()

    @property
    def done(self) -> bool:
        return self.raw.done()

    def complete_if_ready(self) -> None:
        """Completes the call if no response is outstanding."""
        if not self.waiting and not self.raw.done():
            if self.cancel_timer is not None:
                self.cancel_timer()
            if self.raw.set_running_or_notify_cancel():
                self.raw.set_result(self._responses)


def to_value_mesh(call: Call, raw: Responses) -> ValueMesh[Any]:
    """Unpickles all responses into a `ValueMesh`."""
    values: dict[int, Any] = {}
    errors: dict[int, MeshError] = {}
    for index, response in raw.items():
        rank = call.ranks[index]
        try:
            values[rank] = response.value(call.description, call.point(index))
        except MeshError as error:
            # The local traceback would keep the callers' frames alive, and only the remote one is useful.
            errors[rank] = error.with_traceback(None)
    results = ValueMesh(call.region.extent, values, errors, call.description)
    results._receipt = call.receipt
    return results


def to_single_value(call: Call, raw: Responses) -> Any:
    """Returns the value of a single-process call or raises its error.

    Raises KeyError if the process was removed from the mesh.
    """
    for index, response in raw.items():
        if response.error or response.remote_error:
            call.receipt.is_checked = True
        return response.value(call.description, call.point(index))
    raise KeyError(f"{call.region.extent} was removed from the mesh")

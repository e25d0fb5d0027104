"""The future returned by mesh calls.

The first thread that requests a result unpickles it. Unpickling can run user code and imports, which could block the
mesh's event loop, for example on an import lock that a waiting thread holds.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
from collections.abc import Callable, Generator
from typing import Any, Generic, TypeVar

R = TypeVar("R")


class Future(Generic[R]):
    """The pending result of a call. Threads use `get()`, and coroutines can `await` it."""

    def __init__(
        self,
        raw: concurrent.futures.Future[Any],
        convert: Callable[[Any], R],
        cancel: Callable[[], None] = lambda: None,
    ) -> None:
        self._raw = raw
        self._convert = convert
        self._cancel = cancel
        self._lock = threading.Lock()
        self._converted: tuple[R | None, BaseException | None] | None = None

    def get(self, timeout: float | None = None) -> R:
        """Waits for the result and returns it. `result` is an alias.

        Args:
            timeout: Seconds to wait. None waits indefinitely.

        Raises:
            TimeoutError: The result is not ready. The call keeps running, and `get` can be called again.
            MeshError: A single-process call failed. Other calls return their errors in a `ValueMesh`.
            concurrent.futures.CancelledError: The call was canceled.
        """
        try:
            raw = self._raw.result(timeout)
        except TimeoutError:
            if self._raw.done():
                raise
            raise TimeoutError(f"no result yet after {timeout:g} s; the call is still running") from None
        return self._value(raw)

    result = get

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Waits for the call and returns the exception that `get` would raise, or None.

        Args:
            timeout: Seconds to wait. None waits indefinitely.

        Raises:
            TimeoutError: The call is still running.
        """
        if not concurrent.futures.wait([self._raw], timeout).done:
            raise TimeoutError(f"no result yet after {timeout:g} s; the call is still running")
        try:
            self.get(0)
        except BaseException as error:
            return error
        return None

    def done(self) -> bool:
        """Returns whether the call has completed or was canceled."""
        return self._raw.done()

    def cancelled(self) -> bool:
        """Returns whether the call was canceled."""
        return self._raw.cancelled()

    def cancel(self) -> bool:
        """Cancels the call in the client and in the workers.

        Workers skip a call that has not started. An async call is canceled at an `await`. A sync call is interrupted as
        by Ctrl-C, which takes effect only after any running C function returns.

        To end a call that is stuck in C code, use `ProcessMesh.restart`.

        Returns:
            False if the call had already completed or been canceled.
        """
        if self._raw.done() or not self._raw.cancel():
            return False
        self._cancel()
        return True

    def add_done_callback(self, callback: Callable[[Future[R]], object]) -> None:
        """Registers a function to run when the call completes.

        Args:
            callback: Receives this future. It usually runs in the mesh's event loop and must not block.
        """
        self._raw.add_done_callback(lambda _: callback(self))

    def __await__(self) -> Generator[Any, None, R]:
        raw = yield from asyncio.shield(asyncio.wrap_future(self._raw)).__await__()
        return self._value(raw)

    async def as_asyncio(self) -> R:
        """Awaits the result. Use this where asyncio requires a coroutine."""
        return await self

    def _value(self, raw: Any) -> R:
        with self._lock:
            if self._converted is None:
                try:
                    self._converted = self._convert(raw), None
                except Exception as error:
                    self._converted = None, error
        value, problem = self._converted
        if problem is not None:
            raise problem
        return value  # type: ignore[return-value]

    def __repr__(self) -> str:
        state = "cancelled" if self.cancelled() else "done" if self.done() else "pending"
        return f"<Future {state}>"

"""A worker process of a mesh. It is forked from the node's zygote and executes calls.

The main thread reads the data connection and runs sync calls one at a time. A second thread runs async calls on an
asyncio loop and reads the control connection, so cancellations and rendezvous results arrive while the main thread is
busy. A sync call is canceled by a signal whose handler raises in the main thread, like Ctrl-C.

Both connections lead to the node's host process, or in a training mesh to its relay. In a message's header, "k" is its
kind, "i" the number of its call, "a" the number of its actor, and "m" the name of the actor's method.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import inspect
import io
import json
import os
import pickle
import signal
import sys
import threading
import traceback
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.errors import EXIT_FAILED, UsageError
from slurm_ft.mesh.calls.serialization import DEFAULT_SIZE_LIMIT, dump
from slurm_ft.mesh.errors import MeshError
from slurm_ft.mesh.extent import Extent, Region
from slurm_ft.mesh.transport.framing import FramedConnection, Header, WorkerConnection
from slurm_ft.mesh.transport.worker_link import WorkerLink, set_link
from slurm_ft.mesh.worker_context import Context, MeshView, set_context
from slurm_ft.train.patches import spawning
from slurm_ft.train.runtime import flight_records
from slurm_ft.util import call_inputs, search_path

INTERRUPT = signal.SIGRTMIN + 6
"""The signal that cancels a sync call. The C library reserves the first few, and a rank the one before it."""
MAX_CANCELLED = 4096
"""How many IDs of canceled calls are kept. They pile up when calls finish before their cancellation arrives."""


class _Cancelled(BaseException):
    """Raised in a canceled sync call. It is a BaseException so that `except Exception` does not swallow it."""

    def __str__(self) -> str:
        return "the program has cancelled the call, or its timeout has expired"


class _ConstructorFailed(Exception):
    """Stored instead of an actor whose constructor raised. Every call to that actor raises it."""

    def __init__(self, header: Header, payload: bytes) -> None:
        self.header = header
        self.payload = payload


class _Actor(NamedTuple):
    """An actor. In a training mesh, `inputs` describes its constructor's arguments, for `keep`."""

    instance: Any
    inputs: list[str] | None


@dataclass
class _Rendezvous:
    """A rendezvous in which the main thread waits. The event loop delivers the client's replies; the first counts."""

    is_answered: threading.Event = field(default_factory=threading.Event)
    reply: Header = field(default_factory=dict)

    def answer(self, reply: Header) -> None:
        if not self.is_answered.is_set():
            self.reply = reply
            self.is_answered.set()


class _Cancellations:
    """Cancels calls, whether they are running or have yet to start. Create it in the main thread.

    Attributes:
        running: The sync call that may be interrupted now. The main thread sets it.
    """

    def __init__(self) -> None:
        self.running: int | None = None
        self._main_thread = threading.get_ident()
        self._cancelled: set[int] = set()
        self._tasks: dict[int, asyncio.Task[None]] = {}  # the async calls

    def cancel(self, call: int) -> None:
        """Interrupts a running call, or marks it so that it is skipped when its turn comes."""
        if len(self._cancelled) > MAX_CANCELLED:
            self._cancelled.clear()
        self._cancelled.add(call)
        if call in self._tasks:
            self._tasks[call].cancel()
        elif self.running == call:
            signal.pthread_kill(self._main_thread, INTERRUPT)

    def on_interrupt(self, number: int, frame: object) -> None:
        """Handles INTERRUPT. The call that it was sent for may have ended meanwhile."""
        if self.running in self._cancelled:
            raise _Cancelled

    def add_task(self, call: int, task: asyncio.Task[None]) -> None:
        """Makes an async call cancellable, and cancels it if that was requested before it started."""
        self._tasks[call] = task
        task.add_done_callback(lambda _: self._tasks.pop(call, None))
        if call in self._cancelled:
            task.cancel()

    def is_cancelled(self, call: int | None) -> bool:
        return call in self._cancelled

    def forget(self, call: int) -> None:
        self._cancelled.discard(call)


class Worker:
    """Holds the actors of one process, and executes the calls that arrive on its two connections."""

    def __init__(self, config: dict[str, Any]) -> None:
        self._config = config
        self._actors: dict[int, _Actor | _ConstructorFailed] = {}
        self._dropped: set[int] = set()  # the numbers of the stopped actors
        self._deferred: dict[int, list[tuple[Header, bytes]]] = {}  # async calls that wait for an actor's constructor
        self._cancellations = _Cancellations()
        self._pending_rendezvous: dict[str, _Rendezvous] = {}
        self._send_lock = threading.Lock()
        self._main_thread = threading.get_ident()
        self._loop = asyncio.new_event_loop()
        self._extent = Extent(tuple(config["labels"]), tuple(config["sizes"]))
        self._link = WorkerLink(config, self._loop, self._send)
        set_link(self._link)

    def run(self) -> None:
        """Serves calls until the host process closes the connection."""
        spawning.keep_fork_as_default()
        signal.signal(INTERRUPT, self._cancellations.on_interrupt)
        connected = threading.Event()
        threading.Thread(target=self._serve_loop, args=(connected,), name="slurm-ft-mesh", daemon=True).start()
        if not connected.wait(30):
            sys.exit("error: the worker could not connect to the mesh's host process within 30 s")
        self._data = WorkerConnection(self._config["socket"])
        self._data.send({"k": "hello", "role": "data", **self._identity()})
        try:
            with contextlib.suppress(ConnectionError):  # a call has finished after the mesh was stopped
                while (message := self._data.receive()) is not None:
                    self._handle(*message)
        finally:
            self._data.close()  # notifies the host process even if a user thread keeps this process alive
        self._destroy_actors()

    def _destroy_actors(self) -> None:
        """Deletes the actors and cancels their tasks, so that their files are flushed.

        At its exit, Python finalizes nothing that a daemon thread refers to.
        """
        # In a reference cycle, the collector would close a file's descriptor before it flushes the buffer.
        files = [each for each in gc.get_objects() if issubclass(type(each), io.IOBase)]
        self._actors.clear()
        asyncio.run_coroutine_threadsafe(_cancel_other_tasks(), self._loop).result()
        gc.collect()
        files.clear()

    def _identity(self) -> Header:
        return {"local": self._config["local"], "incarnation": self._config["incarnation"]}

    # The event loop thread.

    def _serve_loop(self, connected: threading.Event) -> None:
        asyncio.set_event_loop(self._loop)
        path = "\0" + self._config["socket"][1:]
        framed = FramedConnection(self._on_control, lambda _: None)
        self._loop.run_until_complete(self._loop.create_unix_connection(lambda: framed, path))
        framed.send(json.dumps({"k": "hello", "role": "control", **self._identity()}).encode())
        connected.set()
        self._loop.run_forever()

    def _on_control(self, _: FramedConnection, header: Header, payload: bytes) -> None:
        if header["k"] == "met" and header["key"] in self._pending_rendezvous:
            self._pending_rendezvous[header["key"]].answer(header)
        elif header["k"] == "lost":
            for callback in list(self._link.on_loss):
                callback(header)
        elif header["k"] == "confirmed":
            for callback in list(self._link.on_confirmation):
                callback(header)
        elif header["k"] == "call":
            self._call_async(header, payload)
        elif header["k"] == "cancel":
            self._cancellations.cancel(header["i"])

    def _call_async(self, header: Header, payload: bytes) -> None:
        """Starts an async call, or defers it while the main thread is still constructing its actor."""
        number = header.get("a")
        if number is not None and number not in self._actors and number not in self._dropped:
            self._deferred.setdefault(number, []).append((header, payload))
            return
        self._start_task(contextvars.copy_context(), header, self._call_in_context(header, payload))

    async def _call_in_context(self, header: Header, payload: bytes) -> Any:
        set_context(self._context(header))
        return await self._call(header, payload)

    def _run_deferred(self, number: int) -> None:
        for header, payload in self._deferred.pop(number, []):
            self._call_async(header, payload)

    # The main thread.

    def _handle(self, header: Header, payload: bytes) -> None:
        """Executes a message of the data connection: a sync call, or the creation or deletion of an actor."""
        if header["k"] == "drop":
            self._dropped.add(header["a"])
            self._actors.pop(header["a"], None)
        else:
            self._run_and_respond(header, payload)

    def _run_and_respond(self, header: Header, payload: bytes) -> None:
        """Runs a sync call or a constructor, and sends its outcome unless it was canceled."""
        call: int = header["i"]
        try:
            self._cancellations.running = call
            try:
                if self._cancellations.is_cancelled(call):
                    raise _Cancelled
                set_context(self._context(header))
                result = self._spawn(header, payload) if header["k"] == "spawn" else self._call(header, payload)
            finally:
                self._cancellations.running = None  # interrupting a partly sent response would corrupt the stream
        except _Cancelled:
            self._cancellations.forget(call)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:
            if self._config.get("is_rank"):
                flight_records.after_error(error)
            self._send_error(header, error)
        else:
            if inspect.iscoroutine(result):
                self._loop.call_soon_threadsafe(self._start_task, contextvars.copy_context(), header, result)
            else:
                self._send_result(header, result)

    def _context(self, header: Header) -> Context:
        labels, sizes, strides, offset = header["region"]
        config = self._config
        return Context(
            rank=self._extent.point(config["index"]),
            mesh=MeshView(config["name"], Region(tuple(labels), tuple(sizes), tuple(strides), offset)),
            host=config["host"],
            address=config["address"],
            local_rank=config["local"],
            incarnation=config["incarnation"],
            call=header["i"],
            rendezvous=self._rendezvous,
        )

    def _spawn(self, header: Header, payload: bytes) -> Any:
        """Creates an actor. If its constructor raises, keeps the error for later calls, or exits if it is "vital"."""
        try:
            cls, args, kwargs = pickle.loads(payload)
            inputs = call_inputs.describe((args, kwargs)) if self._config.get("is_rank") else None
            self._actors[header["a"]] = _Actor(self._invoke(header, cls, args, kwargs, inputs), inputs)
        except (SystemExit, KeyboardInterrupt, _Cancelled):
            raise
        except BaseException as error:
            with contextlib.suppress(OSError):  # a full disk must not hide the error
                print(f"the constructor of {header['what']} raised", file=sys.stderr)
                print(traceback.format_exc(), end="", file=sys.stderr, flush=True)
            if header.get("vital"):
                os._exit(EXIT_FAILED)  # a thread of another actor could hold up a normal exit
            self._actors[header["a"]] = _ConstructorFailed(
                *_encode_error(header, error, "the actor's constructor raised")
            )
            raise
        finally:
            self._loop.call_soon_threadsafe(self._run_deferred, header["a"])

    def _call(self, header: Header, payload: bytes) -> Any:
        if "a" not in header:
            function, args, kwargs = pickle.loads(payload)
            return self._invoke(header, function, args, kwargs)
        actor = self._actors.get(header["a"])
        if isinstance(actor, _ConstructorFailed):
            raise actor.with_traceback(None)
        if actor is None:
            raise UsageError(f"the actor of {header['what']} was stopped")
        args, kwargs = pickle.loads(payload)
        return self._invoke(header, getattr(actor.instance, header["m"]), args, kwargs, actor.inputs)

    def _invoke(
        self, header: Header, function: Any, args: Any, kwargs: Any, actor_inputs: list[str] | None = None
    ) -> Any:
        """Calls the user's function. For a sync call, exposes the arguments by which `keep` recognizes a training."""
        if threading.get_ident() != self._main_thread:  # an async call cannot train
            return function(*args, **kwargs)
        with call_inputs.running(header.get("m"), args, kwargs, actor_inputs, function):
            return function(*args, **kwargs)

    def _start_task(self, context: contextvars.Context, header: Header, coroutine: Any) -> None:
        task = self._loop.create_task(self._await_and_respond(header, coroutine), name=header.get("a"), context=context)
        self._cancellations.add_task(header["i"], task)

    async def _await_and_respond(self, header: Header, coroutine: Any) -> None:
        try:
            self._send_result(header, await coroutine)
        except asyncio.CancelledError as error:
            if not self._cancellations.is_cancelled(header["i"]):  # the client still expects a response
                self._send_error(header, error)
            self._cancellations.forget(header["i"])
        except (SystemExit, KeyboardInterrupt) as error:
            # Left to asyncio, this would end only the event loop thread and not the process.
            os._exit(_exit_code(error))
        except BaseException as error:
            self._send_error(header, error)

    def _send_result(self, header: Header, value: Any) -> None:
        if header.get("quiet"):
            return
        try:
            payload = dump(value, header.get("limit", DEFAULT_SIZE_LIMIT), f"the result of {header['what']}")
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:  # pickling can run user code
            self._send_error(header, error, unsendable=True)
            return
        self._send({"k": "r", "i": header["i"]}, payload)

    def _send_error(self, header: Header, error: BaseException, unsendable: bool = False) -> None:
        if isinstance(error, _ConstructorFailed):
            remote_error = error.header
            payload = error.payload
        else:
            remote_error, payload = _encode_error(header, error, "")
        remote_error = {**remote_error, "i": header["i"], "unsendable": unsendable, "quiet": bool(header.get("quiet"))}
        if remote_error["quiet"]:
            with contextlib.suppress(OSError):  # a full disk must not crash the worker
                print(f"{header['what']} (broadcast) raised\n{remote_error['trace']}", file=sys.stderr, flush=True)
        self._send(remote_error, payload)

    def _send(self, header: Header, payload: bytes = b"") -> None:
        with self._send_lock:
            self._data.send(header, payload)

    def _rendezvous(self, key: str, ranks: list[int], value: str | None, timeout: float) -> str:
        """Blocks until all `ranks` have joined the rendezvous, and returns the value that one of them supplied."""
        if threading.get_ident() != self._main_thread:
            raise UsageError("a rendezvous is only possible in a sync function", "use `def` instead of `async def`")
        rendezvous = self._pending_rendezvous.setdefault(key, _Rendezvous())
        try:
            # defer cancellation until the message is sent
            call = self._cancellations.running
            self._cancellations.running = None
            try:
                self._send({"k": "meet", "key": key, "i": call, "of": ranks, "v": value})
            finally:
                self._cancellations.running = call
            if self._cancellations.is_cancelled(call):
                raise _Cancelled
            if not rendezvous.is_answered.wait(timeout):
                raise TimeoutError(f"not all processes joined the rendezvous within {timeout:g} s")
        finally:
            del self._pending_rendezvous[key]
        if "error" in rendezvous.reply:
            raise MeshError(rendezvous.reply["error"])
        return str(rendezvous.reply["v"])


async def _cancel_other_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def _exit_code(error: SystemExit | KeyboardInterrupt) -> int:
    if not isinstance(error, SystemExit):
        return 1
    if error.code is None:  # a plain `sys.exit()`
        return 0
    return error.code if isinstance(error.code, int) else 1


def _encode_error(header: Header, error: BaseException, prefix: str) -> tuple[Header, bytes]:
    """Encodes an exception as a response. The payload is empty if the exception cannot be pickled."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_code.co_filename == __file__:
        trace = trace.tb_next
    text = "".join(traceback.format_exception(type(error), error, trace))
    try:
        payload = dump(error.with_traceback(None), DEFAULT_SIZE_LIMIT, "the exception")
    except Exception:
        payload = b""
    message = f"{prefix}: " if prefix else ""
    message += type(error).__name__
    with contextlib.suppress(Exception):  # the exception's __str__ may raise
        message += f": {error}"
    return {"k": "r", "i": header["i"], "error": message[:2000], "trace": text[-20_000:]}, payload


def main() -> None:
    config = json.loads(os.environ.pop(env.MESH))
    search_path.adopt(*config["sys_path"])
    Worker(config).run()

"""Starts just-in-time checkpoints, and reports them to the agent.

The main thread of a survivor usually waits in a collective that will never finish, so other threads do the writing.
"""

from __future__ import annotations

import atexit
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from slurm_ft.train.recovery.pending_checkpoint import describe
from slurm_ft.train.runtime import automatic, keeper_request, progress
from slurm_ft.train.runtime.stopping import ending, nccl_errors, sigterm

if TYPE_CHECKING:
    from slurm_ft.wire.protocol import JitResult
    from slurm_ft.wire.rank_packets import JitStage

Writer = Callable[[Callable[[], None], bool], "tuple[int, int] | None"]
"""Takes a progress callback and whether to stop training for good. Returns the step and size, or None if there is
nothing to write."""
REPORT_INTERVAL = 0.5

_writers: list[Writer] = []
_early_writers: dict[Writer, Callable[[], None]] = {}
_before_stop: list[Callable[[], None]] = []
_send_deferred_signal: list[Callable[[], None]] = []
_lock = threading.Lock()
_command_lock = threading.Lock()
_result: dict[str, Any] = {}


def arm(writer: Writer, early: Callable[[], None] = lambda: None) -> None:
    """Has `writer` called on the agent's command, a crash, an NCCL error or SIGTERM.

    `early()` writes a checkpoint that may not be needed, and lets training continue.
    """
    _writers.append(writer)
    _early_writers[writer] = early
    progress.COMMANDS["early_jit"] = lambda _: _write_early()
    nccl_errors.failed.subscribe(write_now)
    progress.COMMANDS["jit"] = _on_command
    ending.crashed.subscribe(_write_in_background)
    if not automatic.has_hooks():
        ending.watch_uncaught_exceptions()
    sigterm.delay_for(write_now)
    _send("armed")


def call_before_stop(callback: Callable[[], None]) -> None:
    """Calls `callback()` after the writers, once the rank is about to be stopped. The agent waits."""
    _before_stop.append(callback)
    progress.COMMANDS["jit"] = _on_command
    atexit.register(_wait_for_command)
    _send("listening")


def accept_deferred_signal(send: Callable[[], None]) -> None:
    """Has the agent hold the save signal back while slurm-ft has a state of this node to store.

    Once that is done, `send()` takes the place of the `call_before_stop` callbacks. The agent waits.
    """
    _send_deferred_signal[:] = [send]
    progress.COMMANDS["jit"] = _on_command
    atexit.register(_wait_for_command)
    progress.send("defers_signal")


def prepare_for_stop() -> None:
    """Starts the writers and the `call_before_stop` callbacks in a thread, for which the exit waits.

    It is for a rank that would exit before the agent's command arrives.
    """
    threading.Thread(target=_on_command, args=({},), name="slurm-ft checkpoint", daemon=False).start()


def _wait_for_command() -> None:
    """Delays the exit until a running command of the agent is done.

    A rank that exits before it has answered would count as a failed checkpoint.
    """
    with _command_lock:
        pass


def disarm(writer: Writer) -> None:
    if writer in _writers:
        _writers.remove(writer)
        del _early_writers[writer]
        if not _writers:
            nccl_errors.failed.unsubscribe(write_now)
            ending.crashed.unsubscribe(_write_in_background)
            sigterm.stop_delaying()
            _send("off")


def _on_command(command: Mapping[str, Any]) -> None:
    if command.get("to_storage"):
        keeper_request.forget_lasting_keeper()
    with _command_lock:
        callbacks = _send_deferred_signal if command.get("signal") else _before_stop
        write_now(then=callbacks)


def _write_in_background() -> None:
    threading.Thread(target=write_now, name="slurm-ft checkpoint", daemon=False).start()


def write_now(then: Sequence[Callable[[], None]] = ()) -> None:
    """Writes the checkpoints of this process, once, and reports the result after the callbacks `then`."""
    _send("writing")
    with _lock:
        if not _result:
            _result.update(_write())
    for callback in then:
        callback()
    _send("done", **_result)


def _write_early() -> None:
    """Writes checkpoints in case an unreachable node is lost, and lets training continue.

    It reports nothing to the agent. If the ranks are stopped after all, `write_now` finds its work done.
    """
    print("slurm-ft: a node is unreachable; writing a just-in-time checkpoint in case it is lost", file=sys.stderr)
    for write in list(_early_writers.values()):
        try:
            write()
        except Exception as error:
            print(f"slurm-ft: this rank wrote no early checkpoint: {describe(error)}", file=sys.stderr)


def _write() -> JitResult:
    """Calls all writers, which may stop the training for good. Returns the result for the agent, with any error."""
    started = reported = time.monotonic()

    def tick() -> None:
        nonlocal reported
        if time.monotonic() - reported > REPORT_INTERVAL:
            reported = time.monotonic()
            _send("writing")

    # A script with its own SIGTERM handler may need to finish a training step before it saves and exits.
    stop = not sigterm.is_handled_by_script()
    result: JitResult = {"step": None, "bytes": 0, "error": "", "seconds": 0.0}
    for writer in list(_writers):
        try:
            written = writer(tick, stop)
            if written:
                step, size = written
                result["step"] = step
                result["bytes"] += size
        except Exception as error:
            message = str(error) if isinstance(error, (OSError, ValueError)) else describe(error)
            result["error"] = message[:500]
            print(f"slurm-ft: this rank wrote no just-in-time checkpoint: {result['error']}", file=sys.stderr)
    return result | {"seconds": time.monotonic() - started}


def _send(state: JitStage, **fields: Any) -> None:
    if channel := progress.channel():
        channel.send("jit", state=state, **fields)
        channel.flush()

"""Notices SIGTERM in a rank, and handles it if the script has no handler of its own.

The rank may first have to write a just-in-time checkpoint. Where a preemption signals all processes, it may also have
to keep training until it has saved. Its main thread can be stuck in a collective, so other threads do the work.
"""

from __future__ import annotations

import ctypes
import os
import signal
import threading
from collections.abc import Callable

from slurm_ft import env
from slurm_ft.train.runtime import progress

received = False
"""Whether SIGTERM has arrived since `watch`, whoever has handled it."""

_before_death: Callable[[], None] | None = None
_asks_agent = False
_wakeup_fd = -1


def delay_for(callback: Callable[[], None]) -> None:
    """Delays death by SIGTERM until `callback` has returned."""
    global _before_death
    _before_death = callback
    _install()


def stop_delaying() -> None:
    global _before_death
    _before_death = None
    if not _asks_agent:
        _remove_handler()


def outlive_preemption() -> None:
    """Leaves it to the agent whether SIGTERM ends this rank, where a preemption sends it (agent/sigterm.py).

    It may be called at every training step, because frameworks install and remove handlers of their own.
    """
    global _asks_agent
    if os.environ.get(env.SIGNALS_ALL):
        _asks_agent = True
        progress.COMMANDS["die"] = lambda _: _die()
        _install()


def is_handled_by_script() -> bool:
    return signal.getsignal(signal.SIGTERM) not in (_on_sigterm, signal.SIG_DFL)


def _on_sigterm(*_: object) -> None:
    """Handles SIGTERM in a new thread.

    Python runs handlers only between bytecodes of the main thread, so `_watch_signals` usually comes first.
    """
    threading.Thread(target=_terminate, name="slurm-ft checkpoint", daemon=False).start()


def _terminate() -> None:
    channel = progress.channel()
    if _asks_agent and channel is not None:
        channel.send("sigterm")
        channel.flush()
    else:
        _die()


def _die() -> None:
    try:
        if callback := _before_death:
            callback()
    finally:
        ctypes.CDLL(None).signal(int(signal.SIGTERM), None)  # signal.signal() works only in the main thread
        os.kill(os.getpid(), signal.SIGTERM)


def _watch_signals(descriptor: int) -> None:
    global received
    with open(descriptor, "rb", buffering=0) as pipe:
        while number := pipe.read(1):
            if number[0] != signal.SIGTERM:
                continue
            received = True
            if signal.getsignal(signal.SIGTERM) is _on_sigterm:
                _terminate()


def watch() -> bool:
    """Starts the thread that notices signals. Returns False if that is impossible, as beside asyncio's handlers."""
    global _wakeup_fd
    if not _is_main_thread():
        return False
    if _wakeup_fd >= 0:
        return True
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    previous = signal.set_wakeup_fd(writer)
    if previous >= 0:
        signal.set_wakeup_fd(previous)
        os.close(reader)
        os.close(writer)
        return False
    _wakeup_fd = writer
    threading.Thread(target=_watch_signals, args=(reader,), name="slurm-ft signals", daemon=True).start()
    return True


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _install() -> None:
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL and watch():
        signal.signal(signal.SIGTERM, _on_sigterm)


def _remove_handler() -> None:
    if _is_main_thread() and signal.getsignal(signal.SIGTERM) is _on_sigterm:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def _forget_after_fork() -> None:
    global _wakeup_fd
    if _wakeup_fd < 0 or not _is_main_thread():
        return
    _remove_handler()
    current = signal.set_wakeup_fd(-1)
    if current != _wakeup_fd:  # the program has installed its own
        signal.set_wakeup_fd(current)
    os.close(_wakeup_fd)
    _wakeup_fd = -1


os.register_at_fork(after_in_child=_forget_after_fork)  # a signal to a data loader's worker is not meant for the rank

"""Ends a rank after an NCCL or RCCL error, in place of torch, and only once its state is saved.

torch's watchdog would end the process 60 s after the error, or within 15 s with nccl2, the default backend from torch
2.15. A group reads that setting when it is created, before anybody knows whether the program can save. So every group
that would end the process is created without error handling. Its watchdog still notices errors and timeouts, and a
thread here polls for them. Nothing is aborted meanwhile, so the training cannot continue with incomplete data.

The old backend also has a monitor, which ends the process 8 minutes after an error unless the groups are aborted. It
stays on, because it needs no GIL.

Like hooks.py, this module needs only the standard library.

With nccl2, an error waits for hang detection if every rank holds the GIL.
"""

from __future__ import annotations

import atexit
import contextlib
import faulthandler
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from slurm_ft.train.events import Publisher
from slurm_ft.train.notices import log_warning, warn
from slurm_ft.train.patches import process_groups
from slurm_ft.train.patches.versions import has_old_torch
from slurm_ft.train.runtime import flight_records

ERROR_HANDLING = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
MODES_THAT_END_THE_PROCESS = ("1", "3")
POLL_INTERVAL = 0.25
DEFAULT_MODE = "3"
DEFAULT_DUMP_MILLISECONDS = "15000"
"""How long torch waits for the dump of its flight recorder."""
TRUE_VALUES = ("1", "y", "yes", "t", "true")
TORCH_HANDLES_ERRORS = (
    "this torch does not report NCCL errors to slurm-ft, and may end a survivor before it has written its just-in-time "
    "checkpoint; torch 2.7 and newer do"
)

failed: Publisher[Callable[[], None]] = Publisher()
"""Its subscribers save the rank's state before it ends. They may take any time."""

_watched: weakref.WeakSet[Any] = weakref.WeakSet()  # the groups whose errors torch does not handle
_poller: threading.Thread | None = None
_exiting = threading.Event()  # the interpreter is shutting down
_failed = threading.Event()  # the poller has seen an error, and is ending the rank
_aborted = threading.Event()  # `abort_all` has begun to abort the groups


def install(module: Any) -> None:
    """Takes over the error handling of the groups that are created from now on.

    `module` is torch.distributed.distributed_c10d.
    """
    process_groups.around_creation(module, _create)


def has_failed() -> bool:
    """Returns whether a group has failed. The rank then ends as soon as it has saved."""
    return _failed.is_set()


def wait_if_ending() -> None:
    """Blocks until the process exits, if a group has failed and the groups have been aborted.

    Call it in a thread whose exception may only follow from the abort, so that the rank's exit names the real cause.
    """
    was_aborted_after_error = _failed.is_set() and _aborted.is_set()
    if was_aborted_after_error and _poller is not None:
        _poller.join()


@contextlib.contextmanager
def abort_after(seconds: float, device: Any) -> Iterator[None]:
    """Aborts all NCCL groups of this rank if the context lasts longer than `seconds`. `device` is its GPU.

    That ends the blocked kernels. They leave garbage in their outputs, and the training thread continues with it.
    """
    timer = threading.Timer(seconds, abort_all, [device])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def abort_all(device: Any) -> None:
    """Aborts all NCCL groups of this rank in the background, once. See `abort_after` for the effects."""

    def abort(group: Any) -> None:
        with contextlib.suppress(RuntimeError):  # the script has destroyed the group
            sys.modules["torch"].cuda.set_device(device)
            group.abort()

    if not process_groups.can_report_errors():  # torch would take the abort for an error, and end the rank
        return
    if _aborted.is_set():
        return
    _aborted.set()
    log_warning("the just-in-time checkpoint is slow, perhaps behind a blocked collective, so those are aborted")
    # An abort waits for the whole device, and so for the aborts of the other groups.
    for group in process_groups.nccl_groups():
        threading.Thread(target=abort, args=(group,), name="slurm-ft abort", daemon=True).start()


@contextlib.contextmanager
def environment(values: Mapping[str, str]) -> Iterator[None]:
    """Sets variables while a group is created. Child processes, which nobody watches, must not inherit them."""
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        os.environ.update(before)
        for name in values.keys() - before.keys():
            os.environ.pop(name, None)


def _create(original: Callable[[], Any]) -> Any:
    """Creates a process group with `original`, and watches it in place of torch where that is possible."""
    if not _may_take_over():
        return original()
    if not process_groups.can_report_errors():  # nobody would notice an error, so torch must go on handling them
        result = original()
        if process_groups.nccl_groups() and not has_old_torch():  # an old torch has no just-in-time checkpoints
            warn("nccl_errors", TORCH_HANDLES_ERRORS)
        return result
    with environment({ERROR_HANDLING: "0"}):
        result = original()
    group = result[0] if isinstance(result, tuple) else result
    is_member = hasattr(group, "abort")  # other ranks get a number or None
    if is_member:
        _watched.add(group)
        _start_polling()
    return result


def _may_take_over() -> bool:
    """Returns whether torch would end the process after an NCCL error, so that this module may do that instead."""
    version = sys.modules["torch"].version
    uses_gpus = bool(version.cuda or version.hip)
    if not uses_gpus:
        return False
    if _setting("ASYNC_ERROR_HANDLING", DEFAULT_MODE) not in MODES_THAT_END_THE_PROCESS:
        return False  # the program handles errors itself
    if _setting("BLOCKING_WAIT", "0").lower() in TRUE_VALUES:
        return False  # `wait` raises the error
    wraps_groups = os.environ.get("TORCH_DISTRIBUTED_DEBUG", "").upper() == "DETAIL"
    return not wraps_groups


def _setting(name: str, default: str) -> str:
    """Returns one of torch's NCCL variables. torch also accepts the names that it used before 2.2."""
    for variable in (f"TORCH_NCCL_{name}", f"NCCL_{name}"):
        if value := os.environ.get(variable):
            return value
    return default


def _start_polling() -> None:
    global _poller
    if _poller is None or not _poller.is_alive():  # a forked process has lost the thread
        _poller = threading.Thread(target=_poll, name="slurm-ft nccl errors", daemon=True)
        _poller.start()
        atexit.register(_stop_polling)


def _stop_polling() -> None:
    """Joins the poller at exit, because a thread that returns from torch during finalization crashes the process."""
    _exiting.set()
    if _poller is not None:
        _poller.join()


def _poll() -> None:
    while not _exiting.wait(POLL_INTERVAL):
        error = _find_error()
        # nccl2 reports an abort as an error. Whoever has asked for the checkpoint also ends the rank.
        if error is not None and not _aborted.is_set():
            _end_rank(is_timeout=error == "TIMEOUT")


def _find_error() -> str | None:
    """Returns the error of the first watched group that has one, as `process_groups.error_of` names it."""
    for group in process_groups.nccl_groups():
        if group not in _watched:
            continue
        try:
            error = process_groups.error_of(group)
        except (AttributeError, RuntimeError) as problem:
            warn("nccl_errors", f"a failed collective may not end this rank: its group cannot be polled ({problem})")
            continue
        if error is not None:
            return error
    return None


def _end_rank(is_timeout: bool) -> None:
    """Exits once the state is saved, and torch has had its usual time to dump the flight recorder."""
    _failed.set()
    dump_seconds = int(_setting("WAIT_TIMEOUT_DUMP_MILSEC", DEFAULT_DUMP_MILLISECONDS)) / 1000
    dumped_at = time.monotonic() + dump_seconds
    try:
        if is_timeout:  # before the save, which may abort the collectives
            flight_records.after_timeout()
        failed.emit()
    finally:
        time.sleep(max(0.0, dumped_at - time.monotonic()))
        cause = "a collective has timed out" if is_timeout else "a peer or the network has failed"
        with contextlib.suppress(OSError):
            faulthandler.dump_traceback(2)
            os.write(2, f"slurm-ft: NCCL reports that {cause}; this rank ends\n".encode())
        os._exit(1)

"""Makes the NCCL or RCCL process group between replicas survive the death of a member.

torch ends the process after any NCCL error, and cannot abort a communicator that is still connecting: the first
collective waits for it while holding the lock that `abort` needs. So the group is created without torch's error
handling, and connects in a thread that can be left behind. torchft's timers and survivors.py do the aborting.

Importing this module needs only the standard library.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from typing import Any

from slurm_ft.train.patches import torchft as torchft_patches

GROUP_ENVIRONMENT = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0",
    "TORCH_NCCL_DESYNC_DEBUG": "0",  # would turn error handling back on
    # After an error, the watchdog and its monitor sleep for minutes to allow a dump. Freeing the group joins them.
    "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "1",
    "TORCH_NCCL_DUMP_ON_TIMEOUT": "0",
}
"""torch reads these when it creates a group. The groups within a replica keep the program's values."""

SETUP_TIMEOUT = "TORCH_NCCL_NONBLOCKING_TIMEOUT"
DEFAULT_SETUP_SECONDS = 300
"""torchft defaults to the timeout of one collective, which is too short to connect many nodes."""

POLL_INTERVAL = 0.01


def install(module: Any, aborted: Callable[[], bool]) -> None:
    """Patches torchft's ProcessGroupNCCL. `module` is torchft.process_group.

    `aborted()` returns whether the group that the calling thread configures has lost a member.
    """
    os.environ.setdefault(SETUP_TIMEOUT, str(DEFAULT_SETUP_SECONDS))
    torchft_patches.cancel_timers_on_error(module)
    torchft_patches.wrap_nccl_creation(module, lambda create: _set_up(create, aborted))


def _set_up(create: Callable[[], Any], aborted: Callable[[], bool]) -> Any:
    """Returns the group from `create()` once it is connected."""
    import torch

    seconds = float(os.environ[SETUP_TIMEOUT])
    deadline = time.monotonic() + seconds
    result: futures.Future[Any] = futures.Future()
    arguments = create, torch.cuda.current_device(), result
    with _environment(GROUP_ENVIRONMENT):
        threading.Thread(target=_connect, args=arguments, name="slurm-ft nccl setup", daemon=True).start()
        while not futures.wait([result], POLL_INTERVAL).done:
            if aborted() and result.cancel():
                raise ConnectionAbortedError("a member of this quorum was lost")
            if time.monotonic() > deadline and result.cancel():
                raise TimeoutError(f"the replicas did not connect within {seconds:g} s ({SETUP_TIMEOUT})")
    return result.result()


def _connect(create: Callable[[], Any], device: int, result: futures.Future[Any]) -> None:
    """Creates a group and completes one collective in it. Aborts the group if that fails or `result` is canceled."""
    import torch

    group = None
    try:
        torch.cuda.set_device(device)
        group = create()
        with torch.cuda.stream(torch.cuda.Stream()):  # does not wait for the kernels of the training step
            work = group.allreduce([torch.zeros(1, device="cuda")], torch.distributed.AllreduceOptions())
            while not work.is_completed() and not result.cancelled():
                time.sleep(POLL_INTERVAL)
            work.wait()
        result.set_result(group)
    except Exception as error:
        with contextlib.suppress(futures.InvalidStateError):
            result.set_exception(error)
        if group is not None:
            group.abort()


@contextlib.contextmanager
def _environment(values: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ[name] for name in values if name in os.environ}
    os.environ.update(values)
    try:
        yield
    finally:
        os.environ.update(before)
        for name in values.keys() - before.keys():
            os.environ.pop(name, None)

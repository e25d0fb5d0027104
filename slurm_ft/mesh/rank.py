"""Marks the block in which a worker trains as a rank of its replica."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator

from slurm_ft.errors import EXIT_FAILED, UsageError
from slurm_ft.mesh.transport.worker_link import link
from slurm_ft.mesh.worker_context import Context, context
from slurm_ft.train.recovery.last_save import await_listing
from slurm_ft.train.recovery.saver import local_saver
from slurm_ft.train.runtime import managers, progress
from slurm_ft.train.runtime.stopping import ending

_has_finished = False
"""Whether this process has finished the torchft training of a training mesh."""


class TrainingFailed(SystemExit):
    """Carries the exception that has ended a training past the worker, which would send it as the call's result."""

    def __init__(self, error: BaseException) -> None:
        super().__init__(EXIT_FAILED)
        self.error = error


@contextlib.contextmanager
def as_rank(lighthouse: str = "", timeout: float = 600.0) -> Iterator[None]:
    """Runs a block as one rank of this process's replica, with the environment variables of torchrun and torchft.

    All processes of the replica must enter it within the same sync call. Until they have left it, they fail together:
    an exception ends the process, and the loss of one process restarts the others. Call the function again then.
    If its torchft peers finish without it, the replica is stopped, and the call returns `TrainingFinished`.
    Training steps, commits and heals appear in `slurm-ft status` and `slurm-ft report`.

    In a training mesh, only this block is watched for hangs. If it has used torchft, its end is that of the run's
    training: the processes still answer calls, but cannot enter it again.

    `keep` recognizes a training in a training mesh also by the arguments of its call and its actor: numbers, strings
    and paths, also inside lists, dicts, dataclasses and namespaces.

    In a default mesh, the replica's ranks share one restart budget, and can recover only from torchft peers. Once a
    peer has finished, later calls that enter with the same URL return `TrainingFinished`, so give each training its own
    Lighthouse. This also affects a replica that was killed while it exported the model, so let every replica return or
    write the result.

    Args:
        lighthouse: The URL of a Lighthouse that serves only this training. A training mesh has its own.
        timeout: Seconds to wait for the replica's other processes. In a training mesh, entering does not wait.

    Raises:
        UsageError: The call does not include the whole replica.
        TimeoutError: Another process did not join in time.
    """
    current = context()
    if threading.current_thread() is not threading.main_thread():
        raise UsageError("as_rank() is only possible in a sync function", "use `def` instead of `async def`")
    members = _require_whole_replica(current)
    if link().config.get("is_rank"):
        block = _watched_training(lighthouse)
    else:
        from slurm_ft.mesh.actors.agentless_rank import imitated_rank  # it needs ZeroMQ, which a container may lack

        block = imitated_rank(members, lighthouse, timeout)
    with block:
        yield


@contextlib.contextmanager
def _watched_training(lighthouse: str) -> Iterator[None]:
    """Implements `as_rank` in a training mesh: tells the client and the agent when the block begins and ends.

    An exception in the block ends the process. A normal end shuts down the torchft Managers.
    """
    global _has_finished
    if lighthouse:
        raise UsageError("a training mesh has its own Lighthouse", "call as_rank() without a URL")
    if _has_finished:
        raise UsageError("this mesh has finished its torchft training", "create a new mesh for another one")
    link().send({"k": "entered", "i": context().call})
    _tell_agent("training")
    try:
        with _ignoring_successful_exit():
            yield
        ending.training_succeeded.emit()
    except BaseException as error:
        raise TrainingFailed(error) from None
    _has_finished = managers.were_used
    managers.shut_down()
    _tell_agent("finished" if _has_finished else "waiting")
    link().send({"k": "left"})
    _await_own_checkpoint()


@contextlib.contextmanager
def _ignoring_successful_exit() -> Iterator[None]:
    try:
        yield
    except SystemExit as error:
        if error.code not in (None, 0):
            raise


def _await_own_checkpoint() -> None:
    """Waits until the checkpoint that this rank has last written is listed.

    The next call may continue from it, and all ranks must find the same checkpoint.
    """
    saver = local_saver()
    if saver is not None and saver.written_step is not None:
        await_listing(saver.written_step)
        saver.written_step = None


def _tell_agent(state: str) -> None:
    if agent := progress.channel():
        agent.send("mesh_worker", state=state)
        agent.flush()


def _require_whole_replica(current: Context) -> range:
    """Returns the indices of this replica's processes. Raises UsageError unless the call includes them all."""
    sizes = link().config["sizes"]
    size = sizes[1] * link().config["per_host"]
    first = current.rank["replica"] * size
    members = range(first, first + size)
    if not set(members) <= set(current.mesh.region):
        raise UsageError("as_rank() needs all processes of the replica", "call it on `mesh.slice(replica=...)`")
    return members

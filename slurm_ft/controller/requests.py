"""Reads the user's stop, save and inject requests, which are files in the run folder.

Files work from any node that mounts the run folder, and need only write permission instead of an address and a key. The
response to an inject request is an event with the request's ID.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from slurm_ft import env
from slurm_ft.controller.agents import AgentRegistry
from slurm_ft.controller.stopping import Stopper
from slurm_ft.core.reasons import Reason
from slurm_ft.errors import RunFolderError, UsageError
from slurm_ft.faults.kinds import Target, parse_fault
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.util import lookup
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import read_json
from slurm_ft.util.io_thread import IOThread
from slurm_ft.util.storage import is_transient

POLL_INTERVAL = 0.5


@dataclass(frozen=True)
class InjectRequest:
    """A fault to inject. `kind` is one of `slurm_ft.faults`, and `replica` is None for a fault of the whole run."""

    id: str
    replica: int | None
    rank: int
    kind: str
    seconds: float | None = None


def consume_flag(path: Path) -> bool:
    """Deletes a stop or save file, so that it takes effect only once. Returns whether it existed."""
    with contextlib.suppress(OSError):
        refreshed(path).unlink()
        return True
    return False


def consume_injections(paths: RunPaths, on_error: Callable[[str], None]) -> Iterator[InjectRequest]:
    """Yields and deletes the pending inject requests. Calls `on_error` with a message for each invalid one."""
    with contextlib.suppress(OSError):
        for path in sorted(lookup.glob(paths.control, "*.json")):
            try:
                request = _parse(read_json(path))
            except (RunFolderError, UsageError, KeyError, TypeError, ValueError) as error:
                if is_transient(error):
                    continue
                on_error(f"the request {path.name} is invalid: {error}")
                path.unlink(missing_ok=True)
                continue
            path.unlink(missing_ok=True)
            yield request


def _parse(value: dict[str, object]) -> InjectRequest:
    kind = value["kind"]
    replica = value.get("replica")
    rank = value.get("rank", 0)
    seconds = value.get("seconds")
    fault, _ = parse_fault(str(kind))
    if fault.target is Target.RUN:
        replica = None
    elif not isinstance(replica, int):
        raise ValueError(f"replica must be an integer, not {replica!r}")
    if not isinstance(rank, int) or not isinstance(seconds, float | int | None):
        raise ValueError(f"rank must be an integer and seconds a number, not {rank!r} and {seconds!r}")
    return InjectRequest(str(value["id"]), replica, rank, str(kind), seconds)


def _client_request(paths: RunPaths) -> tuple[str, int] | None:
    """Returns the reason and the exit code if the client of a training mesh has asked for a stop."""
    with contextlib.suppress(RunFolderError):
        request = read_json(paths.mesh_files(os.environ).stop)
        return request["why"], request["code"]
    return None


async def poll_requests(
    paths: RunPaths,
    files: IOThread,
    agents: AgentRegistry,
    stopper: Stopper,
    inject: Callable[[InjectRequest], None],
    note: Callable[[str], None],
    is_logged: Callable[[], bool],
) -> None:
    """Handles request files until cancelled. `is_logged` returns whether a successor would find the events so far.

    The stop file stays until then, because this controller may die or be deposed.
    """
    while True:
        await asyncio.sleep(POLL_INTERVAL)
        if await files.do(lambda: os.path.exists(refreshed(paths.stop))):
            if stopper.supervisor.state.stop_reason is not Reason.USER_STOP:
                stopper.stop("the user requested a stop", 128 + signal.SIGTERM, Reason.USER_STOP)
            if is_logged():
                await files.do(partial(consume_flag, paths.stop))
        has_open_mesh = env.MESH_ID in os.environ and not stopper.supervisor.state.stop
        if has_open_mesh and (stop := await files.do(partial(_client_request, paths))):
            stopper.stop_mesh(*stop)
        if await files.do(partial(consume_flag, paths.save)):
            timeout = max(stopper.policy.save_timeout, stopper.policy.save_within)
            stopper.save("the user requested a checkpoint", timeout)
        if not agents.missing:  # an agent that has not reconnected yet would miss the command
            errors: list[str] = []
            # The generator runs in the file thread, which must not record events, so its errors are collected.
            requests = await files.do(partial(list[InjectRequest], consume_injections(paths, errors.append)))
            for error in errors:
                note(error)
            for request in requests:
                inject(request)

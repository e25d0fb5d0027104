"""Runs the user's failure handlers, which must not block or break the mesh's event loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading

from slurm_ft.mesh.calls.state import Handler
from slurm_ft.mesh.errors import MeshFailure
from slurm_ft.mesh.values import log
from slurm_ft.util.aio import wait_for

HANDLER_TIMEOUT = 60.0
"""Seconds after which recovery continues without a failure handler's result."""


async def run_handler(handler: Handler, failure: MeshFailure) -> object:
    """Runs a user's handler in a new thread and returns its result, or None if it raises or times out."""
    future: concurrent.futures.Future[object] = concurrent.futures.Future()

    def run() -> None:
        result: object = None
        try:
            result = handler(failure)
        except Exception:
            log.exception("a failure handler raised an exception")
        future.set_result(result)

    threading.Thread(target=run, name="slurm-ft-handler", daemon=True).start()
    try:
        return await wait_for(asyncio.shield(asyncio.wrap_future(future)), HANDLER_TIMEOUT)
    except TimeoutError:
        log.error("a failure handler did not return within %g s", HANDLER_TIMEOUT)
        return None

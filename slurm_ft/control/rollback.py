"""Requests a rollback of a run from another process, and waits for it."""

from __future__ import annotations

import time
from collections.abc import Callable

from slurm_ft.control.commands import POLL_SECONDS, Wait, write_error
from slurm_ft.core import rollbacks
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.errors import RunFailed
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.watch import RunWatch
from slurm_ft.run_folder import rollback_files
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.rollback_files import Request
from slurm_ft.util import lookup, secrets
from slurm_ft.util.coherence import refreshed
from slurm_ft.util.files import relocated


def plan(paths: RunPaths, ledger: Ledger, step: int | None, skip: int | range) -> Request:
    """Fills in the defaults. A number for `skip` counts from where the trouble has begun. Raises UsageError."""
    state = ledger.state
    index = ledger.checkpoints
    rollbacks.check_program(state)
    index.rename(lambda path: relocated(path, ledger.run_info.get("folder", ""), paths.root))
    stored = rollback_files.stored(index.of_training())
    if step is None:
        step = rollbacks.default_step(state, index, stored)
    if isinstance(skip, range):
        rollback = Rollback(secrets.token_hex(6), step, skip.start, len(skip))
    else:
        rollback = Rollback(secrets.token_hex(6), step, rollbacks.first_step(step, state), skip)
    rollbacks.check(rollback, state, stored)
    return Request(rollback.id, rollback)


def dismissal() -> Request:
    return Request(secrets.token_hex(6), None)


def send(paths: RunPaths, request: Request) -> None:
    try:
        rollback_files.write_request(paths, request)
    except OSError as error:
        raise write_error(paths.rollback, error) from None


def await_rollback(
    paths: RunPaths, watch: RunWatch, id: str, gone: Callable[[], bool], wait: Wait = time.sleep
) -> Event | None:
    """Returns the request's ROLLED_BACK event, or None if it is left to the next start. Raises RunFailed."""
    while True:
        was_gone = gone()  # before the poll, which then has the run's last events
        is_pending = lookup.exists(refreshed(paths.rollback))
        for event in watch.poll():
            if event.kind is Kind.ROLLED_BACK and event.data["id"] == id:
                return event
            if event.kind is Kind.ROLLBACK_REFUSED and event.data["id"] == id:
                raise RunFailed(event.data["why"], event.data["hint"])
        if not is_pending:
            raise RunFailed("another request has replaced this one", "see `slurm-ft status`")
        if was_gone or watch.ended is not None:
            return None
        wait(POLL_SECONDS)

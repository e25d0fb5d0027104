"""Does a controller's last duties for a run that ends without one. All of it blocks on I/O."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from typing import Unpack

from slurm_ft import optional
from slurm_ft.controller.checkpoints.held_states import RunSituation, Write, reach_keepers, survey, write_patience
from slurm_ft.core.event_data import JitEnded, JitOutcome
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy
from slurm_ft.run_folder import lease
from slurm_ft.run_folder.event_log import Clock, EventLog, last_timestamp
from slurm_ft.run_folder.jit_files import Manifest
from slurm_ft.run_folder.paths import RunPaths

POLL_INTERVAL = 0.1
TRIES = 3
"""Ranks may still be training, and overwrite a snapshot while it is being written."""

optional.import_journal()  # by the end of the job, the installation may be unavailable or replaced


def store_held_states(paths: RunPaths, policy: Policy) -> None:
    """Has the keepers write the states that storage lacks, and records what became of each."""
    keepers = reach_keepers(paths, policy)
    with contextlib.suppress(OSError):
        situation = RunSituation(list(keepers.registry.hosts()), running={}, training=(), saved_at_stop={})
        for tries_left in reversed(range(TRIES)):
            found = survey(keepers, situation)
            for manifest in found.stored:
                _record_stored(paths, manifest)
            # Except as a last chance, the keepers copy a snapshot before they write it.
            writes = [Write(keepers, found.holdings, each, is_last_chance=not tries_left) for each in found.unstored]
            for write in writes:
                _wait(write, write_patience(policy))
                if write.place is not None:
                    _record_stored(paths, write.manifest)
                elif not tries_left:
                    error = write.error or "the write did not finish"
                    _record_state(paths, write.manifest, complete=False, lost=True, error=error)
            if all(write.place is not None for write in writes):
                return


def record_end(paths: RunPaths, code: int, why: str) -> None:
    with contextlib.suppress(OSError):
        _record(paths, Kind.RUN_ENDED, None, {"code": code, "why": why})


def _wait(write: Write, stall_timeout: float) -> None:
    while write.is_running and time.monotonic() - write.active_at < stall_timeout:
        time.sleep(POLL_INTERVAL)
    write.cancel()


def _record_stored(paths: RunPaths, manifest: Manifest) -> None:
    _record_state(paths, manifest, complete=True, seconds=0.0, last_snapshot=manifest.is_sharded)


def _record_state(paths: RunPaths, manifest: Manifest, **result: Unpack[JitOutcome]) -> None:
    state = JitEnded(attempt=manifest.attempt, step=manifest.step, bytes=manifest.size, complete=result["complete"])
    with contextlib.suppress(OSError):  # --jit-dir may have room although the run folder is full
        _record(paths, Kind.JIT_ENDED, manifest.replica, {**state, **result})


def _record(paths: RunPaths, kind: Kind, replica: int | None, data: Mapping[str, object]) -> None:
    clock = Clock()
    clock.not_before(last_timestamp(paths.events))
    with contextlib.closing(EventLog(paths.events)) as log:
        log.append(Event(clock(), kind, replica, data, lease.newest_epoch(paths.lease)))

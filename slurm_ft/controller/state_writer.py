"""Publishes the run's current status in `state.json` and in the controller's log."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft.controller.detect.losses import LossMonitor
from slurm_ft.controller.loop import Supervisor
from slurm_ft.controller.recorder import Recorder
from slurm_ft.controller.services.job_comment import JobComment, summary
from slurm_ft.controller.training import TrainingTracker
from slurm_ft.core.decide import explain, is_steady
from slurm_ft.core.divergence import DivergenceDetector
from slurm_ft.core.state_json import state_json
from slurm_ft.run_folder.event_log import Clock
from slurm_ft.run_folder.lease import LeaseHolder
from slurm_ft.util.files import write_json
from slurm_ft.util.io_thread import IOThread

WRITE_INTERVAL = 1.0
MAX_WRITE_INTERVAL = 5.0
"""Seconds between writes for a large run in a steady state. Readers treat a file twice as old as stale."""
STRIP_NUMBERS = str.maketrans("", "", "0123456789.")

log = logging.getLogger("slurm_ft.controller")


@dataclass
class StateWriter:
    path: Path
    files: IOThread
    clock: Clock
    supervisor: Supervisor
    recorder: Recorder
    training: TrainingTracker
    divergence: DivergenceDetector
    losses: LossMonitor
    comment: JobComment

    def __post_init__(self) -> None:
        self._logged: dict[int, str] = {}

    async def run(self, lease: LeaseHolder, heartbeat_interval: float) -> None:
        """Writes the file periodically while the controller holds the lease."""
        written_at = float("-inf")
        steady_interval = min(heartbeat_interval, MAX_WRITE_INTERVAL) - WRITE_INTERVAL / 2
        while lease.may_act():
            if time.monotonic() - written_at >= steady_interval or not is_steady(self.supervisor.state):
                written_at = time.monotonic()
                try:
                    await self.files.do(partial(write_json, self.path, self.content(), indent=None))
                except OSError as error:
                    log.warning("cannot write state.json: %s", error)
            await asyncio.sleep(WRITE_INTERVAL)

    def queue_final_write(self) -> None:
        self.files.post(partial(write_json, self.path, self.content(), indent=None))

    def content(self) -> dict[str, Any]:
        now = self.clock()
        state = self.supervisor.state
        reasons = explain(now, state, self.supervisor.reasons)
        data = state_json(now, state, self.recorder.session_info, self.training.progress, reasons)
        for_successor = {"weights_equal_at": self.divergence.equal_at, "loss_watch": self.losses.to_json()}
        return {**data, **for_successor, "ends": self.comment.ends}

    def summary(self) -> str:
        return summary(self.supervisor.state, self.training.progress)

    def log_changes(self) -> None:
        """Logs each replica's status when it changes in more than its numbers, such as elapsed seconds."""
        reasons = self.supervisor.reasons
        for replica in self._logged.keys() - reasons.keys():
            log.info("replica %d is training", replica)
            del self._logged[replica]
        for replica, reason in reasons.items():
            text = reason.translate(STRIP_NUMBERS)
            if self._logged.get(replica) != text:
                self._logged[replica] = text
                log.info("replica %d %s: %s", replica, self.supervisor.state.replicas[replica].state, reason)

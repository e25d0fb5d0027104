"""Fetches the peers' newest state in the background, until the quorum heals this rank."""

from __future__ import annotations

import logging
import threading
from typing import Any

import torch

from slurm_ft.train.replicas.healing.catch_up.directory import Directory
from slurm_ft.train.replicas.healing.catch_up.offers import STATE
from slurm_ft.train.replicas.healing.transport.wire import TransportError

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.1


class Prefetch:
    """Follows the offers of the replicas `donors`, and starts over when they commit. Unchanged chunks are kept.

    `own` is this rank's state if it receives in place. The thread then writes to it, so the rank must not compute or
    serve with it before `finish`.
    """

    def __init__(self, directory: Directory, donors: list[int], own: Any) -> None:
        self._directory = directory
        self._donors = donors
        self._own = own
        self.begun: int | None = None
        """The sync step of the latest transfer."""
        self.completed: int | None = None
        """The sync step of the latest transfer that has finished."""
        self._finishing = threading.Event()
        self._canceled = False
        device = torch.accelerator.current_device_index() if torch.accelerator.is_available() else None
        self._thread = threading.Thread(target=self._run, args=(device,), name="slurm-ft prefetch", daemon=True)
        self._thread.start()

    def finish(self, cancel: bool = False) -> None:
        """Waits for the transfer of the current offer, and stops. With `cancel`, no further transfer starts."""
        self._canceled = cancel
        self._finishing.set()
        self._thread.join()
        self._own = None

    def _run(self, device: int | None) -> None:
        if device is not None:
            torch.accelerator.set_device_index(device)
        while not self._canceled:
            last = self._finishing.is_set()
            self._fetch_newest(last)
            if last:
                return
            self._finishing.wait(POLL_INTERVAL)

    def _fetch_newest(self, last: bool) -> None:
        """Fetches the newest offer, unless this rank has it. The `last` request also cancels further offers."""
        peers = list(self._directory.ask_all(self._donors, prefetch=not last, joiner=self._directory.replica))
        # Asking a lost node takes seconds, so it is asked only once.
        self._donors = [peer.replica for peer in peers]
        if not peers:
            self._donors = self._directory.candidates
            return
        step = max((peer.offered for peer in peers if peer.offered is not None), default=None)
        if step is None or step == self.completed:
            return
        # Donors that have not made their offer yet join in when they do.
        offering = [peer.address for peer in peers if peer.offered == step]
        others = [peer.address for peer in peers if peer.offered != step]
        self.begun = step
        try:
            self._directory.transport.prefetch(offering + others, STATE, step, self._own)
            self.completed = step
        except (TransportError, TimeoutError) as error:
            logger.info("the prefetch of sync step %d ended early: %s", step, error)

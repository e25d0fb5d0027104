"""Finds the ranks of other replicas through the run folder, and asks them for their status."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import as_completed
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from slurm_ft import env
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.replicas.healing.transport.wire import TransportError
from slurm_ft.train.runtime.session import session_id
from slurm_ft.util.coherence import read_shared
from slurm_ft.util.files import write_atomic
from slurm_ft.util.threads import in_thread

logger = logging.getLogger(__name__)

MAX_CANDIDATES = 16
"""The replicas that a joining rank asks. They are spread over the run, so that one lost rack does not take them all."""


@dataclass(frozen=True)
class PeerStatus:
    """What a rank reports about itself. Times are in seconds.

    Attributes:
        replica: The replica's number.
        address: The address of its transport.
        training: Whether it has completed a training step or requested a quorum, and has no heal pending.
        voted: Whether it has voted on a sync step.
        step: The sync step of its state.
        training_steps: The training steps that this process has completed.
        step_seconds: The usual time of a training step.
        interval_seconds: The usual time between two sync steps.
        steps_left: Training steps until it requests the next quorum; 0 or less during a sync step.
        waiting_seconds: How long it has waited for a quorum; 0 if it does not wait.
        offered: The sync step of the state that can be prefetched, if any.
        copies: For each requested copy of the local state, by training step, whether it was taken.
        saving: Whether it is about to synchronize for a requested checkpoint.
        healing: Whether the current quorum heals it.
        receiving: Whether it has recently received state.
        summary: The encoded summary of its state, if the request asked for it.
    """

    replica: int
    address: str
    training: bool
    voted: bool
    step: int
    training_steps: int
    step_seconds: float
    interval_seconds: float
    steps_left: int
    waiting_seconds: float
    offered: int | None
    copies: dict[str, bool]
    saving: bool
    healing: bool
    receiving: bool
    summary: str


class Directory:
    """The addresses of a run's ranks, one file each. Without them, replicas heal entirely inside the quorum."""

    def __init__(self, transport: PeerTransport[Any], environ: Mapping[str, str]) -> None:
        self.transport = transport
        self.replica = int(environ.get(env.REPLICA) or 0)
        self.rank = int(environ.get("RANK") or 0)
        replicas = int(environ.get(env.NUM_REPLICA_GROUPS) or 1)
        self.others = [(self.replica + offset) % replicas for offset in range(1, replicas)]
        stride = max(len(self.others) // MAX_CANDIDATES, 1)
        self.candidates = self.others[::stride][:MAX_CANDIDATES]
        self._paths = RunPaths(environ[env.RUN])
        self._session = session_id(self._paths.root)
        self._addresses: dict[tuple[int, int], str] = {}

    def _file(self, replica: int, rank: int) -> Path:
        return self._paths.peers / f"{replica}.{rank}"

    def publish(self) -> None:
        """Writes this rank's address to the run folder."""
        try:
            self._paths.peers.mkdir(exist_ok=True)
            write_atomic(self._file(self.replica, self.rank), f"{self.transport.metadata()} {self._session}")
        except OSError as error:
            logger.warning("restarted replicas cannot prefetch this rank's state: %s", error)

    def _read_address(self, replica: int, rank: int) -> str:
        address, _, session = read_shared(self._file(replica, rank)).decode().partition(" ")
        if session != self._session:  # that node may now belong to another job
            raise FileNotFoundError(f"replica {replica} has not started in this job")
        return address

    def ask(self, replica: int, rank: int | None = None, **request: Any) -> PeerStatus | None:
        """Returns the status of a rank, by default of the one with this rank's number. None if it does not respond."""
        if rank is None:
            rank = self.rank
        try:
            # An address is remembered only while it responds, because a restarted rank has a new one.
            address = self._addresses.pop((replica, rank), None)
            if address is None:
                address = self._read_address(replica, rank)
            status = PeerStatus(**self.transport.query(address, request))
        except (OSError, TransportError, TypeError):  # TypeError: the response is no status
            return None
        self._addresses[replica, rank] = address
        return status

    def ask_all(self, replicas: Iterable[int], **request: Any) -> Iterator[PeerStatus]:
        """Yields the statuses as they arrive, so that a caller need not wait for a lost node."""
        futures = [in_thread("slurm-ft status", partial(self.ask, replica, **request)) for replica in replicas]
        for future in as_completed(futures):
            if error := future.exception():  # one peer's odd response must not end this rank
                logger.warning("cannot ask a peer for its status: %r", error)
            elif status := future.result():
                yield status

    def training_peers(self, **request: Any) -> Iterator[PeerStatus]:
        """Yields the statuses of the candidates that are training, as they arrive."""
        return (peer for peer in self.ask_all(self.candidates, **request) if peer.training)

    def transfer_is_moving(self, ranks: int) -> bool:
        """Returns whether any of the `ranks` ranks of a healing replica is receiving state."""
        for peer in self.ask_all([self.replica, *self.others]):
            if not peer.healing:
                continue
            for rank in range(ranks):
                status = self.ask(peer.replica, rank)
                if status is not None and status.receiving:
                    return True
        return False

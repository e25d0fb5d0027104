"""A joining rank's side of the catch-up: prefetches a donor's state, and schedules the first quorum request."""

from __future__ import annotations

import itertools
import logging
import math
import os
import threading
import time
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.train.patches.torch_internals import runs_collective
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import lighthouse
from slurm_ft.train.replicas.healing.catch_up.directory import Directory, PeerStatus
from slurm_ft.train.replicas.healing.catch_up.interval import CatchUpManager, Interval
from slurm_ft.train.replicas.healing.catch_up.offers import STATE, copy_name
from slurm_ft.train.replicas.healing.transport.wire import TransportError
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.collectives import LONG_WAIT, ReplicaGroup
from slurm_ft.train.runtime.rank_info import RankInfo

logger = logging.getLogger(__name__)

POLL_INTERVAL = 0.1

MIN_OVERLAP = 2.0
"""With fewer seconds between sync steps there is little to overlap with, and the rank joins at once."""
MAX_DONORS = 4
MAX_LAG = 10.0
"""Seconds that peers may wait for a replica that continues its interval from the keeper. Beyond that it skips ahead."""
NOTICE = 1.0
"""Seconds by which a request precedes the training step that it must not miss."""
ALLOCATION_RATE = 2e9
"""Bytes per second at which a donor is assumed to get the memory for a copy. A slower one stops for the remainder."""
COPY_TRIES = 3
STEP_COPY_NOTICES = (0.1, NOTICE, NOTICE, 3 * NOTICE)
"""The notice of each try in per-step training. The first is short, because the recovery waits for this copy."""
STALLED_AFTER = 1.0
"""Seconds that a donor waits for a quorum before its next training step is no longer expected."""


class Prefetch:
    """Fetches the peers' newest state in the background, until the quorum heals this rank.

    It follows the offers of the replicas `donors`, and starts over when they commit. Unchanged chunks are kept.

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


def peers_are_training(directory: Directory) -> bool:
    """Returns whether this replica joins a running training. At the start of a job, replicas wait for each other."""
    restarted = RankInfo.from_environ().is_restart
    return any(restarted or peer.voted for peer in directory.training_peers())


class Joiner:
    """Decides what a joining rank prefetches, and when it requests its first quorum.

    All ranks of the replica must make the same calls. Rank 0 takes the decisions that must be equal.

    The training thread makes all calls, except `on_quorum`, which runs in torchft's quorum thread.
    """

    def __init__(self, manager: CatchUpManager, directory: Directory) -> None:
        self._owner: CatchUpManager = weakref.proxy(manager)
        self._view = ManagerView(self._owner)
        self._directory = directory
        self._transport = directory.transport
        self._ranks = ReplicaGroup(self._view.store.clone, self._view.rank, self._view.ranks_per_replica, LONG_WAIT)
        self._donors: list[int] = []
        self._prefetch: Prefetch | None = None
        self.peer_interval = 0.0
        """The peers' seconds between two sync steps."""

    def leading_peer(self) -> PeerStatus | None:
        """Returns the status of a training peer, the same in all ranks, and updates `peer_interval`."""
        peer = self._ranks.broadcast(lambda: next(self._directory.training_peers(), None))
        self.peer_interval = peer.interval_seconds if peer else 0.0
        return peer

    def needs_warm_up(self) -> bool:
        """Returns whether to discard one training step, so that peers do not wait for its compilation."""
        peer = self.leading_peer()
        if peer is None:
            return False
        return self._is_behind(peer) or self.peer_interval >= MIN_OVERLAP

    def _is_behind(self, peer: PeerStatus) -> bool:
        return bool(peer.step > self._owner.current_step())

    def _can_prefetch(self) -> bool:
        """Returns whether this replica can fetch its state outside the quorum.

        The ranks of a donor make their offers independently, so reading the state must not be a collective.
        """
        if self._view.transport is not self._transport:  # the program has chosen another one
            return False
        if self._transport.pickles_state:  # each offer would stop the donors for a copy
            return False
        if self._view.ranks_per_replica == 1:
            return True
        return self._ranks.all(not runs_collective(self._view.full_state_dict))

    def before_first_quorum(self) -> None:
        """Starts to fetch the state in per-step training, so that it arrives during the peers' next pass."""
        peer = self.leading_peer()
        if peer is None:
            return
        is_worthwhile = self._is_behind(peer) and self.peer_interval >= MIN_OVERLAP
        if not is_worthwhile or not self._can_prefetch():
            return
        prefetch = self._start_prefetch()

        def is_in_later_pass(donor: PeerStatus) -> bool:
            """Returns whether the prefetch of a later step has begun, or the donor is two steps further anyway."""
            steps_further = donor.step - peer.step
            if steps_further == 1:
                return prefetch.begun == donor.step
            return steps_further > 1

        if self._owner.computes_before_quorum:  # an earlier request would get the quorum of the pass that is under way
            self._wait_until(is_in_later_pass)

    def after_first_step(self, interval: Interval) -> None:
        """Aligns the interval of DiLoCo or LocalSGD with the peers', and fetches the state between sync steps."""
        peer = self.leading_peer()
        if peer is None:
            return
        self._align_interval(interval, peer)
        if interval.steps_left > 1 or self.peer_interval < MIN_OVERLAP:
            return
        prefetches = self._is_behind(peer) and self._can_prefetch()
        if prefetches and self._fetch_local_state(interval):
            self._fetch_shared_state_until_due()
        else:
            self._wait_until(_is_due)

    def _align_interval(self, interval: Interval, peer: PeerStatus) -> None:
        """Skips the training steps that a heal would discard, or for which the peers would wait too long."""
        if self._is_behind(peer):
            interval.sync.skip_to_sync()
            return
        lag = interval.steps_left - 1 - max(peer.steps_left, 0)  # training steps for which the peers would wait
        if lag * peer.step_seconds > MAX_LAG and not _all_replicas_required():
            interval.sync.local_step += lag

    def _fetch_shared_state_until_due(self) -> None:
        """Prefetches the shared state once this rank has the local one. Returns when it is to request its quorum."""
        self._transport.has_local_state = True
        self._owner.receive_in_place()
        prefetch = self._start_prefetch()
        first_step = max((donor.step for donor in self._poll_donors()), default=0)

        def is_ready(donor: PeerStatus) -> bool:
            """Returns whether the prefetch is complete, or the donor has passed another sync step.

            If a whole interval is too short for the shared state, the peers wait once for the remainder.
            """
            return prefetch.completed == donor.step or donor.step > first_step

        self._wait_until(is_ready)
        self._ranks.barrier()  # or rank 0 would make the peers wait for the transfer of a slower rank
        self._wait_until(lambda donor: _is_due(donor) and is_ready(donor))

    def _poll_donors(self, **request: Any) -> list[PeerStatus]:
        """Returns the statuses of the donors, and chooses new donors if none is left."""
        peers = [peer for peer in self._directory.ask_all(self._donors, **request) if peer.training]
        if not peers:
            peers = list(itertools.islice(self._directory.training_peers(), MAX_DONORS))
        self._donors = [peer.replica for peer in peers]
        return peers

    def _wait_until(self, condition: Callable[[PeerStatus], bool]) -> bool:
        """Waits for a donor that meets the condition. Returns False if the peers are gone or need this replica now."""
        progress.send("waits")  # a peer that stalls from now on counts as hung
        while peers := self._poll_donors():
            if any(map(condition, peers)):
                return True
            if any(map(_is_blocked, peers)):
                break
            time.sleep(POLL_INTERVAL)
        return False

    def _start_prefetch(self) -> Prefetch:
        self._owner.before_prefetch()
        own = self._transport.into() if self._transport.into else None
        self._prefetch = Prefetch(self._directory, [peer.replica for peer in self._poll_donors()], own)
        return self._prefetch

    def on_quorum(self, heal: bool) -> None:
        """Arranges for the prefetch to end before the heal. It continues while the process group is configured."""
        if self._prefetch is None:
            return
        if heal:
            self._transport.before_receive = self._prefetch.finish
        else:
            self._prefetch.finish(cancel=True)
            self._prefetch = None
            self._transport.before_receive = None

    def _fetch_local_state(self, interval: Interval) -> bool:
        """Loads one peer's copy of one training step into all ranks. Returns whether that succeeded."""
        self._owner.before_prefetch()
        for _ in range(COPY_TRIES):
            choice = self._ranks.broadcast(lambda: self._choose_copy(interval))
            if choice is None:
                return False
            if self._ranks.all(self._fetch_copy(interval, *choice)):
                return True
        logger.warning("got no copy of a peer's optimizer state; the peers will wait for the whole transfer")
        return False

    def _choose_copy(self, interval: Interval) -> tuple[int, int] | None:
        """Returns a donor, and a training step far enough ahead for all its ranks to get the request and the memory."""
        peers = self._poll_donors()
        if not peers or any(map(_is_blocked, peers)):
            return None
        donor = min(peers, key=lambda peer: peer.steps_left)  # the one that is ahead can spare the time for the copy
        copy_bytes = sum(tensor.nbytes for tensor in interval.tensors_to_copy().values())
        return donor.replica, _step_to_copy(donor, copy_bytes, NOTICE)

    def _wait_for_copy(self, replica: int, training_steps: int) -> PeerStatus | None:
        """Requests a copy until the donor has passed `training_steps`. Returns its status if it has taken the copy."""
        donor: PeerStatus | None = None

        def has_copied_or_left(_: PeerStatus) -> bool:
            nonlocal donor
            donor = self._directory.ask(replica, copy=training_steps)
            if donor is None or not donor.training:
                return True
            return donor.training_steps >= training_steps

        if not self._wait_until(has_copied_or_left) or donor is None:
            return None
        return donor if donor.copies.get(str(training_steps)) else None

    def _fetch_copy(self, interval: Interval, replica: int, training_steps: int) -> bool:
        """Overwrites this rank's local state with a donor's copy at `training_steps`. Returns whether it succeeded."""
        donor = self._wait_for_copy(replica, training_steps)
        if donor is None:
            return False
        own = interval.tensors_to_copy()
        received = self._receive_copy(donor, training_steps, own)
        if received is None:
            return False
        if _shapes(received) != _shapes(own):
            return False  # some parameters had no gradient in the first step, and have no optimizer state yet
        for name, tensor in own.items():
            tensor.copy_(received[name])  # does nothing for tensors that were received in place
        return True

    def fetch_step_copy(self, size: int) -> dict[str, torch.Tensor] | None:
        """Returns one peer's copy of `size` bytes in per-step training, in host memory. All ranks get the same step.

        Returns None if no peer trains, or none has room for the copy.
        """
        for notice in STEP_COPY_NOTICES:
            choice = self._ranks.broadcast(partial(self._choose_step_copy, size, notice))
            if choice is None:
                return None
            copy = self._receive_step_copy(*choice, size)
            if self._ranks.all(copy is not None):
                return copy
        return None

    def _choose_step_copy(self, size: int, notice: float) -> tuple[int, int] | None:
        peers = self._poll_donors()
        if not peers:
            return None
        donor = peers[0]
        # The donor then stops to allocate the memory, which costs less than one more long step without this replica.
        has_long_steps = notice + size / ALLOCATION_RATE < donor.step_seconds / 4
        if has_long_steps or donor.waiting_seconds > STALLED_AFTER:
            return donor.replica, donor.training_steps + 1
        return donor.replica, _step_to_copy(donor, size, notice)

    def _receive_step_copy(self, replica: int, training_steps: int, size: int) -> dict[str, torch.Tensor] | None:
        """Requests a copy until the donor has taken it, has passed its step, or cannot get there by itself."""
        progress.send("waits")
        deadline = time.monotonic() + MAX_LAG + 4 * size / ALLOCATION_RATE  # for a donor that waits for this replica
        while donor := self._directory.ask(replica, copy=training_steps):
            if donor.copies.get(str(training_steps)):
                return self._receive_copy(donor, training_steps, own=None)
            has_failed = str(training_steps) in donor.copies or donor.training_steps >= training_steps
            is_out_of_reach = donor.training_steps + 1 < training_steps or time.monotonic() > deadline
            is_stalled = donor.waiting_seconds > STALLED_AFTER and is_out_of_reach
            if has_failed or is_stalled or not donor.training:
                break
            time.sleep(POLL_INTERVAL)
        return None

    def _receive_copy(self, donor: PeerStatus, training_steps: int, own: Any) -> dict[str, torch.Tensor] | None:
        try:
            return dict(self._transport.prefetch([donor.address], copy_name(training_steps), 0, own))
        except (TransportError, TimeoutError) as error:
            logger.warning("cannot fetch the copy of replica %d: %s", donor.replica, error)
            return None
        finally:
            self._transport.forget_chunks()


def _step_to_copy(donor: PeerStatus, size: int, notice: float) -> int:
    """Returns the first training step that leaves the donor `notice` seconds, and the time to allocate `size` bytes."""
    seconds = notice + size / ALLOCATION_RATE
    return donor.training_steps + 1 + math.ceil(seconds / max(donor.step_seconds, 0.001))


def _shapes(tensors: dict[str, torch.Tensor]) -> dict[str, torch.Size]:
    return {name: tensor.shape for name, tensor in tensors.items()}


def _all_replicas_required() -> bool:
    """Returns whether --min-replicas equals --replicas.

    The user then prefers waiting to a result that depends on failures.
    """
    return os.environ.get(env.MIN_REPLICAS, "") == os.environ.get(env.NUM_REPLICA_GROUPS)


def _is_due(peer: PeerStatus) -> bool:
    """Returns whether a peer is about to request a quorum.

    The join timeout counts from the first request, so an earlier request would leave the healthy replicas less time. A
    sync step for a requested checkpoint is left to the peers, so that it does not wait for a transfer.
    """
    if peer.saving:
        return False
    has_requested = peer.waiting_seconds > 0
    is_in_last_steps = peer.steps_left > 0 and (peer.steps_left - 1) * peer.step_seconds <= NOTICE
    return has_requested or is_in_last_steps


def _is_blocked(peer: PeerStatus) -> bool:
    """Returns whether a peer seems to get no quorum without this replica."""
    minimum = RankInfo.from_environ().min_replicas
    if peer.waiting_seconds > 0 and minimum > 1:
        status = lighthouse.fetch_status(lighthouse.configured_url())
        if status is not None and len(status.replicas) < minimum:
            return True
    return peer.waiting_seconds > max(peer.interval_seconds, MAX_LAG)

"""What a Manager checks before it votes for a sync step, and the exceptions that it makes. It acts on the results.

A vote needs a complete state, valid all-reduces, and no live *outsider*: a replica outside the quorum may hold a newer
state. The controller may have a replica vote against a step, and a requested checkpoint may waive torchft's minimum.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist

from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.recovery.saver import Saver, local_saver
from slurm_ft.train.replicas import lighthouse, survivors
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.communication.step_agreement import STEPS_AHEAD
from slurm_ft.train.runtime.rank_info import RankInfo

DISCOVERY_TIMEOUT = 3.0
"""Seconds within which a restarted Lighthouse receives a heartbeat from every live replica."""
POLL_INTERVAL = 0.1

RESYNC_REASON = "the weights have drifted, so this replica copies a peer's state"


def would_use_torn_state(transport: Any, errored: Callable[[], Exception | None]) -> bool:
    """Returns whether this rank's state is partly overwritten, and cannot wait for another heal."""
    if not getattr(transport, "torn", False):
        return False
    is_taken_for_donor = transport.asked_while_torn
    step_would_commit = errored() is None
    return bool(is_taken_for_donor or step_would_commit)


def require_healed(quorum: Any, step: int, lineage: int | None) -> None:
    """Raises RuntimeError if this rank has missed its replica's heal. Without a fence, `lineage` is None.

    torchft requests the quorum with the step of whichever rank calls last. If that rank is up to date, a rank that is
    behind never heals.
    """
    if step != quorum.max_step:
        raise RuntimeError(f"this rank is at sync step {step}, but its replica was healed to {quorum.max_step}")
    if lineage is None:
        return
    if quorum.lineage and lineage != quorum.lineage:
        raise RuntimeError(f"this rank missed the healing of its replica at sync step {quorum.max_step}")


def find_possibly_trained(step: int, members: frozenset[str]) -> list[str]:
    """Returns the live replicas outside the quorum, if this restarted replica would start over from step 0."""
    would_start_over = step == 0 and RankInfo.from_environ().is_restart
    if not would_start_over:
        return []
    return find_outsiders(members)


def find_outsiders(members: frozenset[str]) -> list[str]:
    """Returns the IDs of all live replicas outside the quorum of `members`.

    A restarted Lighthouse is polled until it has heartbeats from this quorum. By then it has those of the other
    replicas too.
    """
    deadline = time.monotonic() + DISCOVERY_TIMEOUT
    while True:
        alive = lighthouse.current_status().alive
        if members <= alive or time.monotonic() > deadline:
            return sorted(alive - members)
        time.sleep(POLL_INTERVAL)


def find_required_outsiders(required: frozenset[str], members: frozenset[str], is_fenced: bool) -> list[str]:
    """Returns the IDs among `required` that are alive, but not in the quorum of `members`.

    If the Lighthouse does not respond, a replica counts as alive unless the agent has reported it lost.
    """
    missing = sorted(required - members)
    if is_fenced:
        # A lost member may return just after the quorum has formed, and a refusal would waste a try. As after any
        # later return, fencing.py gives the step one result.
        missing = survivors.not_lost(missing)
    if not missing:
        return []
    now = time.monotonic()
    status = lighthouse.fetch_status(lighthouse.configured_url())
    if status is None:
        return survivors.not_lost(missing)
    return [name for name in missing if _is_alive(name, status, now)]


def _is_alive(name: str, status: lighthouse.LighthouseStatus, now: float) -> bool:
    """Returns whether a replica has a recent heartbeat.

    A restarted replica reuses its ID, so only a heartbeat after its reported loss shows that it is alive.
    """
    since_heartbeat = status.heartbeats.get(name, math.inf)
    since_loss = now - survivors.lost.get(name, -math.inf)
    return since_heartbeat < min(lighthouse.MAX_HEARTBEAT_AGE, since_loss)


def check_reductions(group: Any, quorum: Any, device: torch.device) -> None:
    """Raises an exception unless the all-reduces so far are valid. This is a collective across replicas.

    An aborted NCCL or RCCL kernel skips its waits and copies, but still signals each step to its peers. If their GPUs
    are connected directly, as within a node, their all-reduce then completes with garbage and without an error. The
    news of the abort (nccl.py) may come only after they have voted. gloo raises an error instead.

    So each member that has finished its all-reduces without an abort adds a token to one more all-reduce. That may
    itself end in garbage, but has the right sum only if all members have taken part.

    It uses torchft's process group `group` directly, because the Manager would zero the token of a healing replica.
    """
    _raise_if_errored(group)  # waits for the device
    token = quorum.max_step + 1  # differs from the last step's token, which may still be in a buffer
    total = torch.tensor([token], dtype=torch.int64, device=device)
    group.allreduce([total], dist.AllreduceOptions()).wait()
    if total.item() != token * quorum.replica_world_size:
        _raise_if_errored(group)
        raise RuntimeError("aborted by a peer")


def _raise_if_errored(group: Any) -> None:
    error = group.errored()
    if error is not None:
        raise error


class ResyncRequest:
    """Has a replica whose weights have drifted copy a peer's state, without a restart (core/divergence.py).

    The replica takes part in the all-reduces of one more sync step, and then votes against it. Each replica votes by
    itself, so its peers commit. That leaves it one step behind, and the next quorum heals it like any other such
    replica. Only rank 0 acts on the controller's request, because one rank's vote decides for its replica.
    """

    def __init__(self, rank: int) -> None:
        self._is_pending = False
        if rank == 0:
            progress.COMMANDS["resync"] = self._receive

    def _receive(self, command: Mapping[str, Any]) -> None:
        self._is_pending = True

    def take(self, quorum: Any) -> bool:
        """Returns whether to vote against the sync step of this quorum. That needs a peer which will commit it."""
        if not self._is_pending or quorum is None or quorum.max_world_size < 2:
            return False
        self._is_pending = False
        return not quorum.heal


class SaveWaiver:
    """Lets a quorum with too few replicas commit, if a requested checkpoint needs that.

    A quorum below the run's minimum forms only so that the survivors can save (core/decide.py). A program that saves
    only after a commit may commit in it. A program with `on_save` first gets the chance to save without a commit. A
    quorum below a higher minimum of the script forms at any time, so a periodic request waives none.
    """

    def __init__(self) -> None:
        self._votes_before_save = 0

    @contextlib.contextmanager
    def around_vote(self, view: ManagerView, members: int) -> Iterator[None]:
        """Encloses one vote of a quorum that has `members` replicas."""
        minimum = view.min_replica_size
        saver = local_saver()
        if saver is not None and _waits_for_small_quorum(saver, members, minimum):
            self._votes_before_save += 1
            saves_only_after_commit = saver.callback is None
            has_had_its_chance = self._votes_before_save > STEPS_AHEAD + 1
            if saves_only_after_commit or has_had_its_chance:
                view.min_replica_size = 1
        try:
            yield
        finally:
            view.min_replica_size = minimum


def _waits_for_small_quorum(saver: Saver, members: int, script_minimum: int) -> bool:
    """Returns whether a checkpoint waits for the commit of a quorum that is too small."""
    waived_below = RankInfo.from_environ().min_replicas
    if saver.requested:
        waived_below = max(waived_below, script_minimum)
    return bool(saver.waiting) and members < waived_below

"""Lets a new training start from the weights of replica 0, as DDP starts from those of rank 0.

A script may load pretrained weights only in `global_rank() == 0`, which also makes that replica the last to be ready.
The Lighthouse waits only for replicas that it knows. So the others delay their first request for a quorum while the
controller expects replica 0 to create its Manager (`RunProgress.replica_0`). The members of that quorum then
take the weights of the first among them (sync_step.py).

The training may still begin without replica 0, if that is too late or fails, or if the run has no controller. For a
script without a seed, any initial weights will do, so this gives a warning and no error.
"""

from __future__ import annotations

import time

from slurm_ft.train.notices import warn
from slurm_ft.train.patches.torchft_internals import ManagerView
from slurm_ft.train.replicas import donors
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.watchdog import FIRST_STEP_FACTOR
from slurm_ft.train.runtime import progress
from slurm_ft.train.runtime.rank_info import RankInfo
from slurm_ft.train.runtime.timeouts import default_timeouts
from slurm_ft.train.state.shards import State

POLL_INTERVAL = 0.2
ANNOUNCE_AFTER = 10.0
ADVICE = "if only replica 0 loads pretrained weights, load them in every replica, and use a new --run-dir"
NOT_COMING = f"replica 0 is not ready, so the training begins with another replica's initial weights; {ADVICE}"
DISCARDED = (
    "the training has begun without replica 0, and with another replica's initial weights, which differ from its own; "
    f"{ADVICE}"
)


class InitialWeights:
    """One rank's view of where the initial weights come from. Checksums are None where they are unknown."""

    def __init__(self, manager: Manager, state: ReplicatedState) -> None:
        self._manager = manager
        self._state = state
        self._info = RankInfo.from_environ()
        self._has_requested_quorum = False
        self._own: int | None = None
        self._of_training: int | None = None
        self._founders: list[str] = []  # the members of the quorum that has begun the training

    def before_quorum(self) -> None:
        """Waits for replica 0, or there records the script's own weights, which a heal may overwrite from now on."""
        is_first = not self._has_requested_quorum
        self._has_requested_quorum = True
        if not is_first or self._manager.current_step():
            return
        if self._info.replica == 0:
            self._own = self._state.parameter_digest()
        elif not self._manager.joining:
            with self._manager.waiting():
                self._wait_for_replica_0()

    def _wait_for_replica_0(self) -> None:
        """Waits at most as long as a first collective would. By default, that equals NCCL's limit under torchrun."""
        limit = FIRST_STEP_FACTOR * default_timeouts().get("process_group", 60.0)
        began = time.monotonic()
        has_announced = False
        outlook = donors.replica_0()
        if outlook == "awaited":
            progress.send("waits")  # or this replica could count as hung at its start
        while outlook == "awaited" and time.monotonic() - began < limit:
            if time.monotonic() - began >= ANNOUNCE_AFTER and not has_announced:
                has_announced = True
                print(f"slurm-ft: waiting up to {limit:.0f} s for the initial weights of replica 0", flush=True)
            time.sleep(POLL_INTERVAL)
            outlook = donors.replica_0()
        if outlook is not None:
            warn("initial_weights", NOT_COMING)

    def on_training_start(self) -> None:
        self._of_training = self._state.parameter_digest()
        self._founders = sorted(map(_name, self._manager.members))

    def for_peer(self) -> State:
        return {"digest": self._of_training, "founders": self._founders}

    def load_from_peer(self, state: State) -> None:
        self._of_training = state["digest"]
        self._founders = state["founders"]
        are_known = self._own is not None and self._of_training is not None
        # Without a seed, a restart has other weights than those with which it began the training.
        was_absent = _name(ManagerView(self._manager).replica_id) not in self._founders
        if are_known and was_absent and self._own != self._of_training:
            warn("initial_weights", DISCARDED)


def _name(replica_id: str) -> str:
    """Returns a replica's ID without the suffix that changes with its node."""
    return replica_id.partition(":")[0]

"""The events of a run and their JSON form. slurm_ft/run_folder/event_log.py stores them in `events.jsonl`.

Both observations and decisions are events, so replaying the log restores the state of the run. A restarted controller,
`status` and `report` all rely on that.

Readers drop what a deposed controller (slurm_ft/run_folder/lease.py) wrote after the first event of a higher epoch; see
`Fence`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeVar

from slurm_ft.core.migrations import reason_from_message
from slurm_ft.core.reasons import Reason

T = TypeVar("T")


def fast_replace(value: T, **fields: object) -> T:
    """Like `dataclasses.replace`, but ten times faster because it skips `__init__`. Used for every line of a log."""
    after = object.__new__(type(value))
    after.__dict__.update(value.__dict__, **fields)
    return after


class Kind(StrEnum):
    """The type of an event. The values are stored in the event log and must not change."""

    STEP_LAUNCHED = "step_launched"
    AGENT_JOINED = "agent_joined"
    RANKS_STARTED = "ranks_started"
    LAUNCHER = "launcher"  # the user's launcher, such as torchrun, starts a node's ranks
    PROGRESSED = "progressed"
    RANK_FAILED = "rank_failed"
    HANG_LOCATED = "hang_located"  # where the ranks of a hung attempt were
    HANG_EXPLAINED = "hang_explained"  # the collective or the DataLoader that a failed attempt has waited for
    NETWORK_TESTED = "network_tested"  # the nodes of a replica were tested in pairs
    RANK_DONE = "rank_done"
    CLEARING = "clearing"
    AGENT_CLEARED = "agent_cleared"
    AGENT_LOST = "agent_lost"
    AGENT_UNREACHABLE = "agent_unreachable"
    AGENT_RECONNECTED = "agent_reconnected"
    STEP_ENDING = "step_ending"
    STEP_EXITED = "step_exited"
    HOST_REPLACED = "host_replaced"
    DELAYED = "delayed"
    PARKED = "parked"
    STRANDED = "stranded"  # the nodes that a parked replica lacks will not return
    HOST_RETURNED = "host_returned"
    HOST_REMOVED = "host_removed"
    HOST_PLACED = "host_placed"  # Kubernetes has scheduled the pod of a logical node
    HOST_UNFIT = "host_unfit"  # a node failed its health check
    HOST_FIT = "host_fit"  # a node passes its health check again
    HOST_SLOW = "host_slow"  # a node is a straggler
    HOST_STEADY = "host_steady"  # a straggler has caught up
    HOST_DRAINED = "host_drained"
    HOST_RESUMED = "host_resumed"  # Slurm no longer drains a node
    MOVE_REQUESTED = "move_requested"
    MOVE_PROBED = "move_probed"
    MOVE_STARTED = "move_started"
    MOVE_PAUSED = "move_paused"
    MOVE_ENDED = "move_ended"
    JOB_JOINED = "job_joined"  # another job has given its nodes to the run
    JOB_REFUSED = "job_refused"
    JOB_LEAVING = "job_leaving"
    JOB_LEFT = "job_left"
    JOB_SUBMITTED = "job_submitted"  # by --replenish
    JOB_WITHDRAWN = "job_withdrawn"  # such a job has been cancelled, or has ended
    SUBMISSION_FAILED = "submission_failed"
    SUBMISSION_LIMIT = "submission_limit"  # the limit on those submissions is reached, or is reset
    LEAVE_PAUSED = "leave_paused"  # a replica whose job leaves has paused after a commit
    REPLICA_VACATED = "replica_vacated"  # it has given its nodes up
    REPLICA_PLACED = "replica_placed"  # it has all its nodes from one job

    HEAD_STARTED = "head_started"
    RUN_STARTED = "run_started"
    CONTROLLER_STARTED = "controller_started"
    ADOPTED = "adopted"
    STOP_REQUESTED = "stop_requested"
    QUORUM_LOWERED = "quorum_lowered"
    HELD_BACK = "held_back"  # replicas may not commit, because this one has a newer state
    CUT_OFF = "cut_off"  # a stop leaves out the replicas that cannot communicate with those that save
    RUN_ENDED = "run_ended"
    SAVE_REQUESTED = "save_requested"
    SAVE_ASKED = "save_asked"
    SAVED = "saved"
    SAVE_PAUSED = "save_paused"  # a replica has taken its snapshot for a stop, or cannot
    SAVE_EXTENDED = "save_extended"
    SAVE_ENDED = "save_ended"
    CHECKPOINT_STARTED = "checkpoint_started"
    CHECKPOINT_ENDED = "checkpoint_ended"
    JIT_STARTED = "jit_started"  # the remaining ranks write a just-in-time checkpoint
    JIT_ENDED = "jit_ended"
    JIT_STORED = "jit_stored"  # storage has a state that the keepers were given
    MEMORY_SHORT = "memory_short"  # an OOM kill, for which the keepers' memory may be to blame
    MEMORY_RELEASED = "memory_released"  # they have given it back, or had none
    STATE_GIVEN_UP = "state_given_up"  # training keeps failing from a state, so an older one is tried

    PHASE = "phase"
    PHASES = "phases"
    QUORUM = "quorum"
    COMMIT = "commit"
    COMMITS = "commits"
    PROGRESS = "progress"
    TORCHFT_ERROR = "torchft_error"
    TRANSFER = "transfer"  # a rank has received its state from peers
    NONFINITE = "nonfinite"  # a node has computed a non-finite gradient
    MEMBER = "member"
    MEMBER_LEFT = "member_left"  # the script has shut its Managers down, and still runs
    WEIGHTS_SAVED = "weights_saved"  # a rank has succeeded, and had saved weights after its last commit
    LOOP = "loop"  # a loop over `optimizer.steps` has begun, or the script has left it early
    BATCHES = "batches"
    DATA_MODE = "data_mode"
    SURVIVORS_TOLD = "survivors_told"  # the other replicas were notified of a failure
    LAYOUT = "layout"  # the ranks have confirmed a guessed layout, or the run is relaunched with another
    PROTECTION = "protection"  # what failures will cost, whenever that changes
    SEPARATE = "separate"  # several replicas train without torchft
    WEIGHTS = "weights"  # the weights have diverged, or are equal again
    LOSS_ROSE = "loss_rose"
    LOSS_SETTLED = "loss_settled"
    ROLLBACK_STARTED = "rollback_started"
    ROLLBACK_REFUSED = "rollback_refused"
    ROLLED_BACK = "rolled_back"
    INJECTED = "injected"
    KEEPER = "keeper"
    NOTE = "note"


@dataclass(frozen=True)
class Event:
    """One entry of a run's event log.

    Attributes:
        t: Unix time at which the event was recorded.
        kind: The type of the event. Compares equal to its string value, such as `"rank_failed"`.
        replica: The replica that it concerns, or None for the whole run.
        data: Further fields, which depend on `kind`.
        epoch: The lease epoch of the head that recorded it. Each failover increases it.
    """

    t: float
    kind: Kind
    replica: int | None = None
    data: Mapping[str, Any] = field(default_factory=dict)
    epoch: int = 0

    def to_line(self) -> str:
        """Returns the event as one line of JSON, with a trailing newline."""
        value: dict[str, Any] = {"t": round(self.t, 6), "event": str(self.kind)}
        if self.replica is not None:
            value["replica"] = self.replica
        if self.epoch:
            value["epoch"] = self.epoch
        return json.dumps(value | dict(self.data), separators=(",", ":")) + "\n"

    @staticmethod
    def from_line(line: str) -> Event | None:
        """Parses an event.

        Args:
            line: One line of `events.jsonl`.

        Returns:
            The event, or None if the line is corrupt or its kind is unknown to this release.
        """
        try:
            value = json.loads(line)
            kind = Kind(value.pop("event"))
            epoch = int(value.pop("epoch", 0))
            return Event(float(value.pop("t")), kind, value.pop("replica", None), value, epoch)
        except (ValueError, KeyError, AttributeError, TypeError):
            return None


class Fence:
    """Rejects events of an old epoch once an event of a higher epoch has been seen."""

    def __init__(self, epoch: int = 0) -> None:
        self.epoch = epoch

    def admits(self, event: Event) -> bool:
        self.epoch = max(self.epoch, event.epoch)
        return event.epoch == self.epoch


def parse(lines: Iterable[str], fence: Fence | None = None) -> Iterator[Event]:
    """Yields the valid events in these lines. Pass `fence` to carry the epoch over from earlier lines."""
    fence = fence or Fence()
    for line in lines:
        event = Event.from_line(line)
        if event is not None and fence.admits(event):
            yield event


# --- Field access that tolerates corrupt lines and newer releases ---------------------------------------------------


def get_number(data: Mapping[str, Any], name: str) -> float | None:
    """Returns a numeric field, or None if it is missing, not numeric or NaN."""
    value = data.get(name)
    if type(value) is int:
        return value
    if type(value) is float and value == value:  # NaN differs from itself
        return value
    return None


def get_float(data: Mapping[str, Any], name: str) -> float | None:
    """Returns a numeric field, or None. Keeps NaN and infinity, because users need to see such a loss."""
    value = data.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return float(value)


def get_int(data: Mapping[str, Any], name: str) -> int | None:
    value = get_number(data, name)
    return None if value is None or abs(value) == float("inf") else int(value)


def get_reason(data: Mapping[str, Any]) -> Reason:
    """Returns the reason code of an event. An unknown code, written by a newer release, counts as OTHER."""
    if "reason_code" not in data:
        return reason_from_message(str(data.get("why", "")))
    for reason in Reason:
        if reason == data["reason_code"]:
            return reason
    return Reason.OTHER


def occurred_at(event: Event) -> float:
    """Returns when the event occurred on its node, `age` seconds before the controller recorded it."""
    return event.t - max(0.0, get_number(event.data, "age") or 0.0)

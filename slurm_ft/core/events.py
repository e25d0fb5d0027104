"""The event log of a run: `events.jsonl`, append only, the single source for status and report.

Every line is one `Event` in JSON. What the controller decided is an event like what it saw, so folding the log gives
the state of the run again: that is how a restarted controller, `status` and `report` learn it.

What a deposed controller (slurm_ft/lease.py) still wrote after the first event of a higher epoch did not happen: all
readers drop it (`Fence`). A line cut off by a crash stays where it is; the next writer starts a new line, and readers
pass over what is not JSON.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, TypeVar

from slurm_ft.core.legacy_reasons import reason_from_message
from slurm_ft.core.reasons import Reason

T = TypeVar("T")


def fast_replace(value: T, **fields: object) -> T:
    """A frozen dataclass with other values in these fields, for what every line of a log changes:
    `dataclasses.replace` takes ten times as long."""
    after = object.__new__(type(value))
    after.__dict__.update(value.__dict__, **fields)
    return after


class Kind(StrEnum):
    """What can happen. The first group moves a replica; the others are facts for people and reports."""

    STEP_LAUNCHED = "step_launched"
    AGENT_JOINED = "agent_joined"
    RANKS_STARTED = "ranks_started"
    PROGRESSED = "progressed"
    RANK_FAILED = "rank_failed"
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
    HOST_RETURNED = "host_returned"
    HOST_REMOVED = "host_removed"
    HOST_UNFIT = "host_unfit"
    HOST_FIT = "host_fit"
    HOST_SLOW = "host_slow"
    HOST_STEADY = "host_steady"

    HEAD_STARTED = "head_started"
    RUN_STARTED = "run_started"
    CONTROLLER_STARTED = "controller_started"
    ADOPTED = "adopted"
    STOP_REQUESTED = "stop_requested"
    QUORUM_LOWERED = "quorum_lowered"
    RUN_ENDED = "run_ended"
    SAVE_REQUESTED = "save_requested"
    SAVE_ASKED = "save_asked"
    SAVED = "saved"
    SAVE_ENDED = "save_ended"
    CHECKPOINT_STARTED = "checkpoint_started"
    CHECKPOINT_ENDED = "checkpoint_ended"

    PHASE = "phase"
    PHASES = "phases"
    QUORUM = "quorum"
    COMMIT = "commit"
    COMMITS = "commits"
    PROGRESS = "progress"
    TORCHFT_ERROR = "torchft_error"
    MEMBER = "member"
    SURVIVORS_TOLD = "survivors_told"
    SEPARATE = "separate"
    WEIGHTS = "weights"
    INJECTED = "injected"
    KEEPER = "keeper"
    NOTE = "note"


@dataclass(frozen=True)
class Event:
    """One thing that happened at time `t` (seconds since 1970, by a clock that never runs backwards), told by the head
    of an epoch."""

    t: float
    kind: Kind
    replica: int | None = None
    data: Mapping[str, Any] = field(default_factory=dict)
    epoch: int = 0

    def to_line(self) -> str:
        value: dict[str, Any] = {"t": round(self.t, 6), "event": str(self.kind)}
        if self.replica is not None:
            value["replica"] = self.replica
        if self.epoch:
            value["epoch"] = self.epoch
        return json.dumps(value | dict(self.data), separators=(",", ":")) + "\n"

    @staticmethod
    def from_line(line: str) -> Event | None:
        """The event on a line, or None for a line that is damaged or of a newer version's kind."""
        try:
            value = json.loads(line)
            kind = Kind(value.pop("event"))
            epoch = int(value.pop("epoch", 0))
            return Event(float(value.pop("t")), kind, value.pop("replica", None), value, epoch)
        except (ValueError, KeyError, AttributeError, TypeError):
            return None


class Fence:
    """Lets through what counts: nothing of an epoch after a higher one has begun."""

    def __init__(self, epoch: int = 0) -> None:
        self.epoch = epoch

    def admits(self, event: Event) -> bool:
        self.epoch = max(self.epoch, event.epoch)
        return event.epoch == self.epoch


def parse(lines: Iterable[str], fence: Fence | None = None) -> Iterator[Event]:
    """The events on these lines that count. `fence` knows of the lines before them."""
    fence = fence or Fence()
    for line in lines:
        event = Event.from_line(line)
        if event is not None and fence.admits(event):
            yield event


# --- what an event says, although a line may be damaged or of a newer slurm-ft --------------------------------------


def get_number(data: Mapping[str, Any], name: str) -> float | None:
    """A number in an event, or None when it is missing or something else (NaN counts as something else)."""
    value = data.get(name)
    return value if type(value) is int or (type(value) is float and value == value) else None


def get_float(data: Mapping[str, Any], name: str) -> float | None:
    """A measured value, which may well be NaN or infinite: a person must see that a loss is."""
    value = data.get(name)
    return None if isinstance(value, bool) or not isinstance(value, int | float) else float(value)


def get_int(data: Mapping[str, Any], name: str) -> int | None:
    value = get_number(data, name)
    return None if value is None or abs(value) == float("inf") else int(value)


def get_reason(data: Mapping[str, Any]) -> Reason:
    """Returns the reason code of an event. An unknown code, written by a newer release, counts as OTHER."""
    if "reason_code" not in data:
        return reason_from_message(str(data.get("why", "")))
    return next((reason for reason in Reason if reason == data["reason_code"]), Reason.OTHER)


def occurred_at(event: Event) -> float:
    """When it happened where it happened: the controller learnt it `age` seconds later."""
    return event.t - max(0.0, get_number(event.data, "age") or 0.0)

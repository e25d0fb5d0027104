"""Notes that carry state: the only place that knows their keys.

A NOTE event is a message for the user. Some also mark the start or the end of a condition, which `status`,
notifications and the next controller read from the log. Record one with `record(Kind.NOTE, **notes.stalled(...))`, and
recognize it with `topic(event)`.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NotRequired, TypedDict

from slurm_ft.core.events import Event, Kind

WARNING_PREFIX = "warning: "


class Note(TypedDict):
    """The data of a NOTE event. The keys are stored in the event log and must not change."""

    text: str
    age: NotRequired[float]  # seconds since the condition began
    still: NotRequired[bool]
    bad_loss: NotRequired[bool]
    failed_votes: NotRequired[bool]
    held: NotRequired[bool]
    warning: NotRequired[str]
    resume: NotRequired[bool]
    protection_verified: NotRequired[bool]
    routine: NotRequired[bool]
    awaited: NotRequired[int | None]  # the replica's `ReplicaProgress.position`, or None once it has woken
    left_out: NotRequired[bool]
    placeholders: NotRequired[int]
    repeats: NotRequired[int]
    regroup: NotRequired[bool]


class Topic(Enum):
    """What a note says. Each member has a constructor of the same name."""

    STALLED = auto()
    STALL_ENDED = auto()
    AWAITED = auto()
    LEFT_OUT = auto()
    WOKEN = auto()
    QUORUM_HELD = auto()
    REPEATS = auto()
    REGROUP = auto()
    BAD_LOSS = auto()
    VOTES_FAILING = auto()
    VOTES_RECOVERED = auto()
    STATE_HELD = auto()
    RANK_WARNING = auto()
    RESUME = auto()
    PROTECTION_VERIFIED = auto()
    ROUTINE = auto()


def stalled(text: str, seconds: float) -> Note:
    """The event's replica, or else the whole run, has made no progress for `seconds`."""
    return {"text": text, "still": True, "age": seconds}


def stall_ended(text: str) -> Note:
    return {"text": text, "still": False}


def awaited(what: str, seconds: float, position: int) -> Note:
    """A quorum waits for the event's replica, which has stood at `position` for `seconds`."""
    return {"text": f"{what}: no progress for {seconds:.0f} s", "age": seconds, "awaited": position}


def left_out(what: str, seconds: float, position: int) -> Note:
    """Like `awaited`, but the quorum has stopped waiting."""
    return awaited(what, seconds, position) | {"left_out": True}


def woken(text: str) -> Note:
    """Ends `awaited` and `left_out`."""
    return {"text": text, "awaited": None}


def quorum_held(text: str, placeholders: int) -> Note:
    """Makes the Lighthouse wait beyond its join timeout, with this many placeholders. 0 ends that."""
    return {"text": text, "placeholders": placeholders}


def repeats(text: str, sync_steps: int) -> Note:
    """The event's replica trains the last `sync_steps` of its peers again, because those have left the training."""
    return {"text": text, "repeats": sync_steps}


def regroup(text: str) -> Note:
    """Restarts the Lighthouse, and so its join timeout.

    Once that has expired for a waiting replica, the next to arrive would complete a majority of three, and the third
    would miss the quorum in turn.
    """
    return {"text": text, "regroup": True}


def bad_loss(text: str) -> Note:
    """The loss is NaN or infinite."""
    return {"text": text, "bad_loss": True}


def votes_failing(text: str, seconds: float) -> Note:
    """Commit votes have been failing for `seconds`, although no replica has failed."""
    return {"text": text, "failed_votes": True, "age": seconds}


def votes_recovered(text: str) -> Note:
    return {"text": text, "failed_votes": False}


def state_held(text: str) -> Note:
    """The run cannot end, because no place takes its training state. This lasts until it ends."""
    return {"text": f"{WARNING_PREFIX}{text}", "held": True}


def rank_warning(key: str, text: str) -> Note:
    """A warning that every rank and attempt repeats. It is recorded once for each `key`."""
    return {"text": f"{WARNING_PREFIX}{text}", "warning": key}


def resume(text: str) -> Note:
    """Says how a job continues from an earlier one."""
    return {"text": text, "resume": True}


def protection_verified(text: str) -> Note:
    """The run has passed --require-protection, which later jobs do not check again."""
    return {"text": text, "protection_verified": True}


def routine(text: str) -> Note:
    """A message that the job log shows only with --verbose."""
    return {"text": text, "routine": True}


def topic(event: Event) -> Topic | None:
    """Returns None for a plain message, and for any event that is no note."""
    if event.kind is not Kind.NOTE:
        return None
    data = event.data
    if "still" in data:
        return Topic.STALLED if data["still"] else Topic.STALL_ENDED
    if data.get("left_out"):
        return Topic.LEFT_OUT
    if "awaited" in data:
        return Topic.WOKEN if data["awaited"] is None else Topic.AWAITED
    if "placeholders" in data:
        return Topic.QUORUM_HELD
    if "repeats" in data:
        return Topic.REPEATS
    if "failed_votes" in data:
        return Topic.VOTES_FAILING if data["failed_votes"] else Topic.VOTES_RECOVERED
    if data.get("held"):
        return Topic.STATE_HELD
    if "warning" in data:
        return Topic.RANK_WARNING
    if data.get("bad_loss"):
        return Topic.BAD_LOSS
    if data.get("resume"):
        return Topic.RESUME
    if data.get("protection_verified"):
        return Topic.PROTECTION_VERIFIED
    if data.get("regroup"):
        return Topic.REGROUP
    if data.get("routine"):
        return Topic.ROUTINE
    return None


def text_of(event: Event) -> str:
    return str(event.data.get("text", ""))


def position_of(event: Event) -> int:
    """Returns that argument of `awaited` or `left_out`."""
    return int(event.data["awaited"])


def placeholders_of(event: Event) -> int:
    """Returns that argument of `quorum_held`."""
    return int(event.data["placeholders"])


def repeated_steps_of(event: Event) -> int:
    """Returns the argument `sync_steps` of `repeats`."""
    return int(event.data["repeats"])


def warning_of(event: Event) -> tuple[str, str]:
    """Returns the arguments of `rank_warning`."""
    return str(event.data["warning"]), text_of(event).removeprefix(WARNING_PREFIX)

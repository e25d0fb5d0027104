"""The state of a replica's just-in-time (JIT) checkpoints, which its ranks write when they are about to be stopped."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_int


def is_in_storage(data: Mapping[str, Any]) -> bool:
    """Returns whether an event reports a checkpoint that outlasts the job."""
    return data.get("complete") is True and not data.get("in_memory")


@dataclass(frozen=True)
class JitStatus:
    """The latest write, and the latest complete checkpoint.

    Attributes:
        attempt: The attempt of the latest write.
        round: The number of that write within its attempt.
        writing: Whether it is in progress.
        since: When it started or, if it is over, ended.
        complete: Whether it has succeeded. The checkpoint may be only in the keepers' memory.
        step: The training step of the latest complete checkpoint.
    """

    attempt: int = 0
    round: int = 0
    writing: bool = False
    since: float = 0.0
    complete: bool = False
    step: int | None = None

    def observe(self, event: Event) -> JitStatus:
        data = event.data
        after = replace(
            self,
            attempt=get_int(data, "attempt") or 0,
            round=get_int(data, "round") or 0,
            writing=event.kind is Kind.JIT_STARTED,
            since=event.t,
            complete=bool(data.get("complete")),
        )
        return replace(after, step=get_int(data, "step")) if after.complete else after


@dataclass
class JitIndex:
    """The JIT checkpoints of all jobs of a run.

    Attributes:
        all: The JIT_ENDED events, unless the ranks had nothing to write. One that was `in_memory` loses that field
            once storage has its state, and one whose state is lost is left out.
        current: The event of the checkpoint in storage from which each replica would resume in another job.
        held: The event of a newer one that, as far as is known, only the keepers have.
    """

    all: list[Event] = field(default_factory=list)
    current: dict[int | None, Event] = field(default_factory=dict)
    held: dict[int | None, Event] = field(default_factory=dict)

    def observe(self, event: Event) -> None:
        kind = event.kind
        data = event.data
        if kind is Kind.JIT_ENDED:
            self._observe_result(event)
            had_something_to_write = data.get("complete") or data.get("error") or data.get("lost")
            if had_something_to_write:
                self.all.append(event)
        elif kind is Kind.JIT_STORED:
            self._observe_result(event)
        elif kind is Kind.RUN_STARTED:
            self.held.clear()
        elif kind is Kind.RUN_ENDED and data.get("code") == 0:
            self.current.clear()
            self.held.clear()
        elif notes.topic(event) is notes.Topic.RANK_WARNING:
            self._observe_warning(event)
        elif self._has_checkpoint(event.replica) and _makes_obsolete(event):
            self.current.pop(event.replica, None)
            self.held.pop(event.replica, None)

    def _has_checkpoint(self, replica: int | None) -> bool:
        return replica in self.current or replica in self.held

    def _observe_warning(self, event: Event) -> None:
        """Forgets a checkpoint that the ranks have given up, which rank 0 says in a warning."""
        key, _ = notes.warning_of(event)
        for events in (self.current, self.held):
            for replica, saved in list(events.items()):
                if key == f"jit_set_aside:{replica}:{saved.data['step']}":
                    del events[replica]

    def _observe_result(self, event: Event) -> None:
        data = event.data
        replica = event.replica
        if type(data.get("step")) is not int:
            return
        if data.get("lost"):
            self._withdraw(event)
        elif is_in_storage(data):
            self.current[replica] = event
            self._settle_held(event)
        elif data.get("complete"):
            self.held[replica] = event

    def _withdraw(self, loss: Event) -> None:
        """Forgets a checkpoint that was reported as complete, and has been lost since."""
        for events in (self.held, self.current):
            promise = events.get(loss.replica)
            if promise is not None and _instant(promise) == _instant(loss):
                del events[loss.replica]
                self.all = [event for event in self.all if event != promise]  # the loss takes its place
                return

    def _settle_held(self, stored: Event) -> None:
        """Forgets the keepers' checkpoint once storage has that one, or a later one."""
        held = self.held.get(stored.replica)
        if held is None or _instant(stored) < _instant(held):
            return
        del self.held[stored.replica]
        if stored.data["step"] == held.data["step"]:
            data = {name: value for name, value in held.data.items() if name != "in_memory"}
            self.all[self.all.index(held)] = replace(held, data=data)


def _makes_obsolete(event: Event) -> bool:
    """Returns whether the replica has completed an ordinary checkpoint, or has resumed from one."""
    if event.kind is Kind.CHECKPOINT_ENDED:
        return bool(event.data.get("complete"))
    return event.kind is Kind.PHASE and event.data.get("source") == "disk"


def _instant(event: Event) -> tuple[int, int]:
    """Returns the attempt and the training step of a checkpoint, which order it among the others."""
    return get_int(event.data, "attempt") or 0, event.data["step"]

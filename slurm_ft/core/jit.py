"""The state of a replica's just-in-time (JIT) checkpoints, which its ranks write when they are about to be stopped."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_int


@dataclass(frozen=True)
class JitStatus:
    """The latest write, and the latest complete checkpoint.

    Attributes:
        attempt: The attempt of the latest write.
        round: The number of that write within its attempt.
        writing: Whether it is in progress.
        since: When it started or, if it is over, ended.
        complete: Whether it has succeeded.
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
    """The JIT_ENDED events of all jobs of a run. `current` has those that replicas would resume from."""

    all: list[Event] = field(default_factory=list)
    current: dict[int | None, Event] = field(default_factory=dict)

    def observe(self, event: Event) -> None:
        kind = event.kind
        data = event.data
        if kind is Kind.JIT_ENDED:
            self.all.append(event)
            if data.get("complete") and type(data.get("step")) is int:
                self.current[event.replica] = event
            elif data.get("lost"):  # the keepers have not been able to write it
                self.current.pop(event.replica, None)
        elif kind is Kind.RUN_ENDED and data.get("code") == 0:
            self.current.clear()
        elif notes.topic(event) is notes.Topic.RANK_WARNING:  # rank 0 says so when it gives a checkpoint up
            key, _ = notes.warning_of(event)
            self.current = {
                replica: saved
                for replica, saved in self.current.items()
                if key != f"jit_set_aside:{replica}:{saved.data['step']}"
            }
        elif event.replica in self.current:
            is_superseded = kind is Kind.CHECKPOINT_ENDED and data.get("complete")
            is_passed_over = kind is Kind.PHASE and data.get("source") == "disk"
            if is_superseded or is_passed_over:
                del self.current[event.replica]

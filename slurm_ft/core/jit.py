"""The state of a replica's just-in-time (JIT) checkpoints, which its ranks write when they are about to be stopped."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from slurm_ft.core import notes
from slurm_ft.core.events import Event, Kind, get_int

MAX_RESUMES = 2
"""After this many resumes without a new update, the ranks fall back to the last ordinary checkpoint."""
SOURCES = ("jit", "snapshot", "neighbour")
"""The sources of state to which MAX_RESUMES applies. Sharded state has snapshots instead of JIT checkpoints."""


@dataclass(frozen=True)
class JitStatus:
    """The latest write, and the latest complete checkpoint.

    Attributes:
        attempt: The attempt of the latest write.
        round: The number of that write within its attempt.
        writing: Whether it is in progress.
        since: When it started or, if it is over, ended.
        complete: Whether it has succeeded.
        step: The training step of the latest complete checkpoint, or of the snapshot that the replica resumed from.
        saved_by: The attempt that first saved this step.
    """

    attempt: int = 0
    round: int = 0
    writing: bool = False
    since: float = 0.0
    complete: bool = False
    step: int | None = None
    saved_by: int = 0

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
        step = get_int(data, "step")
        return replace(after, step=step, saved_by=after.attempt) if after.complete and step != self.step else after

    def resumed(self, attempt: int, step: int | None) -> JitStatus:
        """Records a resume from one of SOURCES, which an earlier job may have written."""
        return self if step == self.step else replace(self, step=step, saved_by=attempt - 1)

    def may_have_caused(self, attempt: int, step: int | None) -> bool:
        """Returns whether an attempt that failed at training step `step` had resumed from the checkpoint and got no
        further. Such a failure is not held against the program, which has yet to try its ordinary checkpoint."""
        return self.step is not None and 0 < attempt - self.saved_by <= MAX_RESUMES and (step or 0) <= self.step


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

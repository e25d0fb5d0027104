"""A save that was asked for: who is to answer, who has, and whether what was written is a whole.

    SAVE_REQUESTED  the controller asks the agents of all replicas whose ranks run
    SAVE_ASKED      an agent has asked its ranks: those that can answer, and those that got a signal only
    SAVED           a rank has written its part, at this training step, and perhaps where
    SAVE_ENDED      all have answered, or the time is over; `complete` says whether a run can resume from it

A save is complete when its parts are one state: in a torchft run the replicas are equal, so one whole replica
must have written; in other runs all must have. What a program wrote on a signal (`--save-signal`) nobody knows.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from slurm_ft.core.events import Event, Kind

Responder = tuple[int, int]
"""A replica, and the index of a host or the number of a rank in it."""


@dataclass(frozen=True)
class SaveAnswer:
    """A rank's word that it has saved. `wrote` is False where another replica writes for all."""

    step: int
    wrote: bool = True
    path: str = ""
    error: str = ""


@dataclass(frozen=True)
class Save:
    """One save. `attempts` are those of the replicas that were asked, `replicas` all that have a part to save: one that
    was being started again has, and cannot be asked. `due` is when to wait no longer."""

    id: str
    due: float
    why: str
    attempts: Mapping[int, int]
    hosts: frozenset[Responder] = frozenset()
    ranks: frozenset[Responder] = frozenset()
    signalled: frozenset[Responder] = frozenset()
    answers: tuple[tuple[Responder, SaveAnswer], ...] = ()
    replicas: frozenset[int] = frozenset()

    def asked(self, replica: int, attempt: int) -> bool:
        return self.attempts.get(replica) == attempt


@dataclass(frozen=True)
class Outcome:
    """What a save came to: `step` and `path` of a complete one. Where replicas train each for itself, `parts` has
    what each saved: {replica: (step, path)}."""

    complete: bool
    why: str
    step: int = 0
    path: str = ""
    parts: Mapping[int, tuple[int, str]] = field(default_factory=dict)

    @property
    def data(self) -> dict[str, Any]:
        """The data of a SAVE_ENDED."""
        data = {"complete": self.complete, "why": self.why, "step": self.step, "path": self.path}
        parts = {str(replica): list(part) for replica, part in self.parts.items()}
        return {**data, "parts": parts} if parts else data


def requested(event: Event) -> Save:
    """The save that a SAVE_REQUESTED begins."""
    data = event.data
    attempts = {int(replica): int(attempt) for replica, attempt in data.get("attempts", {}).items()}
    hosts = frozenset((int(r), index) for r, count in data.get("hosts", {}).items() for index in range(int(count)))
    due = event.t + float(data.get("within", 0.0))
    replicas = frozenset(map(int, data.get("replicas", attempts)))
    return Save(str(data.get("id", "")), due, str(data.get("why", "")), attempts, hosts, replicas=replicas)


def observe(save: Save, event: Event) -> Save:
    """The save after an agent's or a rank's word; news of another save changes nothing."""
    data, replica = event.data, event.replica
    if replica is None or data.get("id") != save.id or not save.asked(replica, int(data.get("attempt", -1))):
        return save
    if event.kind is Kind.SAVE_ASKED:
        answered = {spot for spot, _ in save.answers}
        able = {(replica, int(rank)) for rank in data.get("able", ())} - answered
        signalled = {(replica, int(rank)) for rank in data.get("signalled", ())}
        hosts = save.hosts - {(replica, int(data["index"]))}
        return replace(save, hosts=hosts, ranks=save.ranks | able, signalled=save.signalled | signalled)
    spot = (replica, int(data["rank"]))
    if any(spot == known for known, _ in save.answers):
        return save
    path, error = str(data.get("path") or ""), str(data.get("error") or "")
    answer = SaveAnswer(int(data.get("step") or 0), data.get("wrote") is not False, path, error)
    return replace(save, ranks=save.ranks - {spot}, answers=(*save.answers, (spot, answer)))


def waits_for(save: Save, running: Mapping[int, int], now: float, stopping: bool) -> frozenset[Responder]:
    """Whom the save waits for now: nobody when its time is over. `running` are the attempts of the replicas
    whose ranks run; one that is gone is not waited for."""
    if now >= save.due:
        return frozenset()
    spots = save.hosts | save.ranks | (save.signalled if stopping else frozenset())
    return frozenset(spot for spot in spots if spot[0] in running and save.asked(spot[0], running[spot[0]]))


def outcome(save: Save, collective: bool) -> Outcome:
    """What the save came to, when nobody is waited for any more."""
    answers = dict(save.answers)
    if not answers:
        if save.signalled:
            return Outcome(False, "the ranks were asked by a signal, which has no answer")
        return Outcome(False, "no rank has answered in time" if save.ranks or save.hosts else "no rank can save")
    errors = [f"rank {r} of replica {n}: {answer.error}" for (n, r), answer in save.answers if answer.error]
    replicas = sorted(save.replicas)
    whole = {r: steps for r in save.attempts if (steps := _saved_step(save, r, answers)) is not None}
    writers = [r for r in whole if any(a.wrote for (n, _), a in save.answers if n == r)]
    written = f"written by replica{'s' if len(writers) > 1 else ''} {', '.join(map(str, writers))}"
    if collective and writers:
        best = max(writers, key=lambda r: whole[r])
        return Outcome(True, written, whole[best], _path(save, best))
    if not collective and set(writers) >= set(replicas):
        parts = {r: (whole[r], _path(save, r)) for r in writers}
        return Outcome(True, written, *min(parts.values()), parts if len(parts) > 1 else {})
    if errors:
        return Outcome(False, errors[0])
    left = [r for r in replicas if r not in whole]
    return Outcome(False, f"not all ranks of replica {left[0]} have saved" if left else "no replica has written")


def _saved_step(save: Save, replica: int, answers: Mapping[Responder, SaveAnswer]) -> int | None:
    """The step that all ranks of a replica have saved, or None."""
    own = [answer for (number, _), answer in answers.items() if number == replica]
    missing = any(number == replica for number, _ in save.ranks | save.hosts)
    if missing or not own or any(answer.error for answer in own) or len({answer.step for answer in own}) != 1:
        return None
    return own[0].step


def _path(save: Save, replica: int) -> str:
    return next((a.path for (number, _), a in save.answers if number == replica and a.path), "")

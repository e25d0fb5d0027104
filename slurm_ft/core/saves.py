"""Tracks a checkpoint request: who must respond, who has, and whether the checkpoint is complete.

    SAVE_REQUESTED  the controller sends the request to the agents of all running replicas
    SAVE_ASKED      an agent lists the ranks that will respond and those that only got a signal
    SAVED           a rank has written its part, with the training step and optionally the path
    SAVE_EXTENDED   the ranks are making progress, and have `within` seconds from now
    SAVE_ENDED      all have responded or the request timed out; `complete` means that a run can resume from it

The replicas of a torchft run are identical, so one replica's checkpoint is enough. In other runs every replica must
write one. A checkpoint triggered by `--save-signal` cannot be confirmed.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from slurm_ft.core.events import Event, Kind

Responder = tuple[int, int]
"""(replica, node index) or (replica, rank)."""


@dataclass(frozen=True)
class SaveAnswer:
    """A rank's response to a checkpoint request. `wrote` is False if another replica writes the checkpoint."""

    step: int
    wrote: bool = True
    path: str = ""
    error: str = ""


@dataclass(frozen=True)
class Save:
    """An open checkpoint request, which times out at `due`.

    `attempts` maps the replicas that received it to their attempts. `replicas` also includes restarting replicas, which
    have state to save but cannot be asked. `hosts` and `ranks` have not responded yet.
    """

    id: str
    due: float
    why: str
    attempts: Mapping[int, int]
    hosts: frozenset[Responder] = frozenset()
    ranks: frozenset[Responder] = frozenset()
    signalled: frozenset[Responder] = frozenset()
    answers: tuple[tuple[Responder, SaveAnswer], ...] = ()
    replicas: frozenset[int] = frozenset()
    began: float = 0.0

    def asked(self, replica: int, attempt: int) -> bool:
        return self.attempts.get(replica) == attempt


@dataclass(frozen=True)
class Outcome:
    """The result of a checkpoint request. `step` and `path` are set if it is complete. For independent replicas,
    `parts` maps each replica to its (step, path)."""

    complete: bool
    why: str
    step: int = 0
    path: str = ""
    parts: Mapping[int, tuple[int, str]] = field(default_factory=dict)
    unconfirmed: bool = False
    """The ranks may have saved, but cannot report it."""

    @property
    def data(self) -> dict[str, Any]:
        """The data of the SAVE_ENDED event."""
        data = {"complete": self.complete, "why": self.why, "step": self.step, "path": self.path}
        if self.unconfirmed:
            data["unconfirmed"] = True
        parts = {str(replica): list(part) for replica, part in self.parts.items()}
        return {**data, "parts": parts} if parts else data


def requested(event: Event) -> Save:
    """Returns the request that a SAVE_REQUESTED event opens."""
    data = event.data
    attempts = {int(replica): int(attempt) for replica, attempt in data.get("attempts", {}).items()}
    hosts = frozenset((int(r), index) for r, count in data.get("hosts", {}).items() for index in range(int(count)))
    due = event.t + float(data.get("within", 0.0))
    replicas = frozenset(map(int, data.get("replicas", attempts)))
    return Save(
        str(data.get("id", "")), due, str(data.get("why", "")), attempts, hosts, replicas=replicas, began=event.t
    )


def observe(save: Save, event: Event) -> Save:
    """Applies a response from an agent or a rank, or an extension. Ignores those of other requests."""
    data = event.data
    replica = event.replica
    if event.kind is Kind.SAVE_EXTENDED and data.get("id") == save.id:
        return replace(save, due=event.t + float(data["within"]))
    if replica is None or data.get("id") != save.id or not save.asked(replica, int(data.get("attempt", -1))):
        return save
    if event.kind is Kind.SAVE_ASKED:
        answered = {responder for responder, _ in save.answers}
        able = {(replica, int(rank)) for rank in data.get("able", ())} - answered
        signalled = {(replica, int(rank)) for rank in data.get("signalled", ())}
        hosts = save.hosts - {(replica, int(data["index"]))}
        return replace(save, hosts=hosts, ranks=save.ranks | able, signalled=save.signalled | signalled)
    responder = (replica, int(data["rank"]))
    if any(responder == known for known, _ in save.answers):
        return save
    path = str(data.get("path") or "")
    error = str(data.get("error") or "")
    answer = SaveAnswer(int(data.get("step") or 0), data.get("wrote") is not False, path, error)
    return replace(save, ranks=save.ranks - {responder}, answers=(*save.answers, (responder, answer)))


def waits_for(save: Save, running: Mapping[int, int], now: float, stopping: bool) -> frozenset[Responder]:
    """Returns the agents and ranks to keep waiting for; none after the timeout. `running` maps the running replicas to
    their attempts; other replicas are not waited for."""
    if now >= save.due:
        return frozenset()
    pending = save.hosts | save.ranks | (save.signalled if stopping else frozenset())
    return frozenset(
        responder
        for responder in pending
        if responder[0] in running and save.asked(responder[0], running[responder[0]])
    )


def outcome(save: Save, collective: bool) -> Outcome:
    """Returns the result of a request once all responses are in or it has timed out."""
    answers = dict(save.answers)
    if not save.attempts:
        return Outcome(False, "no replica was running")
    if not answers:
        if save.signalled:
            return Outcome(
                False, "the ranks received --save-signal, so they cannot confirm a checkpoint", unconfirmed=True
            )
        return Outcome(
            False,
            "no rank responded before the timeout"
            if save.ranks or save.hosts
            else "no rank handles checkpoint requests",
        )
    errors = [f"rank {r} of replica {n}: {answer.error}" for (n, r), answer in save.answers if answer.error]
    replicas = sorted(save.replicas)
    saved_steps = {r: steps for r in save.attempts if (steps := _saved_step(save, r, answers)) is not None}
    writers = [r for r in saved_steps if any(a.wrote for (n, _), a in save.answers if n == r)]
    written = f"written by replica{'s' if len(writers) > 1 else ''} {', '.join(map(str, writers))}"
    if collective and writers:
        best = max(writers, key=lambda r: saved_steps[r])
        return Outcome(True, written, saved_steps[best], _path(save, best))
    if not collective and set(writers) >= set(replicas):
        parts = {r: (saved_steps[r], _path(save, r)) for r in writers}
        return Outcome(True, written, *min(parts.values()), parts if len(parts) > 1 else {})
    if errors:
        return Outcome(False, errors[0])
    # Any replica of a torchft run could have written it, so one that was not running is not the cause.
    missing = [r for r in replicas if r not in saved_steps and (r in save.attempts or not collective)]
    missing.sort(key=lambda r: not any(n == r and answer.wrote for (n, _), answer in save.answers))
    return Outcome(False, _why_missing(save, missing[0]) if missing else "no replica wrote a checkpoint")


def _why_missing(save: Save, replica: int) -> str:
    steps = [answer.step for (number, _), answer in save.answers if number == replica]
    if replica not in save.attempts:
        return f"replica {replica} was not running when the checkpoint was requested"
    if len(set(steps)) > 1:
        return f"the ranks of replica {replica} saved different training steps, from {min(steps)} to {max(steps)}"
    if not any(number == replica for number, _ in save.ranks | save.hosts):
        return f"replica {replica} did not accept checkpoint requests yet"
    subject = f"some ranks of replica {replica}" if steps else f"replica {replica}"
    return f"{subject} exited or timed out before finishing the checkpoint"


def _saved_step(save: Save, replica: int, answers: Mapping[Responder, SaveAnswer]) -> int | None:
    """Returns the training step that all ranks of a replica have saved, or None."""
    own = [answer for (number, _), answer in answers.items() if number == replica]
    missing = any(number == replica for number, _ in save.ranks | save.hosts)
    if missing or not own or any(answer.error for answer in own) or len({answer.step for answer in own}) != 1:
        return None
    return own[0].step


def _path(save: Save, replica: int) -> str:
    return next((a.path for (number, _), a in save.answers if number == replica and a.path), "")

"""Tracks a checkpoint request: who must respond, who has, and the outcome.

    SAVE_REQUESTED  the controller sends the request to the agents of all running replicas
    SAVE_ASKED      an agent lists the ranks that will respond and those that only got a signal
    SAVED           a rank has ended its part of the checkpoint that carries the request's ID
    SAVE_PAUSED     for a stop, a replica's ranks have taken a snapshot of their current step and paused
    SAVE_EXTENDED   the ranks are making progress, and have `within` seconds from now; 0 ends the wait early
    SAVE_ENDED      all have responded or the request timed out; `complete` means that a run can resume from it

checkpoint_completion.py judges each replica's checkpoint. The replicas of a torchft run are identical, so one complete
checkpoint is enough. In other runs every replica must write one. A checkpoint triggered by `--save-signal` cannot be
confirmed.

A `keep` loop may take no requests, and its own checkpoint may lack the RNG states and the data position. So a stop also
asks it for a snapshot, which the keepers then store. That follows the checkpoint, because paused ranks write none.

The loop takes that snapshot within three steps. A script that gets `--save-signal` is not paused.

A replica that is still joining is not waited for if a peer trains. Neither is a replica that the quorum has left out,
once `titan` or `optimizer.save` has written the checkpoint. If a torchft writer is lost or fails, the other replicas
are asked again, up to twice.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace

from slurm_ft.core.checkpoint_completion import Completion, Part, judge
from slurm_ft.core.event_data import SaveOutcome
from slurm_ft.core.events import Event, Kind

Responder = tuple[int, int]
"""(replica, node index) or (replica, rank)."""

NOT_HANDLED = "no rank handles checkpoint requests"
NO_SNAPSHOT_IN_TIME = "the ranks did not finish a training step in time"
TRAINING_HAS_ENDED = "the training has ended"
MAX_REPEATS = 2
"""A script may leave every checkpoint to a replica that is gone."""
STOP = "stop"
"""The method of the pause before a stop (train/runtime/stopping/pause.py)."""


@dataclass(frozen=True)
class PendingSave:
    """An open checkpoint request, which times out at `due`.

    `attempts` maps the replicas that received it to their attempts. `replicas` also includes restarting replicas, which
    have state to save but cannot be asked. `hosts` and `ranks` have not responded yet. `snapshots` are the replicas
    that owe a stop their snapshot. `answered_at` is the time of the last rank's response. `repeats` counts the
    earlier requests that this one replaces.
    """

    id: str
    due: float
    why: str
    attempts: Mapping[int, int]
    hosts: frozenset[Responder] = frozenset()
    ranks: frozenset[Responder] = frozenset()
    signalled: frozenset[Responder] = frozenset()
    answers: tuple[tuple[Responder, Part], ...] = ()
    replicas: frozenset[int] = frozenset()
    began: float = 0.0
    snapshots: frozenset[int] = frozenset()
    snapshot_error: str = ""
    answered_at: float = 0.0
    repeats: int = 0

    @property
    def pause_id(self) -> str:
        """The ID of the pause before a stop.

        It differs from `id`, for which the ranks of a planned move may have paused already.
        """
        return f"{self.id}-{STOP}"

    def asked(self, replica: int, attempt: int) -> bool:
        """Returns whether this attempt of the replica has received the request."""
        return self.attempts.get(replica) == attempt

    def parts_of(self, replica: int) -> list[Part]:
        return [part for (number, _), part in self.answers if number == replica]

    def completion_of(self, replica: int) -> Completion:
        return judge(self.parts_of(replica), all_reported=not self.awaits(replica))

    def awaits(self, replica: int) -> bool:
        """Returns whether an agent or a rank of the replica has yet to respond."""
        return any(number == replica for number, _ in self.ranks | self.hosts)


@dataclass(frozen=True)
class SaveResult:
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
    def data(self) -> SaveOutcome:
        """The data of the SAVE_ENDED event."""
        data: SaveOutcome = {"complete": self.complete, "why": self.why, "step": self.step, "path": self.path}
        if self.unconfirmed:
            data["unconfirmed"] = True
        if self.parts:
            data["parts"] = {str(replica): list(part) for replica, part in self.parts.items()}
        return data


def requested(event: Event) -> PendingSave:
    """Returns the request that a SAVE_REQUESTED event opens."""
    data = event.data
    attempts = {int(replica): int(attempt) for replica, attempt in data.get("attempts", {}).items()}
    hosts = frozenset((int(r), index) for r, count in data.get("hosts", {}).items() for index in range(int(count)))
    due = event.t + float(data.get("within", 0.0))
    replicas = frozenset(map(int, data.get("replicas", attempts)))
    return PendingSave(
        id=str(data.get("id", "")),
        due=due,
        why=str(data.get("why", "")),
        attempts=attempts,
        hosts=hosts,
        replicas=replicas,
        began=event.t,
        repeats=int(data.get("repeats", 0)),
    )


def observe(save: PendingSave, event: Event) -> PendingSave:
    """Applies a response from an agent or a rank, or an extension. Ignores those of other requests."""
    data = event.data
    replica = event.replica
    if data.get("id") != save.id:
        return save
    if event.kind is Kind.SAVE_EXTENDED:
        return replace(save, due=event.t + float(data["within"]))
    if replica is None or not save.asked(replica, int(data.get("attempt", -1))):
        return save
    if event.kind is Kind.SAVE_ASKED:
        return _agent_responded(save, replica, event)
    if event.kind is Kind.SAVE_PAUSED:
        first_error = save.snapshot_error or str(data.get("error", ""))
        return replace(save, snapshots=save.snapshots - {replica}, snapshot_error=first_error)
    return _rank_responded(save, replica, event)


def _agent_responded(save: PendingSave, replica: int, event: Event) -> PendingSave:
    """Stops waiting for an agent, and waits for the ranks that it lists instead."""
    data = event.data
    host = (replica, int(data["index"]))
    answered = {responder for responder, _ in save.answers}
    able = {(replica, int(rank)) for rank in data.get("able", ())} - answered
    signalled = {(replica, int(rank)) for rank in data.get("signalled", ())}
    # Nothing says when a signaled script has saved, so it must not be paused.
    may_pause = data.get("snapshots") and not signalled
    is_first_response = host in save.hosts
    if may_pause and is_first_response:
        save = replace(save, snapshots=save.snapshots | {replica})
    return replace(save, hosts=save.hosts - {host}, ranks=save.ranks | able, signalled=save.signalled | signalled)


def _rank_responded(save: PendingSave, replica: int, event: Event) -> PendingSave:
    responder = (replica, int(event.data["rank"]))
    if any(responder == known for known, _ in save.answers):
        return save
    answers = (*save.answers, (responder, Part.of(event.data)))
    return replace(save, ranks=save.ranks - {responder}, answers=answers, answered_at=event.t)


def waits_for(save: PendingSave, running: Mapping[int, int], now: float, stopping: bool) -> frozenset[Responder]:
    """Returns the agents and ranks to keep waiting for, which are none after the timeout.

    `running` maps the running replicas to their attempts. Other replicas are not waited for.
    """
    if now >= save.due:
        return frozenset()
    pending = save.hosts | save.ranks
    if stopping:
        pending |= save.signalled
    asked = {replica for replica, attempt in running.items() if save.asked(replica, attempt)}
    return frozenset((replica, index) for replica, index in pending if replica in asked)


def has_lost_writer(save: PendingSave, holders: Collection[int]) -> bool:
    """Returns whether nobody has written the checkpoint, although one of these torchft replicas could.

    It may have left that to a peer that has died, whose write has failed, or that was too early in its startup to get
    the request.
    """
    completions = _completions(save)
    if Completion.COMPLETE in completions.values():
        return False
    if Completion.FAILED in completions.values():
        untried = [holder for holder in holders if completions.get(holder) is not Completion.FAILED]
        return not all(map(save.awaits, untried))
    is_handled = bool(save.answers or save.ranks)
    return is_handled and not all(map(save.awaits, holders))


def _completions(save: PendingSave) -> dict[int, Completion]:
    return {replica: save.completion_of(replica) for replica in save.attempts}


def outcome(save: PendingSave, collective: bool) -> SaveResult:
    """Returns the result of a request once all responses are in or it has timed out."""
    if not save.attempts:
        return SaveResult(False, "no replica was running")
    if not save.answers:
        return _unanswered(save)
    completions = _completions(save)
    written = {r: _step_and_path(save, r) for r in save.attempts if completions[r] is Completion.COMPLETE}
    subject = "replicas" if len(written) > 1 else "replica"
    by_whom = f"written by {subject} {', '.join(map(str, written))}"
    if collective and written:
        step, path = max(written.values(), key=lambda checkpoint: checkpoint[0])
        return SaveResult(True, by_whom, step, path)
    if not collective and written.keys() >= save.replicas:
        step, path = min(written.values())
        return SaveResult(True, by_whom, step, path, parts=written if len(written) > 1 else {})
    return SaveResult(False, _why_incomplete(save, completions, collective))


def _unanswered(save: PendingSave) -> SaveResult:
    if save.signalled:
        return SaveResult(
            False, "the ranks received --save-signal, so they cannot confirm a checkpoint", unconfirmed=True
        )
    if save.ranks or save.hosts:
        return SaveResult(False, "no rank responded before it exited or timed out")
    return SaveResult(False, save.snapshot_error or NOT_HANDLED)


def _step_and_path(save: PendingSave, replica: int) -> tuple[int, str]:
    parts = save.parts_of(replica)
    paths = [part.path for part in parts if part.path]
    return parts[0].step, paths[0] if paths else ""


def _why_incomplete(save: PendingSave, completions: Mapping[int, Completion], collective: bool) -> str:
    for (replica, rank), part in save.answers:
        if part.error:
            return f"rank {rank} of replica {replica}: {part.error}"
    # Any replica of a torchft run could have written it, so one that was not running is not the cause.
    needed = save.replicas & save.attempts.keys() if collective else save.replicas
    missing = [r for r in sorted(needed) if completions.get(r) not in (Completion.COMPLETE, Completion.LEFT_TO_OTHERS)]
    if not missing:
        return "no replica wrote a checkpoint"
    for replica in missing:
        began_to_write = any(part.wrote for part in save.parts_of(replica))
        if began_to_write:
            return _why_replica_is_missing(save, replica, completions)
    return _why_replica_is_missing(save, missing[0], completions)


def _why_replica_is_missing(save: PendingSave, replica: int, completions: Mapping[int, Completion]) -> str:
    if replica not in save.attempts:
        return f"replica {replica} was not running when the checkpoint was requested"
    steps = [part.step for part in save.parts_of(replica)]
    if completions[replica] is Completion.MIXED_STEPS:
        return f"the ranks of replica {replica} saved different training steps, from {min(steps)} to {max(steps)}"
    if not save.awaits(replica):
        return f"replica {replica} did not accept checkpoint requests yet"
    subject = f"some ranks of replica {replica}" if steps else f"replica {replica}"
    return f"{subject} exited or timed out before finishing the checkpoint"

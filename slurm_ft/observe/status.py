"""The status of a run: a snapshot, its table, its JSON, and the live view.

A snapshot comes from `state.json`, which the controller replaces at most once a second, or from the events, where that
file is missing or damaged. Every field may be missing: a reader shows `-` for what it does not know.

`follow` is the live view. Off a terminal each event is one plain line. On a terminal a table is the last thing on the
screen: to print events, it is erased (the cursor goes up as many lines as it has) and drawn again below them. So every
line is cut to the terminal's width: a wrapped one would spoil the count.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from slurm_ft.core import divergence
from slurm_ft.core.decide import decide, explain
from slurm_ft.core.events import get_float, get_int, get_number
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, State
from slurm_ft.errors import EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT, RunFolderError, UsageError
from slurm_ft.files import read_json
from slurm_ft.observe import text
from slurm_ft.observe.ledger import Ledger
from slurm_ft.paths import RunPaths

COLUMNS = ("REPLICA", "STATE", "HOSTS", "STEP", "ATTEMPT", "RESTARTS", "COMMITTED", "LOSS", "REASON")
RIGHT = ("REPLICA", "STEP", "ATTEMPT", "RESTARTS", "COMMITTED", "LOSS", "TOKENS", "QUORUM", "TIME")
STALE_SECONDS = 10.0
"""A running controller writes its state every second; after this long without news something is wrong."""


@dataclass(frozen=True)
class ReplicaRow:
    """One replica, as far as it is known."""

    id: int
    state: str = "?"
    hosts: tuple[str, ...] = ()
    step: int | None = None
    attempt: int | None = None
    restarts: int | None = None
    committed: int | None = None
    loss: float | None = None
    tokens: int | None = None
    phase: str = ""
    since: float | None = None
    reason: str = ""
    quorum_id: int | None = None


@dataclass(frozen=True)
class Snapshot:
    """A run at the time `t`. `ended` is its exit code, None while it runs; `stop` says why it is stopped. `notes` are
    what its owner must know of how the replicas train together; `weights_equal_at` is the newest step at which their
    weights were compared and equal.
    """

    t: float | None
    name: str = ""
    job_id: str = ""
    cluster: str = ""
    host: str = ""
    started: float | None = None
    ended: int | None = None
    stop: str = ""
    note: str = ""
    notes: tuple[str, ...] = ()
    weights_equal_at: int | None = None
    replicas: tuple[ReplicaRow, ...] = ()
    stalls: tuple[str, ...] = ()

    @property
    def bad_loss(self) -> tuple[str, ...]:
        """A sentence if the last loss of a replica that is still part of the run is not finite."""
        rows = (row for row in self.replicas if row.state not in (State.FAILED, State.PARKED))
        bad = next((row for row in rows if not math.isfinite(row.loss or 0.0)), None)
        return () if bad is None else (f"the loss of replica {bad.id} is {bad.loss}",)

    @property
    def problems(self) -> tuple[str, ...]:
        """Why the run is not healthy although its ranks run. Every view of a run goes by this."""
        return *self.stalls, *self.bad_loss, *self.notes

    @property
    def restarts(self) -> int:
        return sum(row.restarts or 0 for row in self.replicas)

    @property
    def step(self) -> int | None:
        return max((row.step for row in self.replicas if row.step is not None), default=None)

    def age(self, now: float) -> float | None:
        """Seconds since the last news."""
        return None if self.t is None else max(0.0, now - self.t)

    def elapsed(self, now: float, alive: bool | None = None) -> float | None:
        """Seconds since the start: until now, or until the last news of a run that has ended or was left."""
        if self.started is None:
            return None
        over = self.ended is not None or alive is False
        return max(0.0, (self.t if over and self.t is not None else now) - self.started)

    def state(self, alive: bool | None = None) -> str:
        """One word, with the exit code of a run that has ended: `RUNNING`, `STOPPING`, `DONE:0`, `FAILED:1`.

        `alive` says whether somebody looks after the run, where that was tested; without it a run that has
        not ended counts as running.
        """
        if self.ended is not None:
            stopped = self.stop and self.ended not in (EXIT_FAILED, EXIT_PERMANENT, EXIT_LAUNCH)
            word = "DONE" if self.ended == 0 else "STOPPED" if stopped else "FAILED"
            return f"{word}:{self.ended}"
        if self.started is None:
            return "WAITING"
        return "DEAD" if alive is False else "STOPPING" if self.stop else "RUNNING"


def from_state(value: Mapping[str, Any]) -> Snapshot:
    """The snapshot in a `state.json`."""
    return Snapshot(
        t=get_number(value, "t"),
        name=_text(value, "name"),
        job_id=_text(value, "job_id"),
        cluster=_text(value, "cluster"),
        host=_text(value, "head_host") or _text(value, "host"),
        started=get_number(value, "started"),
        ended=get_int(value, "ended"),
        stop=_text(value, "stop"),
        note=_text(value, "note"),
        notes=tuple(map(str, _list(value, "notes"))),
        stalls=tuple(map(str, _list(value, "stalls"))),
        weights_equal_at=get_int(value, "weights_equal_at"),
        replicas=tuple(_row(i, item) for i, item in enumerate(_list(value, "replicas"))),
    )


def _text(value: Mapping[str, Any], name: str) -> str:
    found = value.get(name)
    return "" if found is None else str(found)


def _list(value: Mapping[str, Any], name: str) -> list[Any]:
    found = value.get(name)
    return found if isinstance(found, list) else []


def _row(position: int, value: Any) -> ReplicaRow:
    if not isinstance(value, Mapping):
        return ReplicaRow(position)
    identity = get_int(value, "id")
    return ReplicaRow(
        id=position if identity is None else identity,
        state=_text(value, "state") or "?",
        hosts=tuple(map(str, _list(value, "hosts"))),
        step=get_int(value, "step"),
        attempt=get_int(value, "attempt"),
        restarts=get_int(value, "restarts"),
        committed=get_int(value, "committed"),
        loss=get_float(value, "loss"),
        tokens=get_int(value, "tokens"),
        phase=_text(value, "phase"),
        since=get_number(value, "since"),
        reason=_text(value, "reason"),
        quorum_id=get_int(value, "quorum_id"),
    )


def from_ledger(ledger: Ledger, now: float, policy: Policy | None = None) -> Snapshot:
    """The snapshot that the events of a run lead to."""
    reasons = explain_all(ledger, now, policy or Policy())
    return Snapshot(
        t=ledger.last,
        name=_text(ledger.run_info, "name"),
        job_id=_text(ledger.run_info, "job_id"),
        cluster=_text(ledger.run_info, "cluster"),
        host=_text(ledger.run_info, "head_host"),
        started=ledger.began,
        ended=ledger.state.ended,
        stop=ledger.state.stop,
        notes=divergence.notes(ledger.state),
        stalls=ledger.training.stall_notes(ledger.state, now),
        replicas=tuple(_row_of(r, ledger, reasons.get(r.id, "")) for r in ledger.state.replicas),
    )


def _row_of(replica: Replica, ledger: Ledger, reason: str) -> ReplicaRow:
    known = ledger.training.of(replica.id)
    return ReplicaRow(
        id=replica.id,
        state=str(replica.state),
        hosts=replica.hosts,
        step=known.step,
        attempt=replica.attempt,
        restarts=len(replica.restarts),
        committed=len(known.committed),
        loss=known.loss,
        tokens=known.tokens,
        phase=replica.phases.get(0, ""),
        since=replica.since,
        reason=reason,
        quorum_id=known.quorum_id,
    )


def explain_all(ledger: Ledger, now: float, policy: Policy) -> dict[int, str]:
    """Why each replica is where it is: the controller's own reasons, or what the end of the run left."""
    if ledger.state.ended is not None:
        return {r.id: _after_the_end(r, ledger.end_reason) for r in ledger.state.replicas}
    reasons = explain(now, ledger.state, decide(now, ledger.state, policy)[1])
    return {n: ledger.training.reason(ledger.state, ledger.state.replicas[n], words) for n, words in reasons.items()}


def _after_the_end(replica: Replica, end_reason: str) -> str:
    if replica.state in FINAL:
        return replica.why or ("all ranks exited with code 0" if replica.state is State.DONE else "it was stopped")
    return f"the run ended while it was {replica.state}" + (f": {end_reason}" if end_reason else "")


def select(snapshot: Snapshot, selector: str | None) -> Snapshot:
    """The snapshot with the replicas of a selector only. Raises UsageError for one that there is not."""
    if selector is None:
        return snapshot
    wanted = text.selected(selector)
    missing = sorted(wanted - {row.id for row in snapshot.replicas})
    if missing:
        there = f"0 to {len(snapshot.replicas) - 1}" if snapshot.replicas else "none yet"
        raise UsageError(
            f"there is no replica {missing[0]}", f"the replicas are {there}; and no run has this name or job id"
        )
    return replace(snapshot, replicas=tuple(row for row in snapshot.replicas if row.id in wanted))


def headline(snapshot: Snapshot, now: float, alive: bool | None = None) -> str:
    """The line above the table."""
    parts = [snapshot.name or "run", *([f"job {snapshot.job_id}"] if snapshot.job_id else []), snapshot.state(alive)]
    if snapshot.started is not None:
        parts.append(f"elapsed {text.elapsed(snapshot.elapsed(now, alive))}")
    parts.append(text.plural(snapshot.restarts, "restart"))
    age = snapshot.age(now)
    if snapshot.ended is None and age is not None and age > STALE_SECONDS:
        parts.append(f"no news for {age:.0f} s" if age < 600 else f"no news for {text.elapsed(age)}")
    parts += [snapshot.stop if snapshot.ended is None else "", snapshot.note]
    return text.clean("  ".join(filter(None, parts)))


def note_lines(snapshot: Snapshot) -> list[str]:
    """What stands below the headline."""
    return [f"note: {text.clean(words)}" for words in snapshot.problems]


def values(row: ReplicaRow, now: float | None = None) -> dict[str, str]:
    """All columns of a replica. The first ones are COLUMNS; `--format` can ask for the others."""
    since = None if row.since is None or now is None else max(0.0, now - row.since)
    return {
        "REPLICA": str(row.id),
        "STATE": row.state,
        "HOSTS": text.hostlist(row.hosts),
        "STEP": text.number(row.step, 0),
        "ATTEMPT": text.number(row.attempt, 0),
        "RESTARTS": text.number(row.restarts, 0),
        "COMMITTED": text.number(row.committed, 0),
        "LOSS": text.number(row.loss, 4),
        "REASON": row.reason or text.NOTHING,
        "TOKENS": text.number(row.tokens, 0),
        "PHASE": row.phase or text.NOTHING,
        "QUORUM": text.number(row.quorum_id, 0),
        "TIME": text.elapsed(since),
    }


def table(
    rows: Iterable[ReplicaRow], now: float | None = None, columns: Sequence[str] = COLUMNS, header: bool = True
) -> list[str]:
    """The table of these replicas. Raises UsageError for an unknown column."""
    body = [text.cells(columns, values(row, now)) for row in rows]
    if not body:
        text.cells(columns, values(ReplicaRow(0)))
    return text.table(columns, body, RIGHT, header)


def color(state: str) -> str:
    """Which colour a state may have, beside its word."""
    if state in (State.FAILED, State.LOST, State.BROKEN) or state.startswith(("FAILED", "DEAD")):
        return "bad"
    if state in RANKS_RUN or state in (State.DONE, State.FINISHED) or state.startswith(("RUNNING", "DONE")):
        return "good"
    return "warn"


def to_json(snapshot: Snapshot, now: float, alive: bool | None = None, folder: str = "") -> dict[str, Any]:
    """The form of `slurm-ft status --json`, schema 1."""
    return {
        "schema": 1,
        "run": {
            "name": snapshot.name,
            "folder": folder,
            "job_id": snapshot.job_id,
            "cluster": snapshot.cluster,
            "host": snapshot.host,
            "state": snapshot.state(alive).partition(":")[0],
            "started": text.iso(snapshot.started),
            "elapsed": text.rounded(snapshot.elapsed(now, alive)),
            "news_age": text.rounded(snapshot.age(now)),
            "exit_code": snapshot.ended,
            "stop": snapshot.stop,
            "restarts": snapshot.restarts,
            "notes": list(snapshot.problems),
            "weights_equal_at": snapshot.weights_equal_at,
        },
        "replicas": [row_json(row) for row in snapshot.replicas],
    }


def row_json(row: ReplicaRow) -> dict[str, Any]:
    return {
        "replica": row.id,
        "state": row.state,
        "hosts": list(row.hosts),
        "step": row.step,
        "attempt": row.attempt,
        "restarts": row.restarts,
        "committed": row.committed,
        "loss": text.finite(row.loss),
        "tokens": row.tokens,
        "phase": row.phase,
        "since": text.iso(row.since),
        "quorum_id": row.quorum_id,
        "reason": row.reason,
    }


def with_newest(snapshot: Snapshot, paths: RunPaths) -> Snapshot:
    """The snapshot with what `state.json` measured, where that can be read."""
    with contextlib.suppress(RunFolderError):
        return with_measured(snapshot, from_state(read_json(paths.state)))
    return snapshot


def with_measured(snapshot: Snapshot, state: Snapshot) -> Snapshot:
    """The snapshot with the figures of `state.json`, which are newer than the events' samples, where they are of the
    same attempt, and its time: while all goes well there is an event a minute. What happened, such as a replica's
    state, stays as the events tell it."""
    rows = {row.id: row for row in state.replicas}
    newest = max((t for t in (snapshot.t, state.t) if t is not None), default=None)
    return replace(snapshot, t=newest, replicas=tuple(_newer(row, rows.get(row.id)) for row in snapshot.replicas))


def _newer(row: ReplicaRow, other: ReplicaRow | None) -> ReplicaRow:
    if other is None or other.attempt != row.attempt or other.step is None or other.step < (row.step or 0):
        return row
    return replace(row, step=other.step, loss=other.loss, tokens=other.tokens)

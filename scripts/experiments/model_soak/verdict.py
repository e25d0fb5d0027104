"""Judges a run by what its ranks have recorded. Each check returns one message per violation."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from model_soak.plan import ENDS_JOB, KILLS_NODE, RESTARTS_RANKS
from model_soak.records import Record
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.protection import lines_of

HITS_KEEPER = frozenset({"keeper", "freeze-keeper", "freeze"}) | KILLS_NODE
HITS_RANKS = RESTARTS_RANKS | {"freeze"}
KEEPER_RETURN_SECONDS = 10.0
"""For this long after a fault of a keeper, the next fault is the second of a pair."""
SNAPSHOT_SLACK_SECONDS = 1.0
"""A statement gives the time between two snapshots in whole seconds, and a snapshot waits for the end of a step."""
SAVED = re.compile(
    r"checkpoint of training step (\d+) saved"
    r"|\(training step (\d+)\):"
    r"|written the state of step (\d+)"
    r"|state of training step (\d+) is in storage"
)
LOST = re.compile(r"state of training step (\d+) was lost")


class Strike(NamedTuple):
    """A fault that has found its victim. `attempt` is the newest whose program had started."""

    t: float
    kind: str
    attempt: int
    hosts: tuple[str, ...] = ()


class Farewell(NamedTuple):
    """What the job log and `slurm-ft stop` said at the end of a job. `strikes` are those of that episode."""

    text: str
    strikes: tuple[Strike, ...]
    last_attempt: int


@dataclass(frozen=True)
class Attempt:
    """An attempt with at least one update. `world` is the number of its ranks."""

    number: int
    updates: list[Record]
    world: int

    @property
    def resumed(self) -> int:
        return min(update.step for update in self.updates) - 1

    @property
    def ended_at(self) -> float:
        return max(update.t for update in self.updates)

    def reached(self, t: float = float("inf")) -> int:
        """Returns the last update that all ranks had made by then."""
        last = dict.fromkeys(range(self.world), self.resumed)
        last |= {update.rank: update.step for update in self.updates if update.t <= t}
        return min(last.values())


def attempts(records: Sequence[Record]) -> list[Attempt]:
    world = len({record.rank for record in records})
    updates = defaultdict(list)
    for record in records:
        if record.step:
            updates[record.attempt].append(record)
    return [Attempt(number, updates[number], world) for number in sorted(updates)]


def wrong_updates(records: Sequence[Record], reference: Sequence[Record]) -> list[str]:
    """Every update of every attempt has the examples and the weights of the reference. Names each attempt's first."""
    expected = {(record.rank, record.step): record for record in reference}
    problems = []
    for attempt in attempts(records):
        for update in sorted(attempt.updates, key=lambda update: (update.step, update.rank)):
            if difference := _difference(update, expected.get((update.rank, update.step))):
                where = f"attempt {attempt.number} resumed step {attempt.resumed}, and update {update.step}"
                problems.append(f"wrong model: {where} of rank {update.rank} {difference}")
                break
    return problems


def _difference(update: Record, expected: Record | None) -> str:
    if expected is None:
        return "is not in the reference"
    if update.examples != expected.examples:
        return f"trained the examples {update.examples} instead of {expected.examples}"
    return "gave other weights" if update.weights != expected.weights else ""


def saved_step(text: str) -> int | None:
    """Returns the newest step that the text calls saved, and does not call lost."""
    saved = {int("".join(groups)) for groups in SAVED.findall(text)}
    return max(saved - set(map(int, LOST.findall(text))), default=None)


def false_claims(records: Sequence[Record], farewells: Sequence[Farewell]) -> list[str]:
    """The next job resumes what the last one called saved. A job that ends without a fault saves its last steps."""
    problems = []
    trained = attempts(records)
    for farewell in farewells:
        before = [attempt for attempt in trained if attempt.number <= farewell.last_attempt]
        after = trained[len(before) :]
        saved = saved_step(farewell.text)
        job = f"the job of attempt {farewell.last_attempt}"
        if saved is not None and after and after[0].resumed < saved:
            problems.append(f"{job} called step {saved} saved, but the next one resumed step {after[0].resumed}")
        is_undisturbed = len(farewell.strikes) == 1
        if is_undisturbed and (saved or 0) < (due := before[-1].reached(farewell.strikes[0].t)):
            problems.append(f"{job} was asked to end at step {due}, but the newest that it called saved is {saved}")
    return problems


def lost_work(records: Sequence[Record], strikes: Sequence[Strike], events: Sequence[Event]) -> list[str]:
    """No restart repeats more updates than the statement of protection allowed when the ranks last trained."""
    problems = []
    for before, after in pairwise(attempts(records)):
        statements = [event for event in events if event.kind is Kind.PROTECTION and event.t <= before.ended_at]
        if not statements:
            continue
        began_at = min(update.t for update in after.updates)
        causes = _causes(before, [strike for strike in strikes if strike.t < began_at])
        failure = _failure(before, causes, statements[-1])
        promised = _promised_step(before, causes, statements[-1], failure, events)
        if after.resumed < promised:
            faults = " + ".join(f"{strike.kind} {','.join(strike.hosts)}".strip() for strike in causes) or "no fault"
            problems.append(
                f"lost work: attempt {before.number} reached step {before.reached()}, and after {faults}, attempt "
                f"{after.number} resumed step {after.resumed} instead of {promised} or later. "
                f"The statement for a {failure.replace('_', ' ')} was `{lines_of(statements[-1].data)[0]}`"
            )
    return problems


def _causes(attempt: Attempt, strikes: Sequence[Strike]) -> list[Strike]:
    """Returns the faults that have ended the attempt, struck its recovery, or weakened the keepers shortly before."""
    causes = []
    for strike in strikes:
        has_weakened = strike.kind in HITS_KEEPER and strike.t > attempt.ended_at - KEEPER_RETURN_SECONDS
        has_ended_it = strike.attempt == attempt.number and strike.kind in RESTARTS_RANKS | ENDS_JOB
        if has_weakened or has_ended_it or strike.t > attempt.ended_at:
            causes.append(strike)
    return causes


def _failure(attempt: Attempt, causes: Sequence[Strike], statement: Event) -> str:
    """Returns the field of the statement that applies. Faults that hit the state on all nodes count as a lost job."""
    without_keeper = {host for strike in causes if strike.kind in HITS_KEEPER for host in strike.hosts}
    # The ranks of later attempts do not hold the only copy of anything.
    direct = [strike for strike in causes if strike.attempt == attempt.number]
    without_ranks = {host for strike in direct if strike.kind in HITS_RANKS for host in strike.hosts}
    needs_survivor = statement.data["failed_rank"] == "nothing"
    hit = without_keeper | without_ranks if needs_survivor else without_keeper
    if hit >= {update.host for update in attempt.updates}:
        return "lost_job"
    return "failed_node" if without_keeper else "failed_rank"


def _promised_step(
    attempt: Attempt, causes: Sequence[Strike], statement: Event, failure: str, events: Sequence[Event]
) -> int:
    """Returns the oldest step that a restart may resume."""
    loss = statement.data[failure]
    if loss == "nothing":
        return attempt.reached()
    if loss == "since_snapshot":
        # No snapshot is complete while a keeper is away or a rank hangs. The signal that ends a rank also wakes it.
        until = min([attempt.ended_at, *(strike.t for strike in causes if strike.kind in HITS_KEEPER | {"hang"})])
        return _promised_snapshot(attempt, lines_of(statement.data)[0], until)
    if loss == "since_checkpoint":
        written = [event for event in events if event.kind is Kind.CHECKPOINT_ENDED and event.t <= attempt.ended_at]
        return max((event.data["step"] for event in written if event.data.get("complete")), default=0)
    return 0


def _promised_snapshot(attempt: Attempt, text: str, until: float) -> int:
    if "at most one update" in text:
        return max(attempt.resumed, attempt.reached(until) - 1)
    interval = re.search(r"snapshot \(every (\d+) (steps|s|min) or sooner", text)
    if interval is None:
        return attempt.resumed
    count, unit = int(interval[1]), interval[2]
    if unit == "steps":
        return max(attempt.resumed, attempt.reached(until) - count)
    seconds = count * 60 if unit == "min" else count
    return attempt.reached(until - seconds - SNAPSHOT_SLACK_SECONDS)

"""Adds up records, and decides which nodes are bad.

A node is bad if it has failed more jobs than its hours of use explain. Any one user may be lying, in either direction:

- So that nobody can frame a node, its record must still be suspicious without any one of the users whom it failed.
- So that nobody can hide one, by claiming healthy hours on it or failures elsewhere, one user may be left out first.

A user's own records need no second witness to keep that user's runs off a node.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from slurm_ft.node_records.record import DAY, MAX_NODES, Cause, NodeFailure, Record
from slurm_ft.util.statistics import median_low

MIN_RATE = 1 / (250 * DAY)
"""Failures per node-second that even a good node is allowed: about the rate in plan/failures.toml."""
MIN_SAMPLE = DAY
"""Node-seconds. Failures in less use than this do not establish a higher normal rate."""
UNUSUAL = 0.2
SUSPICIOUS = 0.05
CONVINCING = 0.001
"""Probabilities that a normal node fails this often. The first suffices for a user's own runs."""
MAX_NAMES_PER_USER = 2 * MAX_NODES
"""Bounds the memory and the output that a user who invents node names can cause."""


class ReportedFailure(NamedTuple):
    """A failure, with the user and the job that it hit."""

    user: int
    job: str
    failure: NodeFailure


@dataclass
class Losses:
    """The failures of one node, of one cause, or of all. Times are in seconds."""

    causes: Counter[Cause] = field(default_factory=Counter)
    runs: set[tuple[int, str]] = field(default_factory=set)
    node_seconds: float = 0.0
    gpu_seconds: float = 0.0
    reports: list[ReportedFailure] = field(default_factory=list)

    @property
    def failures(self) -> int:
        return self.causes.total()

    @property
    def users(self) -> set[int]:
        return {user for user, _ in self.runs}

    def add(self, user: int, record: Record, failure: NodeFailure) -> None:
        self.causes[failure.cause] += failure.times
        self.runs.add((user, record.run))
        self.node_seconds += failure.lost
        self.gpu_seconds += failure.lost * record.gpus
        self.reports.append(ReportedFailure(user, record.job, failure))


@dataclass
class Experience:
    """One user's use of each node in seconds, and the records in which each node failed.

    Counting records keeps a burst of failures within one job from looking like independent evidence.
    """

    seconds: dict[str, float] = field(default_factory=dict)
    failed: Counter[str] = field(default_factory=Counter)
    total_seconds: float = 0.0
    total_failed: int = 0

    def rate_without(self, node: str) -> float:
        """Returns the failure rate of the user's other nodes. A short use of them says little, so it is diluted."""
        on_node = self.seconds.get(node, 0.0)
        return (self.total_failed - self.failed[node]) / max(self.total_seconds - on_node, on_node, MIN_SAMPLE)


class Score(NamedTuple):
    """How often a node has failed, and how often a normal node would have in the same time."""

    failed: int
    expected: float

    def without(self, other: Score) -> Score:
        return Score(self.failed - other.failed, max(0.0, self.expected - other.expected))

    @property
    def chance(self) -> float:
        """An upper bound on the Poisson probability of at least this many failures."""
        if self.failed <= self.expected:
            return 1.0
        if not self.expected:
            return 0.0
        exactly = math.exp(self.failed * math.log(self.expected) - self.expected - math.lgamma(self.failed + 1))
        return exactly / (1 - self.expected / (self.failed + 1))


class Summary:
    """What (owner, record) pairs say about the time between the Unix times `since` and `until`."""

    def __init__(self, records: Iterable[tuple[int, Record]], since: float, until: float) -> None:
        self.since = since
        self.until = until
        self.runs: set[tuple[int, str]] = set()
        self.total = Losses()
        self.by_node: defaultdict[str, Losses] = defaultdict(Losses)
        self.by_cause: defaultdict[Cause, Losses] = defaultdict(Losses)
        self.by_user: defaultdict[int, Experience] = defaultdict(Experience)
        for user, record in records:
            if record.end >= since and record.start <= until:
                self._add(user, record)

    def _add(self, user: int, record: Record) -> None:
        experience = self.by_user[user]
        if len(experience.seconds) + len(experience.failed) > MAX_NAMES_PER_USER:
            return
        self.runs.add((user, record.run))
        duration = record.end - record.start
        share = (min(record.end, self.until) - max(record.start, self.since)) / duration if duration else 0.0
        used = experience.seconds
        for nodes, seconds in record.usage.items():
            in_range = seconds * share
            experience.total_seconds += in_range * len(nodes)
            for node in nodes:
                used[node] = used.get(node, 0.0) + in_range

        failed_nodes = set()
        for failure in record.failures:
            if not self.since <= failure.at <= self.until:
                continue
            self.total.add(user, record, failure)
            self.by_cause[failure.cause].add(user, record, failure)
            if failure.node:
                self.by_node[failure.node].add(user, record, failure)
                failed_nodes.add(failure.node)
        for node in failed_nodes:
            experience.failed[node] += 1
            experience.total_failed += 1

    @property
    def node_seconds(self) -> float:
        return sum(experience.total_seconds for experience in self.by_user.values())

    def seconds_on(self, node: str) -> float:
        return sum(experience.seconds.get(node, 0.0) for experience in self.by_user.values())

    def bad_nodes(self, user: int | None = None) -> list[str]:
        """Returns the nodes that are bad for everybody, then those that only `user` has reason to avoid. Within each
        group the nodes that have failed the most users come first."""
        shared = []
        own = []
        for node in sorted(self.by_node, key=lambda name: (-len(self.by_node[name].users), name)):
            witnesses = self.by_node[node].users
            if len(witnesses) < 2 and user not in witnesses:
                continue
            scores = self._scores(node)
            if _is_bad_for_all(scores):
                shared.append(node)
            elif user in scores and scores[user].chance < UNUSUAL:
                own.append(node)
        return shared + own

    def _scores(self, node: str) -> dict[int, Score]:
        """Scores the node for each of its users, against the highest of three rates: the user's own on other nodes,
        because some programs fail more; the median over users, which no single one controls; and MIN_RATE."""
        rates = {user: experience.rate_without(node) for user, experience in self.by_user.items()}
        usual = max(MIN_RATE, median_low(rates.values()))
        return {
            user: Score(experience.failed[node], experience.seconds.get(node, 0.0) * max(usual, rates[user]))
            for user, experience in self.by_user.items()
            if node in experience.seconds or node in experience.failed
        }


def _is_bad_for_all(scores: dict[int, Score]) -> bool:
    total = Score(sum(score.failed for score in scores.values()), sum(score.expected for score in scores.values()))
    witnesses = {user: score for user, score in scores.items() if score.failed}
    for left_out in (None, *scores):
        rest = total if left_out is None else total.without(scores[left_out])
        if rest.chance >= CONVINCING:
            continue
        others = [score for user, score in witnesses.items() if user != left_out]
        if len(others) > 1 and all(rest.without(score).chance < SUSPICIOUS for score in others):
            return True
    return False

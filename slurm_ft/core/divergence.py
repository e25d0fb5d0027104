"""Detects replicas whose weights have diverged, and applies `--on-divergence`.

Ranks send fingerprints of their weights (train/runtime/monitors/weights.py). These are compared at the same sync step
of the same quorum, where all ranks have applied the same gradients. In a sharded model, each rank is compared with the
same rank of the other replicas; otherwise all ranks are compared. If a majority agrees, the others are outliers.
Without a majority, all ranks are reported.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from slurm_ft.core.event_data import RankFailed, RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Divergence, RankId, Replica, RunState, State
from slurm_ft.errors import EXIT_PERMANENT

TOLERANCE = 1e-6
"""The largest difference between matching fingerprints, relative to the weights' norm.

Replicas apply identical updates whatever their dtype, so this only has to cover the rounding of our float32 sums.
One update is larger: 5e-5 for Adam at a learning rate of 1e-6 and weights of 0.02.
"""
WAIT = 10.0
"""Seconds to wait for the remaining fingerprints after the first one, in addition to one heartbeat interval."""


@dataclass(frozen=True)
class Fingerprint:
    """A summary of one rank's weights. `whole` means that the rank holds the entire model, not a shard."""

    size: int
    whole: bool
    norm: float
    sums: tuple[float, ...]

    @staticmethod
    def of(data: Mapping[str, Any]) -> Fingerprint:
        sums = tuple(map(float, data["sums"]))
        return Fingerprint(int(data["size"]), bool(data["whole"]), float(data["norm"]), sums)


def same_weights(a: Fingerprint, b: Fingerprint) -> bool:
    """Returns whether two fingerprints match within rounding error. Two non-finite fingerprints match."""
    if not math.isfinite(a.norm) or not math.isfinite(b.norm):
        return math.isfinite(a.norm) == math.isfinite(b.norm)
    if a.sums == b.sums:  # fast path: this runs for thousands of ranks
        return True
    distance = math.sqrt(sum((x - y) ** 2 for x, y in zip(a.sums, b.sums, strict=True)) / max(1, len(a.sums)))
    return distance <= TOLERANCE * max(a.norm, b.norm)


def compare(step: int, fingerprints: Mapping[RankId, Fingerprint]) -> Divergence | None:
    """Returns which ranks have diverged at a sync step, or None if none has."""
    outliers: set[RankId] = set()
    clear = True
    within = False
    for rank_ids in _comparable(fingerprints):
        groups = _groups(rank_ids, fingerprints)
        if len(groups) == 1:
            continue
        largest = max(groups, key=len)
        has_majority = 2 * len(largest) > len(rank_ids)
        if has_majority:
            outliers.update(set(rank_ids) - set(largest))
        else:
            outliers.update(rank_ids)
            clear = False
        if _splits_a_replica(groups):
            within = True
    if not outliers:
        return None
    return Divergence(step, tuple(sorted(outliers)), clear, within)


def _splits_a_replica(groups: Sequence[Sequence[RankId]]) -> bool:
    """Returns whether two ranks of one replica are in different groups."""
    replicas = [{replica for replica, _ in group} for group in groups]
    return sum(map(len, replicas)) > len(set().union(*replicas))


def _comparable(fingerprints: Mapping[RankId, Fingerprint]) -> Iterable[Sequence[RankId]]:
    """Groups the ranks that must have equal weights. Ranks with different parameter counts hold different shards."""
    whole = all(fingerprint.whole for fingerprint in fingerprints.values())
    sets: dict[tuple[int, int], list[RankId]] = {}
    for rank_id, fingerprint in sorted(fingerprints.items()):
        _, rank = rank_id
        shard = 0 if whole else rank
        sets.setdefault((shard, fingerprint.size), []).append(rank_id)
    return sets.values()


def _groups(rank_ids: Sequence[RankId], fingerprints: Mapping[RankId, Fingerprint]) -> list[list[RankId]]:
    """Groups ranks whose fingerprints match."""
    groups: list[list[RankId]] = []
    for rank_id in rank_ids:
        for group in groups:
            if same_weights(fingerprints[group[0]], fingerprints[rank_id]):
                group.append(rank_id)
                break
        else:
            groups.append([rank_id])
    return groups


def _explains(known: Divergence, result: Divergence, fingerprints: Mapping[RankId, Fingerprint]) -> bool:
    """Returns whether `result` adds nothing to `known`.

    When healthy replicas leave, the rest can lose the majority against known outliers. They are not to blame for as
    long as they agree with each other.
    """
    if known.covers(result):
        return True
    if not known.clear:
        return False
    cleared = {rank_id: fingerprint for rank_id, fingerprint in fingerprints.items() if not _is_blamed(rank_id, known)}
    blames_cleared_ranks = any(rank_id in cleared for rank_id in result.odd)
    return blames_cleared_ranks and compare(result.step, cleared) is None


def _is_blamed(rank_id: RankId, known: Divergence) -> bool:
    """Returns whether the rank is an outlier, or belongs to a replica that has diverged as a whole."""
    if known.within:
        return rank_id in known.odd
    replica, _ = rank_id
    return replica in known.replicas


class Comparison:
    """Collects fingerprints and reports when the weights diverge or become equal again.

    Comparisons run in order of (quorum, sync step). Fingerprints older than the last comparison are dropped, because
    the replica may have healed since. A comparison waits up to `wait` seconds for missing ranks. `equal_at` is the
    latest sync step at which all compared ranks matched.
    """

    def __init__(self, wait: float = WAIT) -> None:
        self._wait = wait
        # For each (quorum, sync step): when its first fingerprint arrived, and those that have so far.
        self._open: dict[tuple[int, int], tuple[float, dict[RankId, Fingerprint]]] = {}
        self._last = (-1, -1)  # the (quorum, sync step) that was compared last
        self.equal_at: int | None = None

    def __bool__(self) -> bool:
        return bool(self._open)

    def add(self, replica: int, message: Mapping[str, Any], now: float) -> int:
        """Adds the fingerprints of one node. Returns how many ranks have reported for that sync step."""
        key = int(message["quorum_id"]), int(message["step"])
        if key <= self._last:
            return 0
        _, fingerprints = self._open.setdefault(key, (now, {}))
        ranks = message["ranks"]
        fingerprints.update({(replica, int(rank)): Fingerprint.of(data) for rank, data in ranks.items()})
        return len(fingerprints)

    def poll(self, running: Collection[RankId], known: Divergence | None, now: float) -> Divergence | None:
        """Runs the comparisons that are due, and returns the first result that differs from `known`, or None.

        Outliers are named only if all `running` ranks have reported.
        """
        for key, (since, fingerprints) in sorted(self._open.items()):
            is_complete = len(fingerprints) >= len(running) and fingerprints.keys() >= set(running)
            if now - since < self._wait and not is_complete:
                continue
            self._last = key
            self._open = {other: data for other, data in self._open.items() if other > key}
            if len(fingerprints) < 2:
                continue
            _, step = key
            change = self._find_change(step, fingerprints, known, is_complete)
            if change is not None:
                return change
        return None

    def _find_change(
        self, step: int, fingerprints: dict[RankId, Fingerprint], known: Divergence | None, is_complete: bool
    ) -> Divergence | None:
        """Compares the fingerprints of one sync step. Returns None if the result adds nothing to `known`."""
        result = compare(step, fingerprints)
        if result is None:
            self.equal_at = step
            if known and fingerprints.keys() >= set(known.odd):  # the outliers took part, so they have healed
                return Divergence(step, odd=(), clear=True, within=False, equal_at=step)
            return None
        if is_complete:
            if known and _explains(known, result, fingerprints):
                return None
            return replace(result, equal_at=self.equal_at)
        if known is None:  # the missing ranks might change the majority, so nobody is blamed
            return replace(result, odd=tuple(sorted(fingerprints)), clear=False, equal_at=self.equal_at)
        return None


MAX_NAMES = 4


def active_divergence(state: RunState) -> Divergence | None:
    """Returns the recorded divergence without parked and failed replicas.

    A restarting replica stays in it until a comparison shows that it has healed. A finished one stays for good, because
    it may have written the model.
    """
    if state.divergence is None:
        return None
    inactive = {replica.id for replica in state.replicas if replica.state in (State.PARKED, State.FAILED)}
    odd = tuple((replica, rank) for replica, rank in state.divergence.odd if replica not in inactive)
    return replace(state.divergence, odd=odd)


def notes(state: RunState) -> tuple[str, ...]:
    """Returns warnings about problems that make no rank fail: unsynchronized replicas, divergence and stragglers."""
    return (*sync_warnings(state), *(host.description for host in state.slow.values() if host.until is None))


def sync_warnings(state: RunState) -> tuple[str, ...]:
    """Returns warnings that the replicas train separate models or have diverged."""
    result = []
    if state.separate and not state.uses_torchft:
        hosts = sum(len(replica.hosts) for replica in state.replicas)
        result.append(describe_separate(len(state.replicas), hosts))
    if state.divergence:
        result.append(state.divergence.what)
    return tuple(result)


def choose_response(state: RunState, divergence: Divergence, on_divergence: str) -> str:
    """Returns `note`, `heal` or `stop`, following `--on-divergence`.

    Healing needs a majority and a healthy replica; otherwise it falls back to `note`.
    """
    if not divergence.odd:
        return "note"
    healthy = [
        replica.id for replica in state.replicas if replica.state in RANKS_RUN and replica.id not in divergence.replicas
    ]
    can_heal = divergence.clear and healthy
    if on_divergence == "heal" and not can_heal:
        return "note"
    return on_divergence


def describe(state: RunState, divergence: Divergence) -> str:
    """Returns a message that names the diverged ranks, or says that all weights are equal again."""
    if not divergence.odd:
        return f"all weights are equal again at sync step {divergence.step}"
    names = _join_names([_name(state, divergence, replica) for replica in divergence.replicas])
    when = f"at sync step {divergence.step}"
    if divergence.equal_at is not None:
        when += f" (last equal at sync step {divergence.equal_at})"
    if divergence.clear:
        is_one_replica = not divergence.within and len(divergence.replicas) == 1
        verb = "has" if is_one_replica or len(divergence.odd) == 1 else "have"
        return f"{names} {verb} weights that diverged from the majority {when}"
    consequence = ": each rank trains a separate model" if divergence.within else ""
    return f"{names} have different weights {when}{consequence}"


def _name(state: RunState, divergence: Divergence, number: int) -> str:
    """Names a replica, or only its diverged ranks, with their nodes."""
    replica = state.replicas[number]
    ranks = [rank for other, rank in divergence.odd if other == number]
    hosts = dict.fromkeys(replica.hosts[rank // replica.ranks_per_host] for rank in ranks)
    name = f"replica {number}"
    if divergence.within or len(ranks) < replica.ranks:
        noun = "ranks" if len(ranks) > 1 else "rank"
        name = f"{noun} {_join_names([str(rank) for rank in ranks])} of {name}"
    return f"{name} on {_join_names(list(hosts))}"


def _join_names(names: list[str]) -> str:
    if len(names) > MAX_NAMES:
        names = [*names[:MAX_NAMES], f"{len(names) - MAX_NAMES} more"]
    *others, last = names
    if not others:
        return last
    return f"{', '.join(others)} and {last}"


def resume_source(stepped: Mapping[str, Any]) -> dict[str, Any]:
    """Returns event fields that say whether a restarted program loaded a checkpoint, and when that was written.

    They come from its `stepped` message, and are empty if that does not say.
    """
    if not isinstance(stepped.get("loaded"), bool):
        return {}
    if stepped["loaded"]:
        return {"source": "disk", "saved": stepped.get("saved")}
    return {"source": "none"}


def describe_separate(replicas: int, hosts: int) -> str:
    """Returns the warning for a run with several replicas whose program does not use torchft."""
    return (
        f"these are {replicas} separate trainings: the program does not use torchft, so replicas never sync. "
        f"To train one model on all nodes, use --replicas 1 --nodes-per-replica {hosts}"
    )


class DivergenceDetector:
    """Compares the weights of a run and records the results as events.

    `rank_log` returns the log path for (replica, attempt, rank). `every` is the heartbeat interval in seconds. `state`
    returns the state of the run, and `record` records an event.
    """

    def __init__(
        self,
        rank_log: Callable[[int, int, int], object],
        spec: RunSpec,
        every: float,
        state: Callable[[], RunState],
        record: RecordEvent,
    ) -> None:
        self._rank_log = rank_log
        self._on_divergence = spec.policy.on_divergence
        self._state = state
        self._record = record
        self._comparison = Comparison(WAIT + every)

    @property
    def equal_at(self) -> int | None:
        """The latest sync step at which the weights were compared and equal."""
        return self._comparison.equal_at

    @equal_at.setter
    def equal_at(self, step: int | None) -> None:
        self._comparison.equal_at = step

    def add(self, replica: int, message: Mapping[str, Any], now: float) -> None:
        """Adds a node's fingerprints, and compares at once if all ranks have reported. `now` is monotonic time."""
        replicas = self._state().replicas
        if self._comparison.add(replica, message, now) == len(replicas) * replicas[replica].ranks:
            self.check(now)

    def check(self, now: float) -> None:
        """Runs the comparisons that are complete or have timed out."""
        if not self._comparison:
            return
        state = self._state()
        running = [
            (replica.id, rank)
            for replica in state.replicas
            if replica.state in RANKS_RUN
            for rank in range(replica.ranks)
        ]
        result = self._comparison.poll(running, active_divergence(state), now)
        if result is None or state.stop:
            return
        response = choose_response(state, result, self._on_divergence)
        what = describe(state, result)
        self._record(Kind.WEIGHTS, **{**asdict(result), "what": what}, then=response)
        if response == "stop":  # no checkpoint: it is unknown which weights are right
            self._record(Kind.STOP_REQUESTED, why=what, reason_code=Reason.OTHER, code=EXIT_PERMANENT)
        elif response == "heal":
            for number in result.replicas:
                self._restart(state.replicas[number], result)

    def _restart(self, replica: Replica, divergence: Divergence) -> None:
        """Records a failure of a diverged replica, so that it restarts and heals from a peer."""
        rank = next(rank for number, rank in divergence.odd if number == replica.id)
        host = replica.hosts[rank // replica.ranks_per_host]
        what = f"its weights diverged from the other replicas at sync step {divergence.step}"
        path = self._rank_log(replica.id, replica.attempt, rank)
        failure = RankFailed(attempt=replica.attempt, rank=rank, host=host, what=what, parted=True, log=str(path))
        self._record(Kind.RANK_FAILED, replica.id, **failure)

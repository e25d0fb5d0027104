"""Detects replicas whose weights have diverged, and applies `--on-divergence`.

Ranks send fingerprints of their weights (train/runtime/monitors/weights.py). These are compared at the same sync step
of the same quorum, where all ranks have applied the same gradients. In a sharded model, each rank is compared with the
same rank of the other replicas; otherwise all ranks are compared. If a majority agrees, the others are outliers.
Without a majority, all ranks are reported.

By default, outliers restart and heal from the majority. Without a majority, two of the states are saved, and the run
fails. controller/checkpoints/unverified.py withdraws the checkpoints that may hold wrong weights. A difference below
DRIFT is no divergence: the replicas that have it copy a peer's state without a restart (train/replicas/vote_rules.py).

The run also fails if the replica that writes the result turns out to have diverged after the last step. Ranks that
differ in the same way in every replica are only reported.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Protocol

from slurm_ft.core.event_data import RankFailed, RecordEvent
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import WRONG_TRAINING, Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Divergence, RankId, Replica, RunState, State
from slurm_ft.errors import EXIT_PERMANENT

TOLERANCE = 1e-6
"""The largest difference between matching fingerprints, relative to the weights' norm.

Replicas apply identical updates whatever their dtype, so this only has to cover the rounding of our float32 sums.
One update is larger: 5e-5 for Adam at a learning rate of 1e-6 and weights of 0.02.
"""
DRIFT = 1e-3
"""The largest difference, relative to the weights' norm, that is put down to rounding, as on different GPU models.

Weights in bfloat16 drift fastest, by about 1e-6 in one step. Rounding errors add up like a random walk, whereas a
missing all-reduce moves the replicas apart by a part of each update.
"""
RESYNC_SECONDS = 600.0
RESYNC_STEPS = 100
"""Both must pass between two resynchronizations. Each costs a heal, and drift may be back at the next comparison."""
WAIT = 10.0
"""Seconds to wait for the remaining fingerprints after the first one, in addition to one heartbeat interval."""


@dataclass(frozen=True)
class Fingerprint:
    """A summary of one rank's weights. `whole` means that the rank holds the entire model, not a shard.

    With DiLoCo, it covers the one of the model's `fragments` whose turn it is in that sync step.
    """

    size: int
    whole: bool
    norm: float
    sums: tuple[float, ...]
    fragments: int = 1

    @staticmethod
    def of(data: Mapping[str, Any]) -> Fingerprint:
        sums = tuple(map(float, data["sums"]))
        fragments = int(data.get("fragments") or 1)
        return Fingerprint(int(data["size"]), bool(data["whole"]), float(data["norm"]), sums, fragments)


def same_weights(a: Fingerprint, b: Fingerprint, tolerance: float = TOLERANCE) -> bool:
    """Returns whether two fingerprints match within `tolerance`. Two non-finite fingerprints match."""
    if not math.isfinite(a.norm) or not math.isfinite(b.norm):
        return math.isfinite(a.norm) == math.isfinite(b.norm)
    if a.sums == b.sums:  # fast path: this runs for thousands of ranks
        return True
    distance = math.sqrt(sum((x - y) ** 2 for x, y in zip(a.sums, b.sums, strict=True)) / max(1, len(a.sums)))
    return distance <= tolerance * max(a.norm, b.norm)


def compare(step: int, fingerprints: Mapping[RankId, Fingerprint], tolerance: float = TOLERANCE) -> Divergence | None:
    """Returns which ranks have diverged at a sync step, or None if none has."""
    outliers: set[RankId] = set()
    clear = True
    within = False
    for rank_ids in _comparable(fingerprints):
        groups = _groups(rank_ids, fingerprints, tolerance)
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


def _groups(
    rank_ids: Sequence[RankId], fingerprints: Mapping[RankId, Fingerprint], tolerance: float
) -> list[list[RankId]]:
    """Groups ranks whose fingerprints match."""
    groups: list[list[RankId]] = []
    for rank_id in rank_ids:
        for group in groups:
            if same_weights(fingerprints[group[0]], fingerprints[rank_id], tolerance):
                group.append(rank_id)
                break
        else:
            groups.append([rank_id])
    return groups


def equal_replicas(fingerprints: Mapping[RankId, Fingerprint], tolerance: float) -> list[list[int]]:
    """Groups the replicas that match rank for rank. The largest group is first, and then that with the lowest replica.

    The ranks of one replica may differ from each other.
    """
    by_replica: dict[int, dict[int, Fingerprint]] = {}
    for (replica, rank), fingerprint in sorted(fingerprints.items()):
        by_replica.setdefault(replica, {})[rank] = fingerprint

    def match(first: Mapping[int, Fingerprint], second: Mapping[int, Fingerprint]) -> bool:
        pairs = ((first[rank], second[rank]) for rank in first.keys() & second.keys())
        return all(same_weights(a, b, tolerance) for a, b in pairs if a.size == b.size)

    groups: list[list[int]] = []
    for replica, own in by_replica.items():
        for group in groups:
            if match(by_replica[group[0]], own):
                group.append(replica)
                break
        else:
            groups.append([replica])
    return sorted(groups, key=len, reverse=True)


def _explains(
    known: Divergence, result: Divergence, fingerprints: Mapping[RankId, Fingerprint], tolerance: float
) -> bool:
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
    return blames_cleared_ranks and compare(result.step, cleared, tolerance) is None


def _is_blamed(rank_id: RankId, known: Divergence) -> bool:
    """Returns whether the rank is an outlier, or belongs to a replica that has diverged as a whole."""
    if known.within:
        return rank_id in known.odd
    replica, _ = rank_id
    return replica in known.replicas


@dataclass(frozen=True)
class Sample:
    """The fingerprints of one sync step. It `is_complete` unless a replica that has committed that step is missing."""

    step: int
    fingerprints: Mapping[RankId, Fingerprint]
    is_complete: bool


class Samples:
    """Collects the fingerprints of each sync step.

    Samples are taken in order of (quorum, sync step). Fingerprints older than the last one are dropped, because the
    replica may have healed since. A sample waits up to `wait` seconds for missing ranks.
    """

    def __init__(self, wait: float = WAIT) -> None:
        self._wait = wait
        # For each (quorum, sync step): when its first fingerprint arrived, and those that have so far.
        self._open: dict[tuple[int, int], tuple[float, dict[RankId, Fingerprint]]] = {}
        self._last = (-1, -1)  # the (quorum, sync step) that was taken last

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

    def drop_all(self) -> None:
        self._open = {}

    def take(self, running: Collection[Replica], now: float) -> Sample | None:
        """Returns the oldest sample of several ranks that all `running` replicas have reported, or that is overdue."""
        for key, (since, fingerprints) in sorted(self._open.items()):
            missing = [replica for replica in running if not _has_reported(replica, fingerprints)]
            if missing and now - since < self._wait:
                continue
            self._last = key
            self._open = {other: data for other, data in self._open.items() if other > key}
            if len(fingerprints) < 2:
                continue
            _, step = key
            reporters = {number for number, _ in fingerprints}
            # A replica that is starting or evaluating has no vote. It would only side with its next donor.
            lacks_member = any(replica.sync_steps > step or replica.id in reporters for replica in missing)
            return Sample(step, fingerprints, is_complete=not lacks_member)
        return None


def _has_reported(replica: Replica, fingerprints: Mapping[RankId, Fingerprint]) -> bool:
    return all((replica.id, rank) in fingerprints for rank in range(replica.ranks))


MAX_NAMES = 4
MANUAL = "`slurm-ft docs how-it-works weight-consistency`"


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
    if state.divergence and (state.has_diverged or state.ended is None):
        result.append(state.divergence.what)
    return tuple(result)


def has_tolerated_differences(state: RunState) -> bool:
    """Returns whether this job or an earlier one has trained on with replicas of which no majority agreed."""
    found = state.divergence
    is_tolerated = found is not None and found.then == "note" and not found.clear and len(found.replicas) > 1
    return is_tolerated or state.differed_earlier


def choose_response(state: RunState, divergence: Divergence, sample: Sample, on_divergence: str) -> str:
    """Returns the value of `Divergence.then`, following `--on-divergence`."""
    if on_divergence != "heal":
        return on_divergence
    if not sample.is_complete:
        return "wait"
    # Ranks that differ alike in all replicas may hold their own experts, and no replica has anything better to offer.
    if len(equal_replicas(sample.fingerprints, DRIFT)) == 1:
        return "note"
    if not divergence.clear:
        return "note" if state.differed_earlier else "stop"  # the script may rely on that, and must still resume

    if state.training_is_finished or state.writes.final_writer:
        writers = {0, *state.writes.final_writer.values()}  # scripts write their own files in replica 0
        return "note" if writers.isdisjoint(divergence.replicas) else "stop"
    has_donor = any(replica.state in RANKS_RUN and replica.id not in divergence.replicas for replica in state.replicas)
    return "heal" if has_donor else "stop"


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

    They come from its `stepped` message. A file that may be no checkpoint has no source, but its time bounds the loss.
    """
    fields = {} if stepped.get("saved") is None else {"saved": stepped["saved"]}
    if isinstance(stepped.get("loaded"), bool):
        fields["source"] = "disk" if stepped["loaded"] else "none"
    return fields


def describe_separate(replicas: int, hosts: int) -> str:
    """Returns the warning for a run with several replicas whose program does not use torchft."""
    return (
        f"these are {replicas} separate trainings: the program does not use torchft, so replicas never sync. "
        f"To train one model on all nodes, use --replicas 1 --nodes-per-replica {hosts}"
    )


class Ranks(Protocol):
    """What the detector may ask of running ranks."""

    def resynchronize(self, replica: Replica) -> None:
        """Has the replica copy a peer's state, without a restart."""

    def save_both(self, first: int, second: int, why: str) -> None:
        """Has two replicas each save their own state."""


class DivergenceDetector:
    """Compares the weights of a run, records the results as events, and responds to them.

    `rank_log` returns the log path for (replica, attempt, rank). `every` is the heartbeat interval in seconds. `state`
    returns the state of the run, and `record` records an event. Without `ranks`, it only reports what it finds.

    Attributes:
        equal_at: The latest sync step at which the weights were compared, and had not diverged.
    """

    def __init__(
        self,
        rank_log: Callable[[int, int, int], object],
        spec: RunSpec,
        every: float,
        state: Callable[[], RunState],
        record: RecordEvent,
        ranks: Ranks | None = None,
    ) -> None:
        self._rank_log = rank_log
        self._on_divergence = spec.policy.on_divergence if ranks else "note"
        self._tolerance = TOLERANCE if self._on_divergence == "note" else DRIFT  # `note` resynchronizes nothing
        self._state = state
        self._record = record
        self._ranks = ranks
        self._samples = Samples(WAIT + every)
        self._resynchronized: tuple[float, int] | None = None  # the last time, and its sync step
        self.equal_at: int | None = None

    def observe(self, event: Event) -> None:
        if event.kind is Kind.ROLLED_BACK:  # the same sync steps will have other weights
            self._samples.drop_all()
            self._resynchronized = None
            self.equal_at = None

    def add(self, replica: int, message: Mapping[str, Any], now: float) -> None:
        """Adds a node's fingerprints, and compares at once if all ranks have reported. `now` is monotonic time."""
        replicas = self._state().replicas
        failure = replicas[replica].current_failure
        if failure is not None and failure.diverged:  # they would be held against its next attempt
            return
        if self._samples.add(replica, message, now) == len(replicas) * replicas[replica].ranks:
            self.check(now)

    def check(self, now: float) -> None:
        """Runs the comparisons that are complete or have timed out."""
        while self._samples:
            state = self._state()
            sample = self._samples.take([replica for replica in state.replicas if replica.state in RANKS_RUN], now)
            if sample is None or state.stop_reason in WRONG_TRAINING:
                return
            result = compare(sample.step, sample.fingerprints, self._tolerance)
            if result is None:
                self._on_equal(state, sample, now)
            else:
                self._on_different(state, sample, result)

    def _on_equal(self, state: RunState, sample: Sample, now: float) -> None:
        if not sample.is_complete:  # the missing replica may be the one that differs
            return
        fragments = max(fingerprint.fragments for fingerprint in sample.fingerprints.values())
        if sample.step >= fragments - 1:  # only that far back has each fragment had its turn since
            self.equal_at = sample.step - (fragments - 1)
        known = active_divergence(state)
        if known is None:
            self._resynchronize_drift(state, sample, now)
            return
        has_outliers = sample.fingerprints.keys() >= set(known.odd)
        has_counterpart = known.within or len({replica for replica, _ in sample.fingerprints}) > 1
        is_same_fragment = (sample.step - known.step) % fragments == 0
        if has_outliers and has_counterpart and (is_same_fragment or known.then == "heal"):
            self._report(state, Divergence(sample.step, odd=(), clear=True, within=False), "note")

    def _resynchronize_drift(self, state: RunState, sample: Sample, now: float) -> None:
        """Has the replicas that differ slightly from the largest group copy a peer's state."""
        may_interrupt = self._on_divergence != "note" and not state.stop and not state.training_is_finished
        if self._ranks is None or not may_interrupt:
            return
        if self._resynchronized is not None:
            then, step = self._resynchronized
            if now - then < RESYNC_SECONDS or sample.step - step < RESYNC_STEPS:
                return
        _, *others = equal_replicas(sample.fingerprints, TOLERANCE)
        drifted = sorted(number for group in others for number in group)
        if not drifted:
            return
        self._resynchronized = now, sample.step
        names = _join_names([f"replica {number}" for number in drifted])
        text = f"resynchronizing {names}: the weights have drifted by less than {DRIFT:.1%} at sync step {sample.step}"
        self._record(Kind.NOTE, text=text)
        for number in drifted:
            self._ranks.resynchronize(state.replicas[number])

    def _on_different(self, state: RunState, sample: Sample, result: Divergence) -> None:
        known = active_divergence(state)
        if not sample.is_complete:
            if known is not None:
                return
            # The missing ranks might change the majority, so nobody is blamed.
            result = replace(result, odd=tuple(sorted(sample.fingerprints)), clear=False)
        response = choose_response(state, result, sample, self._on_divergence)
        if known is not None and _explains(known, result, sample.fingerprints, self._tolerance):
            # An outlier that has healed and diverged again needs another response, as does one that was awaited.
            was_noted = known.then == "note"
            is_old_news = was_noted and (response == "note" or not known.covers(result))
            if is_old_news:
                return

        what = self._report(state, result, response)
        if response == "stop":
            self._stop(state, sample, what, has_majority=result.clear)
        elif response == "heal":
            self._samples.drop_all()  # they hold the same weights again
            for number in result.replicas:
                self._restart(state.replicas[number], result)

    def _report(self, state: RunState, result: Divergence, response: str) -> str:
        """Records the result of a comparison, and returns its message."""
        result = replace(result, equal_at=self.equal_at, then=response)
        what = describe(state, result)
        self._record(Kind.WEIGHTS, **{**asdict(result), "what": what})
        return what

    def _stop(self, state: RunState, sample: Sample, what: str, has_majority: bool) -> None:
        """Ends the run without an ordinary checkpoint, because it is unknown which weights are right."""
        why = what
        if self._ranks is not None and self._on_divergence == "heal":
            obstacle = "no replica is left to heal from" if has_majority else "no majority can heal them"
            why += f", and {obstacle}; see {MANUAL}"
            first, second, *_ = (group[0] for group in equal_replicas(sample.fingerprints, DRIFT))
            if state.running:
                self._ranks.save_both(first, second, "to keep both states")
        self._record(Kind.STOP_REQUESTED, why=why, reason_code=Reason.DIVERGED, code=EXIT_PERMANENT)

    def _restart(self, replica: Replica, divergence: Divergence) -> None:
        """Records a failure of a diverged replica, so that it restarts and heals from a peer."""
        rank = next(rank for number, rank in divergence.odd if number == replica.id)
        host = replica.hosts[rank // replica.ranks_per_host]
        what = f"its weights diverged from the other replicas at sync step {divergence.step}"
        path = self._rank_log(replica.id, replica.attempt, rank)
        failure = RankFailed(attempt=replica.attempt, rank=rank, host=host, what=what, parted=True, log=str(path))
        self._record(Kind.RANK_FAILED, replica.id, **failure)

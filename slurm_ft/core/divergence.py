"""Do all replicas train the same model? Compares what their ranks tell of their weights (train/weights.py), and does
what `--on-divergence` says.

Ranks are compared at the same step of the same quorum: there all have made the same steps with the same gradients. Of
several ranks of a replica each is compared with the rank of its number in the others, and with all of them where each
must have the whole model. When more than half agree, the others are the odd ones; else all are named, since nobody can
tell who is right.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import FINAL, RANKS_RUN, Divergence, RankId, Replica, RunState, State
from slurm_ft.errors import EXIT_PERMANENT

TOLERANCE = 1e-6
"""Relative to the weights' norm. Replicas apply identical updates whatever their dtype, so this only has to cover the
rounding of our own float32 sums. One update is larger: 5e-5 for Adam at a learning rate of 1e-6 and weights of 0.02."""
WAIT = 10.0
"""Seconds after the first rank's numbers for which those of the others are waited for, beyond those between two signs
of life."""


@dataclass(frozen=True)
class Fingerprint:
    """What a rank tells of its weights. `whole`: all ranks of its replica must have the same."""

    size: int
    whole: bool
    norm: float
    sums: tuple[float, ...]

    @staticmethod
    def of(told: Mapping[str, Any]) -> Fingerprint:
        sums = tuple(map(float, told["sums"]))
        return Fingerprint(int(told["size"]), bool(told["whole"]), float(told["norm"]), sums)


def same_weights(a: Fingerprint, b: Fingerprint) -> bool:
    """Are these the same weights, but for rounding, as of the same sums in another order? Weights that are lost in both
    (NaN) do not differ."""
    if not math.isfinite(a.norm) or not math.isfinite(b.norm):
        return math.isfinite(a.norm) == math.isfinite(b.norm)
    if a.sums == b.sums:  # as nearly always, and of thousands of ranks
        return True
    apart = math.sqrt(sum((x - y) ** 2 for x, y in zip(a.sums, b.sums, strict=True)) / max(1, len(a.sums)))
    return apart <= TOLERANCE * max(a.norm, b.norm)


def compare(step: int, looks: Mapping[RankId, Fingerprint]) -> Divergence | None:
    """Who differs from whom among the ranks that gave their numbers at a step; None where all that must be equal is."""
    odd: set[RankId] = set()
    clear, within = True, False
    for places in _comparable(looks):
        groups = _groups(places, looks)
        if len(groups) == 1:
            continue
        most = max(groups, key=len)
        majority = 2 * len(most) > len(places)
        clear = clear and majority
        odd.update(place for place in places if not majority or place not in most)
        within = within or any({r for r, _ in a} & {r for r, _ in b} for a in groups for b in groups if a is not b)
    return Divergence(step, tuple(sorted(odd)), clear, within) if odd else None


def _comparable(looks: Mapping[RankId, Fingerprint]) -> Iterable[Sequence[RankId]]:
    """The ranks that must have equal weights, together. Those with another number of weights have another part."""
    whole = all(look.whole for look in looks.values())
    sets: dict[tuple[int, int], list[RankId]] = {}
    for place, look in sorted(looks.items()):
        sets.setdefault((0 if whole else place[1], look.size), []).append(place)
    return sets.values()


def _groups(places: Sequence[RankId], looks: Mapping[RankId, Fingerprint]) -> list[list[RankId]]:
    """These ranks, those with the same weights together."""
    groups: list[list[RankId]] = []
    for place in places:
        alike = next((group for group in groups if same_weights(looks[group[0]], looks[place])), None)
        if alike is None:
            groups.append(alike := [])
        alike.append(place)
    return groups


class Comparison:
    """Collects what ranks tell and says when it changes whether their weights are equal. Times are in seconds.

    Comparisons are known by quorum and step, and are made in that order: one that is older than the last is left out,
    since what it would find may be mended by now. `equal_at` is the newest step at which all compared were equal. Those
    that have not told their numbers are waited for `wait` seconds.
    """

    def __init__(self, wait: float = WAIT) -> None:
        self._wait = wait
        self._open: dict[tuple[int, int], tuple[float, dict[RankId, Fingerprint]]] = {}
        self._last = (-1, -1)
        self.equal_at: int | None = None

    def __bool__(self) -> bool:
        return bool(self._open)

    def take(self, replica: int, message: Mapping[str, Any], now: float) -> int:
        """The numbers of a replica's ranks on one host, or of one rank; gives how many ranks have told theirs of this
        step."""
        key = int(message["quorum_id"]), int(message["step"])
        if key <= self._last:
            return 0
        looks = self._open.setdefault(key, (now, {}))[1]
        ranks = message["ranks"] if "ranks" in message else {message["rank"]: message}
        looks.update({(replica, int(rank)): Fingerprint.of(told) for rank, told in ranks.items()})
        return len(looks)

    def news(self, there: Collection[RankId], known: Divergence | None, now: float) -> Divergence | None:
        """The next thing that is new beside what is `known`, of the comparisons that can be made by now. `there` are
        the ranks that run; without some of them nobody can be told to be the odd one."""
        for key, (since, looks) in sorted(self._open.items()):
            complete = len(looks) >= len(there) and looks.keys() >= set(there)
            if now - since < self._wait and not complete:
                continue
            self._last = key
            self._open = {other: told for other, told in self._open.items() if other > key}
            if len(looks) < 2:
                continue
            found = compare(key[1], looks)
            if found is None:
                self.equal_at = key[1]
                if known and looks.keys() >= set(known.odd):
                    return Divergence(key[1], (), True, False, key[1])
            elif complete and not (known and known.covers(found)):
                return replace(found, equal_at=self.equal_at)
            elif known is None:
                return replace(found, odd=tuple(sorted(looks)), clear=False, equal_at=self.equal_at)
        return None


MAX_NAMES = 4


def active_divergence(state: RunState) -> Divergence | None:
    """Whose weights are known to differ, without those that train no more: they differ from nobody. One that is being
    started again is among them, since nobody has seen yet that it has healed."""
    if state.divergence is None:
        return None
    away = {r.id for r in state.replicas if r.state in FINAL or r.state is State.PARKED}
    return replace(state.divergence, odd=tuple(place for place in state.divergence.odd if place[0] not in away))


def notes(state: RunState) -> tuple[str, ...]:
    """One sentence for each thing that the owner of the run must know, and that no rank fails of."""
    found = []
    if state.separate and not state.collective:
        hosts = sum(len(replica.hosts) for replica in state.replicas)
        found.append(describe_separate(len(state.replicas), hosts))
    if state.divergence:
        found.append(state.divergence.what)
    return (*found, *(host.description for host in state.slow.values() if host.until is None))


def choose_response(state: RunState, parted: Divergence, wanted: str) -> str:
    """What follows when weights differ, by `--on-divergence`. Only an odd one can be healed, and only from a replica
    that is none."""
    if not parted.odd:
        return "note"
    healthy = [r.id for r in state.replicas if r.state in RANKS_RUN and r.id not in parted.replicas]
    return "note" if wanted == "heal" and not (parted.clear and healthy) else wanted


def describe(state: RunState, parted: Divergence) -> str:
    """Whose weights differ, or that all are equal again."""
    if not parted.odd:
        return f"all weights are equal again at step {parted.step}"
    names = _join_names([_name(state, parted, replica) for replica in parted.replicas])
    before = "" if parted.equal_at is None else f", and had the same at step {parted.equal_at}"
    when = f"at step {parted.step}{before}"
    if parted.clear:
        verb = "has" if len(parted.odd) == 1 or (not parted.within and len(parted.replicas) == 1) else "have"
        return f"{names} {verb} other weights than the others {when}"
    return f"{names} have different weights {when}" + (": each rank trains a model of its own" if parted.within else "")


def _name(state: RunState, parted: Divergence, number: int) -> str:
    """A replica, or those of its ranks that differ, with the hosts."""
    replica = state.replicas[number]
    ranks = [rank for other, rank in parted.odd if other == number]
    hosts = dict.fromkeys(replica.hosts[rank // replica.ranks_per_host] for rank in ranks)
    who = f"replica {number}"
    if parted.within or len(ranks) < replica.ranks:
        who = f"rank{'s' if len(ranks) > 1 else ''} {_join_names(list(map(str, ranks)))} of {who}"
    return f"{who} on {_join_names(list(hosts))}"


def _join_names(names: list[str]) -> str:
    if len(names) > MAX_NAMES:
        names = [*names[:MAX_NAMES], f"{len(names) - MAX_NAMES} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))


def resume_source(stepped: Mapping[str, Any]) -> dict[str, Any]:
    """Where a program that has trained before has its state from, by what its first steps tell: a checkpoint of its
    own, and when that was written, or nothing. {} where that is not known."""
    if not isinstance(stepped.get("loaded"), bool):
        return {}
    return {"source": "disk", "saved": stepped.get("saved")} if stepped["loaded"] else {"source": "none"}


def describe_separate(replicas: int, hosts: int) -> str:
    """Several replicas whose program joins no Lighthouse, and the line that was probably meant."""
    return (
        f"these are {replicas} separate trainings: the program uses no torchft, so its replicas share nothing. "
        f"For one training over all hosts: --replicas 1 --nodes-per-replica {hosts}"
    )


class DivergenceDetector:
    """`state` gives the run's state; `take` records an event. Hosts tell what is new `every` so many seconds."""

    def __init__(
        self,
        rank_log: Callable[[int, int, int], object],
        spec: RunSpec,
        every: float,
        state: Callable[[], RunState],
        take: Callable[..., object],
    ) -> None:
        self._rank_log, self._wanted = rank_log, spec.policy.on_divergence
        self._ranks = spec.replicas * spec.replica.ranks
        self._state, self._take = state, take
        self._comparison = Comparison(WAIT + every)

    @property
    def equal_at(self) -> int | None:
        """The newest step at which the weights were compared and equal."""
        return self._comparison.equal_at

    def add(self, replica: int, message: Mapping[str, Any], now: float) -> None:
        """Ranks of a host have told their weights. When they are not the last ones, `look` sees later whether others
        are to come."""
        if self._comparison.take(replica, message, now) == self._ranks:
            self.check(now)

    def check(self, now: float) -> None:
        """Compare what can be compared by now."""
        if not self._comparison:
            return
        state = self._state()
        there = [(r.id, rank) for r in state.replicas if r.state in RANKS_RUN for rank in range(r.ranks)]
        found = self._comparison.news(there, active_divergence(state), now)
        if found is None or state.stop:
            return
        then = choose_response(state, found, self._wanted)
        what = describe(state, found)
        self._take(Kind.WEIGHTS, **{**asdict(found), "what": what}, then=then)
        if then == "stop":  # without a save: nobody knows whose weights are right
            self._take(Kind.STOP_REQUESTED, why=what, reason_code=Reason.OTHER, code=EXIT_PERMANENT)
        for replica in found.replicas if then == "heal" else ():
            self._restart(state.replicas[replica], found)

    def _restart(self, replica: Replica, parted: Divergence) -> None:
        """A replica whose weights are other than its peers' has failed: started again, it heals from one of them."""
        rank = next(rank for number, rank in parted.odd if number == replica.id)
        about = {"attempt": replica.attempt, "rank": rank, "host": replica.hosts[rank // replica.ranks_per_host]}
        what = f"its weights are not those of its peers at step {parted.step}"
        path = self._rank_log(replica.id, replica.attempt, rank)
        self._take(Kind.RANK_FAILED, replica.id, **about, what=what, parted=True, log=str(path))

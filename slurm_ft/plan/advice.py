"""What to ask for: each number with its reason, and the goodput to expect of simulated runs.

Where a formula is right, it is used: Young's and Daly's for the time between two saves, and the Poisson distribution of
lost hosts for the spares. What failures and their repairs cost is simulated (simulate.py).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import median
from typing import NamedTuple

from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.observe.text import elapsed, plural
from slurm_ft.plan.rates import Rates
from slurm_ft.plan.simulate import Cause, Outcome, Recovery, Setting, Simulation

MAX_REPLICAS = 4096
"""With more the controller has not been measured (docs/performance.md)."""
STATE_MEMORY_FRACTION = 0.5
"""The part of the GPUs' memory that the state may take; activations and buffers need the rest."""
WEIGHTS_FRACTION = 1 / 3
"""The part of the state that replicas average: weights, beside the two moments of AdamW."""
SYNC_TIME_FRACTION = 0.02
"""The part of the time that synchronising may take."""
MISSING_FRACTION = 0.1
"""The part of the replicas that may be missing, where nothing else is asked for."""
RUNS, MIN_RUNS, FAILURES = 20, 3, 6000
"""Simulated runs, unless that means more failures."""
MAX_FAILURES = 20_000
"""Of one run: some minutes."""


@dataclass(frozen=True)
class PlanInputs:
    """What is known of the allocation and the training; None is to be chosen. Bytes, bytes a second of each host, and
    seconds. Without `state` nothing is said of what depends on it."""

    hosts: int
    seconds: float
    step: float
    rates: Rates
    state: float | None
    gpus: int = 8
    memory: float = 80e9
    network: float = 25e9
    save_rate: float = 2e9
    recovery: Recovery = field(default_factory=Recovery)
    policy: Policy = field(default_factory=Policy)
    nodes: int | None = None
    spares: int | None = None
    min_replicas: int | None = None
    sync_steps: int | None = None


class Choice(NamedTuple):
    """One number, as people read it, and why."""

    value: str
    why: str


@dataclass(frozen=True)
class Plan:
    wish: PlanInputs
    setting: Setting
    choices: Mapping[str, Choice]
    outcomes: tuple[Outcome, ...]

    @property
    def goodput(self) -> tuple[float, float, float]:
        """Median, lowest and highest."""
        found = [outcome.goodput for outcome in self.outcomes]
        return median(found), min(found), max(found)

    @property
    def ended(self) -> int:
        """How many of the runs had to end early."""
        return sum(outcome.ended is not None for outcome in self.outcomes)

    @property
    def submit(self) -> str:
        """The command to copy."""
        s = self.setting
        options = {
            "replicas": s.replicas,
            "nodes-per-replica": s.nodes,
            "spares": s.spares,
            "min-replicas": s.min_replicas,
            "gpus-per-node": self.wish.gpus,
            "time": elapsed(s.seconds),
        }
        budgets = {"restarts-in-place": (s.policy.in_place, Policy().in_place),
                   "restarts-by-step": (s.policy.step, Policy().step)}  # fmt: skip
        options |= {name: own.restarts for name, (own, usual) in budgets.items() if own != usual}
        if self.wish.state is not None:
            options["save-every"] = (
                f"{round(s.save_every / 60)}m" if s.save_every >= 600 else f"{math.ceil(s.save_every)}s"
            )
        return " ".join(["slurm-ft submit", *(f"--{name} {value}" for name, value in options.items()), "-- "])


def plan(wish: PlanInputs) -> Plan:
    """Raises UsageError for what cannot be."""
    nodes, why_nodes = _nodes(wish)
    spares, least, why_spares = _spares(wish, nodes)
    replicas = (wish.hosts - spares) // nodes
    bandwidth, state = nodes * wish.network, wish.state or 0.0
    syncing = 2 * WEIGHTS_FRACTION * state / bandwidth if replicas > 1 else 0.0
    sync, why_sync = _sync(wish, syncing)
    setting = Setting(
        replicas=replicas,
        nodes=nodes,
        spares=spares,
        min_replicas=least,
        seconds=wish.seconds,
        rates=wish.rates.of,
        step=wish.step,
        sync_steps=sync,
        syncing=syncing if sync > 1 else 0.0,
        healing=state / bandwidth,
        saving=state / (nodes * wish.save_rate),
        recovery=wish.recovery,
        policy=wish.policy,
    )
    _check(setting)
    every, why_save = _save_every(setting)
    setting = replace(setting, save_every=every)
    steps = max(1, int(float(f"{every / wish.step:.2g}")))
    choices = {
        "hosts a replica": Choice(str(nodes), why_nodes),
        "spares": Choice(str(spares), why_spares),
        "least replicas": Choice(str(least), _why_min_replicas(wish, replicas, least)),
        "synchronise": Choice("every step" if sync == 1 else f"every {sync} steps", why_sync),
    }
    if wish.state is not None:
        choices["save"] = Choice(f"every {plural(steps, 'step')}", f"or {format_duration(every)}: {why_save}")
    return Plan(wish, setting, choices, simulate(setting))


def simulate(setting: Setting, most: int = RUNS) -> tuple[Outcome, ...]:
    expected = setting.hosts * setting.seconds * sum(setting.rates.values())
    runs = max(min(most, MIN_RUNS), min(most, int(FAILURES / max(1.0, expected))))
    return tuple(Simulation(setting, seed).run() for seed in range(runs))


def format_duration(seconds: float) -> str:
    """A time for people who plan: `40 s`, `12 min`, `5.8 h`, `9 days`."""
    for unit, name, most in ((1.0, "s", 120.0), (60.0, "min", 7200.0), (3600.0, "h", 2 * 86_400.0)):
        if seconds < most:
            return f"{seconds / unit:.3g} {name}"
    days = seconds / 86_400.0
    return f"{days:.3g} days" if days < 100 else f"{days:,.0f} days"


# --- the numbers -----------------------------------------------------------------------------------------------


def _nodes(wish: PlanInputs) -> tuple[int, str]:
    """The fewest hosts that can hold a replica: a failure takes all of them out."""
    room = wish.gpus * wish.memory * STATE_MEMORY_FRACTION
    needed = math.ceil((wish.state or 0.0) / room)
    if needed > wish.hosts:
        raise UsageError(
            f"a state of {format_size(wish.state or 0.0)} needs {needed} hosts, as half of their GPUs' memory is for"
            f" activations, and there are {wish.hosts}",
            "give more --hosts, or the right --gpu-memory",
        )
    if wish.nodes is not None:
        if not needed <= wish.nodes <= wish.hosts:
            most = f"there are {wish.hosts}" if wish.nodes > wish.hosts else f"the state needs {needed}"
            raise UsageError(f"a replica cannot have {plural(wish.nodes, 'host')}: {most}")
        return wish.nodes, "as given"
    fewest = math.ceil(wish.hosts / MAX_REPLICAS)
    if fewest > needed:
        return fewest, f"more than {MAX_REPLICAS} replicas have never been tried"
    return max(1, needed), f"the fewest that have {format_size(wish.state or 0.0)} in half of their GPUs' memory"


def _sync(wish: PlanInputs, seconds: float) -> tuple[int, str]:
    if wish.sync_steps is not None:
        return wish.sync_steps, "as given"
    if not seconds:
        return 1, "there is nobody to synchronise with"
    steps = max(1, math.ceil(seconds / (SYNC_TIME_FRACTION * wish.step)))
    return (
        steps,
        f"it takes {format_duration(seconds)}, and may take {SYNC_TIME_FRACTION:.0%} of the time; rarer loses more work",
    )


def node_loss_rate(rates: Rates) -> float:
    """How often a host has to be replaced, in a second."""
    return rates.of.get(Cause.HOST, 0.0) + rates.of.get(Cause.GPU, 0.0)


def _spares(wish: PlanInputs, nodes: int) -> tuple[int, int, str]:
    """Spares and the least number of replicas with which most of the allocation's time is trained."""
    rate, fits = wish.hosts * node_loss_rate(wish.rates), wish.hosts // nodes
    if wish.min_replicas is not None and wish.min_replicas > fits:
        words = f"{wish.hosts} hosts are {plural(fits, 'replica')} of {nodes}"
        raise UsageError(f"{words}: there cannot be {wish.min_replicas} at least")
    if wish.spares is not None:
        counts = [(wish.hosts - wish.spares) // nodes]
        if counts[0] < max(1, wish.min_replicas or 1):
            raise UsageError(f"{wish.hosts} hosts with {wish.spares} spares leave too few for the replicas")
    else:
        most = min(rate * wish.seconds + 5 * math.sqrt(rate * wish.seconds) + 1, wish.hosts)
        fewest = max(1, wish.min_replicas or 1, fits - math.ceil(most / nodes))
        counts = sorted({round(fits - part * (fits - fewest) / 60) for part in range(61)}, reverse=True)
    chances = [_poisson(rate * wish.seconds * (part + 0.5) / 12) for part in range(12)]
    best = max(counts, key=lambda replicas: _training_fraction(wish, nodes, replicas, chances))
    spares, least = wish.hosts - best * nodes, _min_replicas(wish, best)
    if spares == 0 and least == best and rate > 0:
        raise UsageError(
            f"without a spare, and with all of {plural(best, 'replica')} needed, the first host that is lost ends the"
            f" run: after {format_duration(1 / rate)} on average",
            "give it --spares, or a smaller --min-replicas",
        )
    return spares, least, _why_spares(wish, nodes, spares, rate * wish.seconds)


def _why_spares(wish: PlanInputs, nodes: int, spares: int, lost: float) -> str:
    words = f"about {lost:.0f} hosts" if lost >= 10 else f"about {lost:.1f} hosts" if lost >= 0.05 else "hardly a host"
    words += f" will be lost in {format_duration(wish.seconds)}"
    if wish.spares is not None:
        left = "" if spares == wish.spares else f", and {spares - wish.spares} that make up no replica"
        return f"{wish.spares} as given{left}; {words}"
    if nodes > 1:
        return f"{words}, each with its replica where there is no spare"
    return f"{words}: {'more than may be missing' if spares else 'until then a spare would do nothing'}"


def _min_replicas(wish: PlanInputs, replicas: int) -> int:
    if wish.min_replicas is not None:
        return wish.min_replicas
    return max(1, min(replicas - 1, math.floor((1 - MISSING_FRACTION) * replicas)))


def _why_min_replicas(wish: PlanInputs, replicas: int, least: int) -> str:
    smaller = f"the batch may be {1 - least / replicas:.0%} smaller" if least < replicas else "all are needed"
    missing = "as given" if wish.min_replicas is not None else smaller
    return f"{missing}; with fewer the run ends"


def _poisson(mean: float) -> list[tuple[int, float]]:
    """How likely each number of events is, but for the impossible ones."""
    reach = 6 * math.sqrt(mean) + 6
    numbers = range(max(0, int(mean - reach)), int(mean + reach) + 1)
    return [(n, math.exp(n * math.log(mean) - mean - math.lgamma(n + 1)) if mean else float(n == 0)) for n in numbers]


def _training_fraction(wish: PlanInputs, nodes: int, replicas: int, chances: list[list[tuple[int, float]]]) -> float:
    """The part of all hosts that train, on average over the time, with so many replicas and the rest as spares."""
    spares, most = wish.hosts - replicas * nodes, replicas - _min_replicas(wish, replicas)

    def left(lost: int) -> int:
        missing = max(0, lost - spares)
        return replicas - missing if missing <= most else 0

    return sum(chance * left(lost) for at in chances for lost, chance in at) * nodes / wish.hosts / len(chances)


def _save_every(setting: Setting) -> tuple[float, str]:
    """Young's and Daly's optimum for what needs a save: the end of the whole run, or any failure without peers."""
    alone = setting.replicas == 1
    rate = setting.hosts * (sum(setting.rates.values()) if alone else setting.rates.get(Cause.RUN, 0.0))
    if not rate:
        return setting.seconds, "peers keep the state, and nothing is known to end them all"
    what = "a failure" if alone else "the end of all"
    words = f"it takes {format_duration(setting.saving)}, and {what} comes every {format_duration(1 / rate)}"
    return min(setting.seconds, max(setting.step, math.sqrt(2 * setting.saving / rate))), words


def _check(setting: Setting) -> None:
    """The run must last for an interval, and a replica for that and for a save."""
    rate = setting.nodes * sum(setting.rates.values())
    fails = f"a replica of {plural(setting.nodes, 'host')} fails every {format_duration(1 / rate)}" if rate else ""
    often = setting.hosts * sum(setting.rates.values())
    if often * setting.seconds > MAX_FAILURES:
        words = f"a failure every {format_duration(1 / often)} for {format_duration(setting.seconds)} is too much to be simulated"
        raise UsageError(words, "give a shorter --time")
    if setting.interval >= setting.seconds:
        words = f"they do so every {format_duration(setting.interval)}, and the run lasts {format_duration(setting.seconds)}"
        raise UsageError(f"replicas would never synchronise: {words}", "give a longer --time, or fewer --sync-steps")
    if setting.saving * rate >= 1:
        raise UsageError(
            f"the state cannot be saved: that takes {format_duration(setting.saving)}, and {fails}",
            "it must be written faster (--save-rate)",
        )
    if setting.interval * rate >= 1:
        raise UsageError(
            f"replicas would hardly get on: they synchronise every {format_duration(setting.interval)}, and {fails}",
            "they must synchronise more often (--sync-steps)",
        )


def format_size(number: float) -> str:
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if number < 1000:
            return f"{number:.3g} {unit}"
        number /= 1000
    return f"{number:.3g} PB"

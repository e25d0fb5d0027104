"""Chooses the settings of a run and gives the reason for each.

The checkpoint interval comes from the Young/Daly formula, and the number of spare nodes from a Poisson model of node
failures. simulate.py estimates the cost of failures and recovery.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from statistics import mean, median  # noqa: TID251 (only the command plans)
from typing import NamedTuple

from slurm_ft.core.memory import COPY_BYTES, STATE_COPIES, MemoryWorkload
from slurm_ft.core.spec import Policy
from slurm_ft.errors import UsageError
from slurm_ft.node.affinity import CPUS_PER_RANK
from slurm_ft.observe.text import elapsed, plural
from slurm_ft.plan.rates import Rates
from slurm_ft.plan.simulate import Outcome, RecoveryTimes, Setting, SimulatedCause, simulate_run

MAX_REPLICAS = 512
"""The most replicas that the Lighthouse supports. Their quorum takes about half of the heartbeat timeout."""
QUORUM_SECONDS = 2.1e-6
"""The Lighthouse's CPU time for one quorum, per squared replica count (scripts/bench/scale)."""
STATE_MEMORY_FRACTION = 0.5
"""The fraction of GPU memory available for the training state. Activations and buffers need the rest."""
PEAK_MEMORY_FRACTION = 0.85
"""The same with gradients, the buffers of a sync step and the keeper's copy."""
WEIGHTS_FRACTION = 1 / 3
"""The fraction of the training state that replicas average: the weights, but not AdamW's two moments."""
SYNC_TIME_FRACTION = 0.02
"""The fraction of the time that sync steps may take."""
MAX_SAVE_INTERVAL = 3600.0
SAVE_TIME_FRACTION = 0.05
"""Checkpoints may be rarer than MAX_SAVE_INTERVAL only if they would otherwise take more of the time than this."""
BACKWARD_FRACTION = 0.5
"""The fraction of a training step that an all-reduce can overlap with."""
STEP_PRICE_SECONDS = 0.02
"""What the vote and the late start of the update add to a step in per-step mode, as scripts/bench/step models it."""
SYNC_RATE_PER_GPU = 20e9
"""Bytes per second. Each GPU has a card of 400 Gb/s, but DiLoCo spends over half of a sync on copies to the host."""
HEAL_RATE_PER_GPU = 3e9
"""Bytes per second. A heal uses TCP through host memory, so the rank's CPUs limit it before its card does."""
MISSING_FRACTION = 0.1
"""The fraction of replicas that may be missing if `--min-replicas` is not given."""
RUNS = 20
MIN_RUNS = 3
FAILURES = 6000
"""A plan simulates RUNS runs, or as few as MIN_RUNS if they would have more than FAILURES failures in total."""
MAX_FAILURES = 20_000
"""The most failures in one simulated run. That many take a few minutes to simulate."""


@dataclass(frozen=True)
class PlanInputs:
    """The allocation and the training job to plan for. The planner chooses the settings that are None.

    Sizes are in bytes, bandwidths in bytes per second per node, and times in seconds. `state` is the size of the
    training state; without it, the plan has no checkpoint interval. `hosts` counts all nodes, and `nodes` those of one
    replica. `network` is the default of both `sync_rate` and `heal_rate`. `step_price` is what a step in per-step mode
    takes more than without slurm-ft, besides the quorum.
    """

    hosts: int
    seconds: float
    step: float
    rates: Rates
    state: float | None
    gpus: int = 8
    memory: float = 80e9
    network: float | None = None
    save_rate: float = 2e9
    recovery: RecoveryTimes = field(default_factory=RecoveryTimes)
    policy: Policy = field(default_factory=Policy)
    nodes: int | None = None
    spares: int | None = None
    min_replicas: int | None = None
    sync_steps: int | None = None
    host_memory: float | None = None
    mode: str | None = None
    fragments: int = 1
    keeper: str = "off"
    copies: int = 1
    sync_rate: float | None = None
    heal_rate: float | None = None
    step_price: float = STEP_PRICE_SECONDS

    @property
    def rate_of_syncs(self) -> float:
        return self.sync_rate or self.network or self.gpus * SYNC_RATE_PER_GPU

    def all_reduce_seconds(self, nodes: int) -> float:
        return 2 * WEIGHTS_FRACTION * (self.state or 0.0) / (nodes * self.rate_of_syncs)

    def per_step_seconds(self, replicas: int) -> float:
        """Returns a step's price in per-step mode. Plain data parallelism has the same all-reduce."""
        return self.step_price + QUORUM_SECONDS * replicas**2

    def workload(self, nodes: int, sync_steps: int | None) -> MemoryWorkload:
        mode = self.mode or ("per-step" if sync_steps == 1 else "diloco")
        parameters = (self.state or 0.0) / (STATE_COPIES * COPY_BYTES)
        return MemoryWorkload(parameters, mode, nodes, self.gpus, self.fragments, self.keeper, self.copies)


class Choice(NamedTuple):
    """A recommended value, formatted for display, and the reason for it."""

    value: str
    why: str


@dataclass(frozen=True)
class Plan:
    inputs: PlanInputs
    setting: Setting
    choices: Mapping[str, Choice]
    outcomes: tuple[Outcome, ...]

    @property
    def goodput(self) -> tuple[float, float, float]:
        """The median, lowest and highest goodput of the simulated runs."""
        values = [outcome.goodput for outcome in self.outcomes]
        return median(values), min(values), max(values)

    @property
    def price(self) -> float:
        """The fraction of the time by which replicas are slower than plain data parallelism while nothing fails."""
        return _price(self.inputs, self.setting)

    @property
    def workload(self) -> MemoryWorkload:
        return self.inputs.workload(self.setting.nodes, self.setting.sync_steps)

    @property
    def warnings(self) -> list[str]:
        return self.workload.shortages(self.inputs.memory, self.inputs.host_memory)

    @property
    def ended(self) -> int:
        """The number of simulated runs that ended early."""
        return sum(outcome.ended is not None for outcome in self.outcomes)

    @property
    def requeues(self) -> float:
        """How often a simulated run was requeued for lack of nodes, on average."""
        return mean(outcome.requeues for outcome in self.outcomes)

    @property
    def submit(self) -> str:
        """The `slurm-ft submit` command for this plan, without the program."""
        s = self.setting
        options = {
            "replicas": s.replicas,
            "nodes-per-replica": s.nodes,
            "spares": s.spares,
            "min-replicas": s.min_replicas,
            "gpus-per-node": self.inputs.gpus,
            "cpus-per-node": CPUS_PER_RANK * self.inputs.gpus,
            "time": elapsed(s.seconds),
        }
        if self.inputs.keeper != "off":
            options |= {"keeper": self.inputs.keeper, "copies": self.inputs.copies}
        budgets = {"restarts-in-place": (s.policy.in_place, Policy().in_place),
                   "restarts-by-step": (s.policy.step, Policy().step)}  # fmt: skip
        options |= {name: own.restarts for name, (own, default) in budgets.items() if own != default}
        if self.inputs.state is not None:
            options["save-every"] = (
                f"{round(s.save_every / 60)}m" if s.save_every >= 600 else f"{math.ceil(s.save_every)}s"
            )
        return " ".join(["slurm-ft submit", *(f"--{name} {value}" for name, value in options.items()), "-- "])


def plan(inputs: PlanInputs) -> Plan:
    """Chooses the settings and simulates them. Raises UsageError if the inputs are infeasible."""
    prefers_per_step = _prefers_per_step(inputs)
    if prefers_per_step:
        inputs = replace(inputs, sync_steps=1)
    nodes, why_nodes = _nodes(inputs)
    spares, minimum, why_spares = _spares(inputs, nodes)
    replicas = (inputs.hosts - spares) // nodes
    heal_rate = inputs.heal_rate or inputs.network or min(inputs.gpus * HEAL_RATE_PER_GPU, inputs.rate_of_syncs)
    state = inputs.state or 0.0
    syncing = inputs.all_reduce_seconds(nodes) if replicas > 1 else 0.0
    syncing += QUORUM_SECONDS * replicas**2 if syncing else 0.0
    sync, why_sync = _sync(inputs, syncing)
    if prefers_per_step:
        why_sync = f"the all-reduce takes {format_duration(inputs.all_reduce_seconds(nodes))}, beside the backward pass"
    setting = Setting(
        replicas=replicas,
        nodes=nodes,
        spares=spares,
        min_replicas=minimum,
        seconds=inputs.seconds,
        rates=inputs.rates.of,
        step=inputs.step,
        sync_steps=sync,
        syncing=syncing if sync > 1 else 0.0,
        healing=state / (nodes * heal_rate),
        saving=state / (nodes * inputs.save_rate),
        recovery=inputs.recovery,
        policy=inputs.policy,
    )
    _check(setting)
    every, why_save = _save_every(setting)
    setting = replace(setting, save_every=every)
    steps = max(1, int(float(f"{every / inputs.step:.2g}")))
    choices = {
        "hosts a replica": Choice(str(nodes), why_nodes),
        "spares": Choice(str(spares), why_spares),
        "least replicas": Choice(str(minimum), _why_min_replicas(inputs, replicas, minimum)),
        "synchronise": Choice("every step" if sync == 1 else f"every {sync} steps", why_sync),
        "quorum": _quorum(replicas),
    }
    if replicas > 1:
        choices["price"] = _price_against_gain(inputs, setting)
    if inputs.state is not None and replicas > 1:
        why_heal = f"at {format_size(heal_rate)}/s per node; `slurm-ft check --hosts` measures --heal-rate"
        choices["heal"] = Choice(format_duration(setting.healing), why_heal)
    if inputs.state is not None:
        choices["save"] = Choice(f"every {plural(steps, 'step')}", f"or {format_duration(every)}: {why_save}")
    return Plan(inputs, setting, choices, simulate(setting))


def simulate(setting: Setting, limit: int = RUNS) -> tuple[Outcome, ...]:
    expected = setting.hosts * setting.seconds * sum(setting.rates.values())
    runs = max(min(limit, MIN_RUNS), min(limit, int(FAILURES / max(1.0, expected))))
    return tuple(simulate_run(setting, seed) for seed in range(runs))


def format_duration(seconds: float) -> str:
    """Formats a duration as `40 s`, `12 min`, `5.8 h` or `9 days`."""
    for unit, name, limit in ((1.0, "s", 120.0), (60.0, "min", 7200.0), (3600.0, "h", 2 * 86_400.0)):
        if seconds < limit:
            return f"{seconds / unit:.3g} {name}"
    days = seconds / 86_400.0
    return f"{days:.3g} days" if days < 100 else f"{days:,.0f} days"


def _nodes(inputs: PlanInputs) -> tuple[int, str]:
    """Returns the nodes per replica and the reason. Fewer is better, because one failure idles the whole replica."""
    capacity = inputs.gpus * inputs.memory * STATE_MEMORY_FRACTION
    needed = math.ceil((inputs.state or 0.0) / capacity)
    if needed > inputs.hosts:
        raise UsageError(
            f"a state of {format_size(inputs.state or 0.0)} needs {needed} nodes (half of the GPU memory is"
            f" reserved for activations), but --hosts is {inputs.hosts}",
            "increase --hosts, or check --gpu-memory",
        )
    if inputs.nodes is not None:
        if inputs.nodes > inputs.hosts:
            text = f"a replica cannot have {plural(inputs.nodes, 'node')}: --hosts is {inputs.hosts}"
            raise UsageError(text, "lower --nodes-per-replica")
        if inputs.nodes < needed:
            return inputs.nodes, f"as given; {needed} would leave half of the GPU memory for activations"
        return inputs.nodes, "as given"
    fewest = math.ceil(inputs.hosts / MAX_REPLICAS)
    on_one_node = inputs.workload(1, inputs.sync_steps)
    for_gpus = on_one_node.device.total / (PEAK_MEMORY_FRACTION * inputs.memory)
    for_peak = math.ceil(max(for_gpus, on_one_node.host.total / (inputs.host_memory or math.inf)))
    if max(needed, fewest) < for_peak <= inputs.hosts // 2:  # otherwise the plan warns if it cannot fit
        return for_peak, "the fewest nodes that fit the peak memory below, with room for activations"
    if fewest > needed:
        return fewest, f"torchft's Lighthouse supports up to {MAX_REPLICAS} replicas"
    return max(1, needed), f"the fewest nodes that fit {format_size(inputs.state or 0.0)} in half their GPU memory"


def _quorum(replicas: int) -> Choice:
    why = f"torchft's Lighthouse supports up to {MAX_REPLICAS} replicas"
    if replicas > MAX_REPLICAS:
        why += f", and this plan has {replicas}: raise --nodes-per-replica"
    return Choice(f"{max(QUORUM_SECONDS * replicas**2, 0.01):.2f} s", why)


def _prefers_per_step(inputs: PlanInputs) -> bool:
    """Returns whether to choose per-step mode, which trains the model of plain data parallelism, over DiLoCo."""
    is_open = inputs.sync_steps is None and inputs.mode is None and inputs.fragments == 1
    if not is_open or not inputs.state:
        return False
    nodes, _ = _nodes(replace(inputs, sync_steps=1))
    replicas = inputs.hosts // nodes
    is_hidden = inputs.all_reduce_seconds(nodes) <= BACKWARD_FRACTION * inputs.step
    is_cheap = inputs.per_step_seconds(replicas) <= SYNC_TIME_FRACTION * inputs.step
    return replicas > 1 and is_hidden and is_cheap


def _sync_seconds(inputs: PlanInputs, setting: Setting) -> float:
    if setting.replicas == 1:
        return 0.0
    if setting.sync_steps > 1:
        return setting.syncing
    return inputs.per_step_seconds(setting.replicas)


def _price(inputs: PlanInputs, setting: Setting) -> float:
    return _sync_seconds(inputs, setting) / (setting.sync_steps * setting.step)


def _gain(setting: Setting) -> float:
    """Returns the fraction of the time that replicas can save.

    It is what one model on all nodes loses by the failures that replicas outlive, with the best checkpoint interval:
    the checkpoints, the steps since the last one, and a restart in another job.
    """
    rate = setting.hosts * sum(rate for cause, rate in setting.rates.items() if cause is not SimulatedCause.RUN)
    saving = setting.saving / setting.replicas  # all nodes would write
    return min(1.0, math.sqrt(2 * saving * rate) + rate * setting.recovery.restart)


def _price_against_gain(inputs: PlanInputs, setting: Setting) -> Choice:
    price = _price(inputs, setting)
    gain = _gain(setting)
    why = f"{format_duration(_sync_seconds(inputs, setting))} per sync; "
    if price > gain and inputs.state is not None:
        why += (
            f"failures would cost one replica only {100 * gain:.2g} %, so consider --nodes-per-replica {inputs.hosts}"
        )
    else:
        why += f"without replicas, failures would cost {100 * gain:.2g} %"
    return Choice(f"{100 * price:.2g} %" if price < 0.1 else f"{100 * price:.0f} %", why)


def _sync(inputs: PlanInputs, seconds: float) -> tuple[int, str]:
    if inputs.sync_steps is not None:
        return inputs.sync_steps, "as given"
    if not seconds:
        return 1, "there is only one replica, or the state size is unknown"
    steps = max(1, math.ceil(seconds / (SYNC_TIME_FRACTION * inputs.step)))
    why = f"a sync takes {format_duration(seconds)}; this keeps syncing within {SYNC_TIME_FRACTION:.0%} of the time"
    if steps > 1 and inputs.mode is None and inputs.fragments == 1:
        why += " with DiLoCo, which per-step mode would exceed"
    return steps, why


def node_loss_rate(rates: Rates) -> float:
    """Returns the rate of failures that require a replacement node, per node and second."""
    return rates.of.get(SimulatedCause.HOST, 0.0) + rates.of.get(SimulatedCause.GPU, 0.0)


def _spares(inputs: PlanInputs, nodes: int) -> tuple[int, int, str]:
    """Returns the number of spares that maximizes training time, the matching `min_replicas`, and the reason.

    It maximizes the average share of nodes that train before the first requeue, whose wait in the queue is unknown. An
    idle spare does no work, but without a spare, a lost node idles its whole replica.
    """
    rate = inputs.hosts * node_loss_rate(inputs.rates)
    fits = inputs.hosts // nodes
    if inputs.min_replicas is not None and inputs.min_replicas > fits:
        text = f"{inputs.hosts} nodes fit only {plural(fits, 'replica')} of {plural(nodes, 'node')}"
        raise UsageError(f"{text}, but --min-replicas is {inputs.min_replicas}")
    if inputs.spares is not None:
        counts = [(inputs.hosts - inputs.spares) // nodes]
        if counts[0] < max(1, inputs.min_replicas or 1):
            raise UsageError(f"{inputs.spares} spares out of {inputs.hosts} nodes leave too few nodes for the replicas")
    else:
        limit = min(rate * inputs.seconds + 5 * math.sqrt(rate * inputs.seconds) + 1, inputs.hosts)
        fewest = max(1, inputs.min_replicas or 1, fits - math.ceil(limit / nodes))
        counts = sorted({round(fits - part * (fits - fewest) / 60) for part in range(61)}, reverse=True)
    chances = [_poisson(rate * inputs.seconds * (part + 0.5) / 12) for part in range(12)]
    best = max(counts, key=lambda replicas: _training_fraction(inputs, nodes, replicas, chances))
    spares = inputs.hosts - best * nodes
    return spares, _min_replicas(inputs, best), _why_spares(inputs, nodes, spares, rate * inputs.seconds)


def _why_spares(inputs: PlanInputs, nodes: int, spares: int, lost: float) -> str:
    text = f"about {lost:.0f} nodes" if lost >= 10 else f"about {lost:.1f} nodes" if lost >= 0.05 else "almost no node"
    text += f" will fail in {format_duration(inputs.seconds)}"
    if inputs.spares is not None:
        left = "" if spares == inputs.spares else f", plus {spares - inputs.spares} left over"
        return f"{inputs.spares} as given{left}; {text}"
    if nodes > 1:
        return f"{text}; without a spare, each takes a whole replica out"
    return f"{text}: {'more than --min-replicas tolerates' if spares else 'too few to justify an idle spare'}"


def _min_replicas(inputs: PlanInputs, replicas: int) -> int:
    if inputs.min_replicas is not None:
        return inputs.min_replicas
    return max(1, min(replicas - 1, math.floor((1 - MISSING_FRACTION) * replicas)))


def _why_min_replicas(inputs: PlanInputs, replicas: int, minimum: int) -> str:
    smaller = f"the batch may be {1 - minimum / replicas:.0%} smaller" if minimum < replicas else "all are needed"
    missing = "as given" if inputs.min_replicas is not None else smaller
    return f"{missing}; with fewer replicas the job is requeued"


def _poisson(mean: float) -> list[tuple[int, float]]:
    """Returns (count, probability) pairs of a Poisson distribution, without its negligible tails."""
    reach = 6 * math.sqrt(mean) + 6
    numbers = range(max(0, int(mean - reach)), int(mean + reach) + 1)
    return [(n, math.exp(n * math.log(mean) - mean - math.lgamma(n + 1)) if mean else float(n == 0)) for n in numbers]


def _training_fraction(inputs: PlanInputs, nodes: int, replicas: int, chances: list[list[tuple[int, float]]]) -> float:
    """Returns the expected fraction of nodes that are training, with this many replicas and the other nodes as
    spares."""
    spares = inputs.hosts - replicas * nodes
    limit = replicas - _min_replicas(inputs, replicas)

    def left(lost: int) -> int:
        missing = max(0, lost - spares)
        return replicas - missing if missing <= limit else 0

    return sum(chance * left(lost) for at in chances for lost, chance in at) * nodes / inputs.hosts / len(chances)


def _save_every(setting: Setting) -> tuple[float, str]:
    """Returns the Young/Daly checkpoint interval and the reason. With several replicas, only a failure of the whole run
    needs a checkpoint.

    The interval is sqrt(2 * checkpoint time * mean time between failures). But the rates lack what else ends a job,
    such as a cancellation or a bug, so it is at most an hour, unless checkpoints would then take too much of the time.
    """
    alone = setting.replicas == 1
    rate = setting.hosts * (sum(setting.rates.values()) if alone else setting.rates.get(SimulatedCause.RUN, 0.0))
    takes = f"a checkpoint takes {format_duration(setting.saving)}"
    limit = max(MAX_SAVE_INTERVAL, setting.saving / SAVE_TIME_FRACTION)
    best = math.sqrt(2 * setting.saving / rate) if rate else math.inf
    if best > limit:
        if limit > MAX_SAVE_INTERVAL:
            why = f"this keeps checkpoints within {SAVE_TIME_FRACTION:.0%} of the time"
        else:
            why = "a job that is killed outright loses at most this"
        return min(setting.seconds, max(setting.step, limit)), f"{takes}; {why}"
    what = "a failure" if alone else "a failure of the whole run"
    text = f"{takes}, and {what} occurs every {format_duration(1 / rate)}"
    return min(setting.seconds, max(setting.step, best)), text


def _check(setting: Setting) -> None:
    """Raises UsageError if the run is too long to simulate, too short to sync, or fails too often to sync or save."""
    rate = setting.nodes * sum(setting.rates.values())
    fails = f"a replica of {plural(setting.nodes, 'node')} fails every {format_duration(1 / rate)}" if rate else ""
    run_rate = setting.hosts * sum(setting.rates.values())
    if run_rate * setting.seconds > MAX_FAILURES:
        text = f"cannot simulate a failure every {format_duration(1 / run_rate)} for {format_duration(setting.seconds)}"
        raise UsageError(text, "give a shorter --time")
    if setting.interval >= setting.seconds:
        text = f"the interval is {format_duration(setting.interval)}, the run only {format_duration(setting.seconds)}"
        raise UsageError(f"replicas would never sync: {text}", "give a longer --time, or fewer --sync-steps")
    if setting.saving * rate >= 1:
        raise UsageError(
            f"checkpoints would rarely finish: each takes {format_duration(setting.saving)}, and {fails}",
            "use faster storage (--save-rate)",
        )
    if setting.interval * rate >= 1:
        raise UsageError(
            f"replicas would barely progress: they sync every {format_duration(setting.interval)}, and {fails}",
            "lower --sync-steps",
        )


def format_size(number: float) -> str:
    for unit in ("B", "kB", "MB", "GB", "TB"):
        if number < 1000:
            return f"{number:.3g} {unit}"
        number /= 1000
    return f"{number:.3g} PB"

"""A run's description: what to run, on how many hosts, and how to repair it.

`RunSpec.validate` looks at everything before it speaks: one SpecError lists all that is wrong, each with a
hint. `to_json` and `from_json` are the form in `run.json`, by which all hosts act; a key that is unknown there is an
error that lists the known ones, because a misspelt option that is passed over silently costs a night.
"""

from __future__ import annotations

import dataclasses
import difflib
import math
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_type_hints

from slurm_ft.core import interval
from slurm_ft.env import KEEPER_MODES, STATE_TRANSPORT, STATE_TRANSPORT_HINT, STATE_TRANSPORTS
from slurm_ft.errors import SpecError

SCHEMA = 1
CLUSTERS = ("slurm", "local", "kubernetes")
SAVE_SIGNALS = ("SIGUSR1", "SIGUSR2", "SIGHUP", "SIGINT", "SIGTERM")
ON_DIVERGENCE = ("note", "heal", "stop")
CONTAINER_RUNTIMES = ("apptainer", "podman", "pyxis", "oci")
BIND = re.compile(r"/[^:,]*(:/[^:,]*(:(ro|rw))?)?")

MIN_HEAD_TIMEOUT = 3.0
"""Seconds: three renewals of the lease (slurm_ft/lease.py), and more than a controller takes to start."""

Problem = tuple[str, str]
"""What is wrong, and a hint."""
T = TypeVar("T")


def _failed_checks(*checks: tuple[object, str, str]) -> list[Problem]:
    """The problems of those checks (wrong, what, hint) that found something."""
    return [(what, hint) for wrong, what, hint in checks if wrong]


@dataclass(frozen=True)
class HostSpec:
    """What the site's settings say of hosts.

    `gpu_cpus` as in `parse_cpus`; `srun_args` go to the srun of each replica's step; `scratch` may hold ~ and
    $NAME, replaced on each host. The Python environment is copied into the folder `stage` of each host's own disk; ''
    has it used where it is. `health_check` is a shell command that fails on a host unfit to train; '' is none.
    A waiting spare is checked every `spare_check` seconds; 0 is never. `container_runtime` starts the containers of
    `ReplicaSpec.image`; '' is one that the host has.
    """

    gpu_cpus: str = ""
    srun_args: tuple[str, ...] = ()
    scratch: str = ""
    health_check: str = ""
    spare_check: float = 300.0
    container_runtime: str = ""
    stage: str = ""

    def problems(self) -> list[Problem]:
        try:
            parse_cpus(self.gpu_cpus)
            no_cpus = ""
        except ValueError as error:
            no_cpus = str(error)
        wrong = next((word for word in self.srun_args if not word.startswith("-")), None)
        return _failed_checks(
            (no_cpus, f"--gpu-cpus: {no_cpus}", "give the CPUs of each GPU in their order, as `0-7,64-71 8-15`"),
            (wrong is not None, f"srun_args holds `{wrong}`", "write each option as one word, such as --gpu-bind=none"),
            (self.stage and self.stage[0] not in "/~$", f"--stage is `{self.stage}`", "a whole path, such as /tmp"),
            (self.spare_check < 0, f"spare_check is {self.spare_check:g}", "a time in seconds, or 0 to turn it off"),
            (self.container_runtime not in ("", *CONTAINER_RUNTIMES),
             f"--container-runtime is `{self.container_runtime}`", f"one of {', '.join(CONTAINER_RUNTIMES)}"),
        )  # fmt: skip


def parse_cpus(text: str) -> list[frozenset[int]]:
    """The CPUs of each GPU from `0-7,64-71 8-15,72-79`. Raises ValueError for a part that is no list of CPUs."""
    return [frozenset(number for part in word.split(",") for number in _range(part, word)) for word in text.split()]


def _range(part: str, word: str) -> range:
    match = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", part)
    if match is None or int(match[2] or match[1]) < int(match[1]):
        raise ValueError(f"`{word}` is no list of CPUs")
    return range(int(match[1]), int(match[2] or match[1]) + 1)


@dataclass(frozen=True)
class Budget:
    """At most `restarts` repairs of one rung within `seconds`; one more climbs to the next rung."""

    restarts: int
    seconds: float

    def problems(self, name: str) -> list[Problem]:
        option = {"in_place": "--restarts-in-place", "step": "--restarts-by-step"}.get(name, f"{name}.restarts")
        return _failed_checks(
            (self.restarts < 0, f"{option} is {self.restarts}", "a number of restarts, or 0 for none"),
            (self.seconds <= 0, f"{name}.seconds is {self.seconds}", "give a time in seconds above 0"),
        )

    def used(self, now: float, times: Iterable[float], progressed: float = math.inf) -> int:
        """How many repairs at these times count: those within `seconds`, and all since what was repaired last made
        progress, or one that fails slowly would be repaired for ever."""
        return sum(now - t < self.seconds or t > progressed for t in times)


@dataclass(frozen=True)
class Lighthouse:
    """torchft's quorum server, times in milliseconds.

    The defaults were measured on 3 and 4 replicas: survivors commit 1.0 s after a kill, and 40 s of an
    overloaded machine gave no false quorum change. `join_timeout_ms` must exceed the time by which
    replicas differ in arriving at a quorum; with 0 the quorum never settles. It is the least: it grows with
    the run's own pace (controller/lighthouse.py).
    """

    heartbeat_timeout_ms: int = 1000
    join_timeout_ms: int = 5000
    quorum_tick_ms: int = 10

    def problems(self) -> list[Problem]:
        return [
            (f"lighthouse.{name} is {value}", "give a whole number of milliseconds above 0")
            for name, value in dataclasses.asdict(self).items()
            if value <= 0
        ]


@dataclass(frozen=True)
class Policy:
    """How failures are repaired. All times in seconds.

    `in_place` and `step` are the budgets of rungs 1 and 2; `host` is how many failures of attempts on it, of any
    replica, a host may have before a spare takes its place. `same_failures` times the same failure at the same
    step in most replicas end the run; 0 turns that off. The first repair is not delayed; after n failures
    without progress in between, one waits for `backoff` x 2^(n-2), at most `backoff_max`.
    `launches_at_once` is how many steps may be on their way up at the same time (scripts/bench/launch).
    `launch_timeout` bounds the time from starting a step until its agents have reported.
    Ranks that can save have `save_within` for it before a stop. After that, `stop_grace` lies between TERM and
    KILL; `kill_grace` when a broken replica is cleared. An agent that is silent for `agent_timeout` is lost.
    When the first replica has finished, the others have `finish_grace` to finish too.
    Agents that hear no controller for `head_timeout`, and see its lease not renewed for as long, choose a new
    head among them. An agent that finds no controller for `orphan_timeout` ends its ranks and itself, and
    releases the allocation. Other hosts try to bring up a head within seconds, so by then something is wrong that
    none of them can mend; but a shared file system may be away for minutes, and with it whoever writes there, while
    the ranks train on.
    A replica that trained hangs when it has stood still for `hang_after` at least (see core/hangs.py);
    0 turns that off. `hang_after_given` says that the user asked for the default value explicitly.
    A host that is slower than its peers for `slow_after` seconds is named (see core/slow.py); 0 turns that off. With
    `replace_slow` a spare takes its place.
    When replicas have different weights that must be equal, `on_divergence` says what follows: a `note`; `heal`, where
    there is an odd one, restarts it, so that it takes its peers' weights; `stop` ends the run.
    A run that has trained waits `outage_timeout` for storage, the network or missing nodes; 0 turns that off. An
    unreachable node that no spare can replace keeps its ranks for `reconnect_timeout`.
    With `requeue` a Slurm job that ends for its time limit or a preemption is put back into the queue.
    `save_every` is the interval of periodic checkpoints: a duration ("30m"), a number of steps ("500") or "off".
    `keep_saves` is how many checkpoints to keep; 0 keeps all. Their defaults, "" and -1, leave it to the program.
    """

    min_replicas: int = 1
    in_place: Budget = Budget(3, 600.0)
    step: Budget = Budget(2, 1800.0)
    host: Budget = Budget(4, 1800.0)
    same_failures: int = 3
    backoff: float = 1.0
    backoff_max: float = 30.0
    launches_at_once: int = 16
    launch_timeout: float = 120.0
    kill_grace: float = 5.0
    stop_grace: float = 30.0
    save_within: float = 60.0
    agent_timeout: float = 10.0
    finish_grace: float = 60.0
    head_timeout: float = 10.0
    orphan_timeout: float = 900.0
    hang_after: float = 300.0
    requeue: bool = True
    lighthouse: Lighthouse = Lighthouse()
    on_divergence: str = "note"
    slow_after: float = 60.0
    replace_slow: bool = False
    save_every: str = ""
    keep_saves: int = -1
    hang_after_given: bool = False
    outage_timeout: float = 900.0
    reconnect_timeout: float = 120.0

    def __post_init__(self) -> None:
        object.__setattr__(self, "save_every", str(self.save_every))  # a number of steps may be given as an int

    @property
    def restarts_unreported(self) -> bool:
        """Whether a stall ends the ranks of a program that shows its progress by optimizer steps only."""
        return self.hang_after_given or self.hang_after != Policy.hang_after

    def pause(self, failures: int) -> float:
        """Seconds before a repair: none after the first failure, and more with each that follows without progress in
        between."""
        doublings = min(failures - 2, 60)  # more would overflow a float
        return min(self.backoff * 2.0**doublings, self.backoff_max) if failures > 1 else 0.0

    def problems(self) -> list[Problem]:
        found = [problem for name in ("in_place", "step", "host") for problem in getattr(self, name).problems(name)]
        times = (
            "launch_timeout", "kill_grace", "stop_grace", "save_within", "agent_timeout", "finish_grace",
            "orphan_timeout",
        )  # fmt: skip
        return found + self.lighthouse.problems() + _failed_checks(
            *((not getattr(self, name) > 0, f"{name} is {getattr(self, name)}", "give a time in seconds above 0")
              for name in times),
            (self.head_timeout < MIN_HEAD_TIMEOUT, f"head_timeout is {self.head_timeout}",
             f"{MIN_HEAD_TIMEOUT:g} s at least: a controller that has crashed is started again in less"),
            (self.launches_at_once < 1, f"launches_at_once is {self.launches_at_once}", "one at least"),
            (not self.hang_after >= 0, f"--hang-after is {self.hang_after}", "a time in seconds, or 0 to turn it off"),
            *((not 0 <= seconds < math.inf, f"--{name}-timeout is {seconds}", "a time in seconds, or 0 to turn it off")
              for name, seconds in (("outage", self.outage_timeout), ("reconnect", self.reconnect_timeout))),
            (not self.slow_after >= 0, f"--slow-after is {self.slow_after}", "a time in seconds, or 0 to turn it off"),
            (self.replace_slow and not self.slow_after, "--replace-slow is given, and --slow-after is 0",
             "leave --slow-after out: slow hosts are replaced when they are found"),
            (self.on_divergence not in ON_DIVERGENCE, f"--on-divergence is `{self.on_divergence}`",
             f"one of {', '.join(ON_DIVERGENCE)}"),
            (interval.parse_interval(self.save_every) is None, f"--save-every is `{self.save_every}`", interval.HINT),
            (self.keep_saves < -1, f"--keep-saves is {self.keep_saves}", "a number of checkpoints, or 0 to keep all"),
            (self.same_failures < 0, f"same_failures is {self.same_failures}",
             "a number of times, or 0 to turn it off"),
            (not 0 <= self.backoff <= self.backoff_max,
             f"backoff is {self.backoff} and backoff_max {self.backoff_max}", "0 <= backoff <= backoff_max"),
        )  # fmt: skip


STANDBY = ("spares", "all", "off")
"""The hosts on which an agent stands by that has done the program's imports."""
MAX_COPIES = 2
"""Of what a keeper holds: its own, and a neighbour's."""


@dataclass(frozen=True)
class ReplicaSpec:
    """One replica: `hosts` hosts with `ranks_per_host` ranks each, all running `command`.

    `environment` is set in every rank and wins over what the agent would set. `zygote` has ranks forked
    from a process with their imports done, where the command allows it. `save_signal` asks a program that knows
    nothing of slurm-ft to save; '' sends none. `keeper` says what of a rank's state is kept in memory that
    outlives it (see env.KEEPER_MODES); the training script must take part. With 2 `copies` snapshots are on another
    host, too. `standby` says where agents stand by.
    `image` is the container image that the ranks run in; '' is none. `binds` are places of the host that they see there
    beside the usual ones, as SRC[:DEST[:ro]].
    With `periodic_signal`, `save_signal` is also sent for periodic checkpoints: the program must train on after it.
    """

    command: tuple[str, ...]
    hosts: int = 1
    ranks_per_host: int = 1
    environment: Mapping[str, str] = field(default_factory=dict)
    zygote: bool = True
    save_signal: str = ""
    keeper: str = "off"
    standby: str = "spares"
    image: str = ""
    binds: tuple[str, ...] = ()
    copies: int = 1
    periodic_signal: bool = False

    @property
    def ranks(self) -> int:
        return self.hosts * self.ranks_per_host

    def problems(self) -> list[Problem]:
        slurm = sorted(name for name in self.environment if name.startswith("SLURM_") and "_FT_" not in name)
        transport = self.environment.get(STATE_TRANSPORT, "auto")
        no_bind = next((bind for bind in self.binds if not BIND.fullmatch(bind)), None)
        return _failed_checks(
            (not self.command, "there is no command to run", "put it after `--`, as in `-- python train.py`"),
            (self.hosts < 1, f"--nodes-per-replica is {self.hosts}", "at least 1"),
            (self.ranks_per_host < 1, f"--ranks-per-node is {self.ranks_per_host}", "at least 1"),
            (self.save_signal not in ("", *SAVE_SIGNALS), f"--save-signal is `{self.save_signal}`",
             f"one of {', '.join(SAVE_SIGNALS)}"),
            (self.keeper not in KEEPER_MODES, f"--keeper is `{self.keeper}`", f"one of {', '.join(KEEPER_MODES)}"),
            (not 1 <= self.copies <= MAX_COPIES, f"--copies is {self.copies}", "1, or 2 for another host's memory"),
            (self.copies > 1 and "snapshot" not in KEEPER_MODES.get(self.keeper, ("snapshot",)),
             f"--copies is {self.copies} with --keeper {self.keeper}",
             "copies are made of snapshots: add --keeper snapshot, or both"),
            (self.standby not in STANDBY, f"--standby is `{self.standby}`", f"one of {', '.join(STANDBY)}"),
            (not STATE_TRANSPORTS.fullmatch(transport), f"--state-transport is `{transport}`", STATE_TRANSPORT_HINT),
            (slurm, f"the environment sets {', '.join(slurm)}", "Slurm's own variables are left to Slurm"),
            (no_bind is not None, f"--bind is `{no_bind}`", "write SRC, SRC:DEST or SRC:DEST:ro, with whole paths"),
        )  # fmt: skip


@dataclass(frozen=True)
class RunSpec:
    """One training as its owner sees it. `on_event` is a shell command that is told what matters to them; '' is none. A
    run is the same whoever is told. `force_resume` allows a run folder in which another program has run."""

    name: str
    replica: ReplicaSpec
    replicas: int = 1
    spares: int = 0
    cluster: str = "slurm"
    policy: Policy = Policy()
    host: HostSpec = field(default_factory=HostSpec)
    on_event: str = field(default="", compare=False)
    force_resume: bool = field(default=False, compare=False)

    @property
    def stage(self) -> str:
        """Where hosts are to have a copy of the Python environment: an image brings its own."""
        return "" if self.replica.image else self.host.stage

    @property
    def hosts(self) -> int:
        """The hosts that the allocation needs."""
        return self.replicas * self.replica.hosts + self.spares

    def validate(self) -> RunSpec:
        """This spec. Raises SpecError, which lists everything that is wrong with it."""
        least = self.policy.min_replicas
        problems = self.replica.problems() + self.policy.problems() + self.host.problems() + _failed_checks(
            (not re.fullmatch(r"[\w.=+-]{1,100}", self.name), f"the name `{self.name}` is not fit for a folder",
             "use letters, digits and . _ = + -"),
            (self.replicas < 1, f"--replicas is {self.replicas}", "at least 1"),
            (self.spares < 0, f"--spares is {self.spares}", "0 or more"),
            (not 1 <= least <= max(1, self.replicas), f"--min-replicas is {least} with {self.replicas} replicas",
             "between 1 and --replicas"),
            (1 < self.replica.copies <= MAX_COPIES and self.hosts < self.replica.copies,
             f"--copies is {self.replica.copies} with {self.hosts} host", "a copy needs another host: add --spares 1"),
            (self.cluster not in CLUSTERS, f"the cluster `{self.cluster}` is unknown", f"one of {', '.join(CLUSTERS)}"),
        )  # fmt: skip
        if problems:
            raise SpecError(problems)
        return self

    def to_json(self) -> dict[str, Any]:
        return {"schema": SCHEMA, **dataclasses.asdict(self)}

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> RunSpec:
        """The spec in a `run.json`. Raises SpecError for unknown keys, missing keys and wrong values."""
        fields = dict(value)
        schema = fields.pop("schema", SCHEMA)
        if schema != SCHEMA:
            raise SpecError([(f"run.json has schema {schema}", f"this slurm-ft reads schema {SCHEMA}")])
        return _build(RunSpec, fields, "run").validate()


def _build(kind: type[T], value: Any, place: str) -> T:
    """An instance of the dataclass `kind` from plain JSON data, with its nested dataclasses."""
    if not isinstance(value, Mapping):
        raise SpecError([(f"{place} is not an object", "see run.json of another run")])
    hints = get_type_hints(kind)
    problems = []
    for name in value:
        if name not in hints:
            close = difflib.get_close_matches(str(name), hints, 1)
            hint = f"did you mean `{close[0]}`?" if close else f"known: {', '.join(sorted(hints))}"
            problems.append((f"{place}.{name} is unknown", hint))
    if problems:
        raise SpecError(problems)
    arguments = {name: _convert(hints[name], item, f"{place}.{name}") for name, item in value.items()}
    try:
        return kind(**arguments)
    except TypeError as error:
        raise SpecError([(f"{place} is incomplete: {error}", "see run.json of another run")]) from None


def _convert(hint: Any, value: Any, place: str) -> Any:
    if dataclasses.is_dataclass(hint) and isinstance(hint, type):
        return _build(hint, value, place)
    fits, kind = _PLAIN[hint]
    if isinstance(value, bool) != (hint is bool) or not fits(value):
        raise SpecError([(f"{place} is {value!r}", f"give {kind}")])
    if hint is float:
        return float(value)
    return tuple(value) if isinstance(value, list) else value


def _all_strings(values: Iterable[Any]) -> bool:
    return all(isinstance(value, str) for value in values)


_PLAIN: dict[Any, tuple[Callable[[Any], bool], str]] = {
    int: (lambda value: isinstance(value, int), "a whole number"),
    float: (lambda value: isinstance(value, int | float), "a number"),
    bool: (lambda value: isinstance(value, bool), "true or false"),
    str: (lambda value: isinstance(value, str), "a text"),
    tuple[str, ...]: (lambda value: isinstance(value, list | tuple) and _all_strings(value), "a list of texts"),
    Mapping[str, str]: (lambda value: isinstance(value, Mapping) and _all_strings(value.values()), "names and texts"),
}

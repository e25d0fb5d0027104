"""The specification of a run: what to run, on how many nodes, and how to recover from failures.

`RunSpec.validate` reports all problems in one SpecError, each with a hint. The spec is stored in `run.json`, which
every node reads. An unknown key there is an error, because silently ignoring a misspelled option can waste a job.
"""

from __future__ import annotations

import dataclasses
import difflib
import functools
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar, get_type_hints

from slurm_ft.core import save_interval
from slurm_ft.core.preset import Preset
from slurm_ft.env import KEEPER_MODES, STATE_TRANSPORT, STATE_TRANSPORT_HINT, STATE_TRANSPORTS
from slurm_ft.errors import SpecError
from slurm_ft.util.units import parse_duration

SCHEMA = 1
CLUSTERS = ("slurm", "local", "kubernetes")
SAVE_SIGNALS = ("SIGUSR1", "SIGUSR2", "SIGHUP", "SIGINT", "SIGTERM")
ON_DIVERGENCE = ("note", "heal", "stop")
CONTAINER_RUNTIMES = ("apptainer", "podman", "pyxis", "oci")
BAD_NODES = ("spare", "exclude", "use")
BIND = re.compile(r"/[^:,]*(:/[^:,]*(:(ro|rw))?)?")

MIN_HEAD_TIMEOUT = 3.0
"""Seconds: three lease renewals (slurm_ft/run_folder/lease.py), and longer than a controller takes to start."""

Problem = tuple[str, str]
"""An error message and a hint."""
T = TypeVar("T")

_POSITIVE_TIMEOUTS = (
    "launch_timeout", "kill_grace", "stop_grace", "save_within", "agent_timeout", "finish_grace", "orphan_timeout",
    "save_timeout", "transfer_timeout", "staging_timeout", "keeper_timeout", "on_event_timeout", "jit_timeout",
)  # fmt: skip
_DERIVED_TIMEOUTS = ("connect_timeout", "collective_timeout", "manager_timeout", "quorum_timeout", "startup_timeout")
"""The timeouts for which 0 selects a default that is derived from the others."""

POSITIVE_TIME = "give a time in seconds above 0"
TIME_OR_OFF = "a time in seconds, or 0 to turn it off"


def _one_of(choices: Iterable[str]) -> str:
    return f"one of {', '.join(choices)}"


@dataclass(frozen=True)
class HostSpec:
    """Node settings, which usually come from the site configuration.

    Attributes:
        gpu_cpus: The CPUs of each GPU in order, separated by spaces, such as `0-7,64-71 8-15,72-79`.
        srun_args: Extra srun options for each replica's job step.
        scratch: A scratch directory. Each node expands `~` and `$NAME` in it.
        health_check: A shell command that fails on an unhealthy node. Empty for none.
        spare_check: Seconds between health checks of an idle spare node. 0 disables them.
        container_runtime: The runtime for `ReplicaSpec.image`. Empty selects one that the node has.
        stage: A node-local directory to copy the Python environment to. Empty disables staging.
        rank_cpus: The CPUs of each local rank, in the format of `gpu_cpus`. From srun's `--cpu-bind`.
        container_args: Extra srun options for the job step of a Pyxis container.
        node_records: The site's directory of node records. Empty for none.
        share_records: Whether the run leaves its own record there.
        bad_nodes: What to do with nodes that have a bad record: `spare` makes them the last spare nodes, `exclude` also
            passes them to sbatch's `--exclude`, and `use` ignores the records.
        bad_nodes_for: Seconds for which a failure counts against a node.
        srun_mpi: The `--mpi` of the srun that slurm-ft replaces, or `default` if it has none. Empty without an srun.
    """

    gpu_cpus: str = ""
    srun_args: tuple[str, ...] = ()
    scratch: str = ""
    health_check: str = ""
    spare_check: float = 300.0
    container_runtime: str = ""
    stage: str = ""
    rank_cpus: str = ""
    container_args: tuple[str, ...] = ()
    node_records: str = ""
    share_records: bool = True
    bad_nodes: str = "spare"
    bad_nodes_for: float = 7 * 86_400.0
    srun_mpi: str = ""

    def problems(self) -> list[Problem]:
        """Returns a (message, hint) pair for each invalid field."""
        return list(self._problems())

    def _problems(self) -> Iterator[Problem]:
        try:
            parse_cpus(f"{self.gpu_cpus} {self.rank_cpus}")
        except ValueError as error:
            yield f"--gpu-cpus: {error}", "list the CPUs of each GPU in order, such as `0-7,64-71 8-15`"
        values = [arg for arg in self.srun_args if not arg.startswith("-")]
        if values:
            yield f"srun_args contains `{values[0]}`", "join option and value, as in --gpu-bind=none"
        if self.stage and self.stage[0] not in "/~$":
            yield f"--stage is `{self.stage}`", "use an absolute path"
        if self.spare_check < 0:
            yield f"spare_check is {self.spare_check:g}", TIME_OR_OFF
        if self.bad_nodes not in BAD_NODES:
            yield f"bad_nodes is `{self.bad_nodes}`", _one_of(BAD_NODES)
        if not 0 <= self.bad_nodes_for < math.inf:
            yield f"bad_nodes_for is {self.bad_nodes_for:g}", "a time, such as 7d"
        if self.container_runtime not in ("", *CONTAINER_RUNTIMES):
            yield f"--container-runtime is `{self.container_runtime}`", _one_of(CONTAINER_RUNTIMES)


def parse_cpus(text: str) -> list[frozenset[int]]:
    """Parses `0-7,64-71 8-15,72-79` into one CPU set per GPU. Raises ValueError if it is malformed."""
    return [_cpu_set(word) for word in text.split()]


def _cpu_set(word: str) -> frozenset[int]:
    cpus: set[int] = set()
    for part in word.split(","):
        match = re.fullmatch(r"(\d{1,5})(?:-(\d{1,5}))?", part)
        if match is None:
            raise ValueError(f"`{word}` is not a list of CPUs")
        first = int(match[1])
        last = int(match[2] or first)
        if last < first:
            raise ValueError(f"`{word}` is not a list of CPUs")
        cpus.update(range(first, last + 1))
    return frozenset(cpus)


@dataclass(frozen=True)
class Budget:
    """A limit on restarts at one restart level. When it is exhausted, recovery escalates to the next level.

    Attributes:
        restarts: The number of restarts allowed within the window. 0 skips the level.
        seconds: The length of the sliding window.
    """

    restarts: int
    seconds: float

    def problems(self, name: str) -> list[Problem]:
        """Validates the budget.

        Args:
            name: The `Policy` field that holds this budget, for use in messages.

        Returns:
            A (message, hint) pair for each invalid field.
        """
        option = {"in_place": "--restarts-in-place", "step": "--restarts-by-step"}.get(name, f"{name}.restarts")
        problems = []
        if self.restarts < 0:
            problems.append((f"{option} is {self.restarts}", "a number of restarts, or 0 for none"))
        if self.seconds <= 0:
            problems.append((f"{name}.seconds is {self.seconds}", POSITIVE_TIME))
        return problems

    def used(self, now: float, times: Iterable[float], progressed: float = math.inf) -> int:
        """Counts the restarts that are charged to this budget.

        Args:
            now: The current time in seconds.
            times: The times of earlier restarts.
            progressed: The time of the last progress. Later restarts count even outside the window, so that a program
                that fails slowly is not restarted forever.

        Returns:
            The number of restarts within the window or since the last progress.
        """
        return sum(now - t < self.seconds or t > progressed for t in times)


@dataclass(frozen=True)
class Lighthouse:
    """Settings of the Lighthouse, torchft's quorum server.

    The defaults were measured with 3 and 4 replicas: survivors commit 1.0 s after a kill, and 40 s of overload caused
    no spurious quorum change.

    Attributes:
        heartbeat_timeout_ms: How long a replica may go without a heartbeat before it counts as dead.
        join_timeout_ms: How long a quorum waits for a late replica. The default allows 20 s for the copy of a
            checkpoint, or for the skew after a pause. This is a minimum: slurm-ft raises it with the step time. With
            the default, a quorum also waits for an announced evaluation.
        quorum_tick_ms: How often the Lighthouse checks whether a quorum can form.
    """

    heartbeat_timeout_ms: int = 1000
    join_timeout_ms: int = 22_000
    quorum_tick_ms: int = 10

    def problems(self) -> list[Problem]:
        """Returns a (message, hint) pair for each invalid field."""
        return [
            (f"lighthouse.{name} is {value}", "give a positive integer, in milliseconds")
            for name, value in dataclasses.asdict(self).items()
            if value <= 0
        ]


@dataclass(frozen=True)
class Policy:
    """How a run detects failures and recovers from them. All times are in seconds.

    Attributes:
        min_replicas: The fewest replicas with which training continues.
        in_place: Each replica's budget of in-place restarts, which keep the job step.
        step: Each replica's budget of restarts in a new job step.
        host: How many attempts may fail on one node before a spare node replaces it.
        same_failures: End the run when most replicas have failed this many times with the same error at the same
            training step. 0 disables crash loop detection.
        backoff: The delay before the second restart without progress. It doubles with each further failure. The first
            restart is immediate.
        backoff_max: The longest delay before a restart.
        launches_at_once: How many job steps may be launching at the same time.
        launch_timeout: How long the agents of a new job step have to connect.
        kill_grace: The time between SIGTERM and SIGKILL for the remaining ranks of a failed replica.
        stop_grace: The time between SIGTERM and SIGKILL when the run stops.
        save_within: How long ranks have to save a checkpoint before a stop. The default is extended while they make
            progress; a value that you set is a fixed limit.
        agent_timeout: How long an agent may go without a heartbeat before it counts as lost.
        finish_grace: How long a replica that has not committed yet may keep running after a peer has finished a torchft
            run. A replica that missed the last sync step gets about `agent_timeout` instead.
        head_timeout: Agents elect a new head after this long without a message from the controller and without a
            renewal of its lease.
        orphan_timeout: After this long without any controller, an agent stops its ranks and releases the allocation.
            Failover takes only seconds, but a file system outage can block it for minutes while the ranks keep
            training.
        hang_after: The minimum time without progress after which a replica counts as hung. 0 disables hang detection.
        requeue: Resume in a requeued job after the time limit, a preemption or the loss of nodes.
        lighthouse: Settings of torchft's quorum server.
        on_divergence: The response to diverged weights. `heal` restarts the replicas that differ from the majority so
            that they copy a peer's weights. Without a majority, it saves two of the states and ends the run. `stop`
            always ends the run, and `note` only reports it as unhealthy.
        slow_after: Report a node as a straggler after it has been slow for this long. 0 disables detection.
        replace_slow: Replace a straggler with a spare node.
        save_every: The checkpoint interval: a duration (`"30m"`), a number of steps (`"500"`) or `"off"`. Empty leaves
            it to the program.
        keep_saves: How many checkpoints to keep. 0 keeps all, and -1 leaves it to the program.
        hang_after_given: Whether the user set `hang_after` explicitly, even to its default value.
        outage_timeout: How long a run that has made progress waits for storage, the network or missing nodes. 0
            disables waiting.
        reconnect_timeout: How long an unreachable node keeps its ranks if no spare node can replace it.
        save_within_given: Whether the user set `save_within` explicitly, even to its default value.
        save_timeout: How long ranks that make progress may take to start a requested checkpoint, and to write it.
        connect_timeout: How long a rank may take to connect to a torchft server. 0 derives it from `hang_after`.
        collective_timeout: How long a collective between replicas may make no progress. 0 leaves it to the program.
        manager_timeout: The default `timeout` of torchft's Manager. 0 derives it from `collective_timeout`.
        quorum_timeout: How long a rank waits for a quorum. 0 derives it from `hang_after`.
        transfer_timeout: How long a state transfer or a keeper's copy may stall.
        startup_timeout: How long a replica may take to create its Manager while its peers train. 0 derives it from
            `hang_after` and from earlier startups.
        staging_timeout: How long staging may take before the nodes use the shared environment.
        keeper_timeout: How long a rank waits for its keeper, and for the other ranks to restore their state.
        on_event_timeout: How long one call of the `on_event` command may take.
        jit_timeout: How long a just-in-time checkpoint may stall before its ranks are stopped.
        drain_interval: The time between two checks for nodes that Slurm drains. 0 ignores drains.
        require_protection: End the run unless a restart is known to resume the training. It decides after the first
            steps or, with a preset, at the first checkpoint and at each resume.
        max_requeues: How often the run may requeue its Slurm job. -1 leaves it to the setting, or else unlimited.
        replenish: Submit a further Slurm job for the replicas that have no nodes, which then joins the run.
        jobs: Above 1, the number of tasks of a job array that train this run together, each whenever it runs.
        varying_batch: With several `jobs`, accept a global batch that shrinks with the number of replicas that train.
        max_rollbacks: How often the run rolls back by itself when its loss has risen. After that, it saves and fails.
            With -1, a rise is only reported.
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
    on_divergence: str = "heal"
    slow_after: float = 60.0
    replace_slow: bool = False
    save_every: str = ""
    keep_saves: int = -1
    hang_after_given: bool = False
    outage_timeout: float = 900.0
    reconnect_timeout: float = 120.0
    save_within_given: bool = False
    save_timeout: float = 3600.0
    connect_timeout: float = 0.0
    collective_timeout: float = 0.0
    manager_timeout: float = 0.0
    quorum_timeout: float = 0.0
    transfer_timeout: float = 10.0
    startup_timeout: float = 0.0
    staging_timeout: float = 900.0
    keeper_timeout: float = 1800.0
    on_event_timeout: float = 30.0
    jit_timeout: float = 60.0
    drain_interval: float = 60.0
    require_protection: bool = False
    max_requeues: int = -1
    replenish: bool = False
    jobs: int = 1
    varying_batch: bool = False
    max_rollbacks: int = -1

    def __post_init__(self) -> None:
        object.__setattr__(self, "save_every", str(self.save_every))  # a number of steps may be given as an int
        for item in dataclasses.fields(self):
            value = getattr(self, item.name)
            if item.type == "float" and isinstance(value, str):  # such as `15m` from Hydra
                object.__setattr__(self, item.name, parse_duration(value))

    @property
    def restarts_unreported(self) -> bool:
        """Whether hang detection also restarts programs whose only visible progress is optimizer steps."""
        return self.hang_after_given or self.hang_after != Policy.hang_after

    @property
    def is_shared(self) -> bool:
        """Whether several jobs share the run, so that none of them owns it."""
        return self.jobs > 1

    @property
    def extends_saves(self) -> bool:
        """Whether the time for the checkpoint before a stop follows the run's progress."""
        return not self.save_within_given and self.save_within == Policy.save_within

    def pause(self, failures: int) -> float:
        """Computes the backoff before a restart.

        Args:
            failures: The number of consecutive failures without progress.

        Returns:
            The delay in seconds, which is 0 after the first failure.
        """
        if failures <= 1:
            return 0.0
        doublings = min(failures - 2, 60)  # more would overflow a float
        return min(self.backoff * 2.0**doublings, self.backoff_max)

    def problems(self) -> list[Problem]:
        """Returns a (message, hint) pair for each invalid field."""
        return [
            *self.in_place.problems("in_place"),
            *self.step.problems("step"),
            *self.host.problems("host"),
            *self.lighthouse.problems(),
            *self._timeout_problems(),
            *self._other_problems(),
        ]

    def _timeout_problems(self) -> Iterator[Problem]:
        # A check that is written with `not` also rejects NaN.
        for name in _POSITIVE_TIMEOUTS:
            seconds = getattr(self, name)
            if not seconds > 0:
                yield f"{name} is {seconds}", POSITIVE_TIME
        for name in _DERIVED_TIMEOUTS:
            seconds = getattr(self, name)
            if not 0 <= seconds < math.inf:
                yield f"{name} is {seconds}", "a time in seconds, or 0 for the default"
        if self.head_timeout < MIN_HEAD_TIMEOUT:
            hint = f"at least {MIN_HEAD_TIMEOUT:g} s, so that a crashed controller can restart before a failover begins"
            yield f"head_timeout is {self.head_timeout}", hint

    def _other_problems(self) -> Iterator[Problem]:
        if self.launches_at_once < 1:
            yield f"launches_at_once is {self.launches_at_once}", "at least 1"
        if not self.hang_after >= 0:
            yield f"--hang-after is {self.hang_after}", TIME_OR_OFF
        if not 0 <= self.outage_timeout < math.inf:
            yield f"--outage-timeout is {self.outage_timeout}", TIME_OR_OFF
        if not 0 <= self.reconnect_timeout < math.inf:
            yield f"--reconnect-timeout is {self.reconnect_timeout}", TIME_OR_OFF
        if not 0 <= self.drain_interval < math.inf:
            yield f"drain_interval is {self.drain_interval}", TIME_OR_OFF
        if not self.slow_after >= 0:
            yield f"--slow-after is {self.slow_after}", TIME_OR_OFF
        if self.replace_slow and not self.slow_after:
            hint = "remove --slow-after 0, which disables straggler detection"
            yield "--replace-slow is given, and --slow-after is 0", hint
        if self.on_divergence not in ON_DIVERGENCE:
            yield f"--on-divergence is `{self.on_divergence}`", _one_of(ON_DIVERGENCE)
        if save_interval.parse_interval(self.save_every) is None:
            yield f"--save-every is `{self.save_every}`", save_interval.HINT
        if self.keep_saves < -1:
            yield f"--keep-saves is {self.keep_saves}", "a number of checkpoints, or 0 to keep all"
        if self.max_requeues < -1:
            yield f"--max-requeues is {self.max_requeues}", "at least 0"
        if self.max_rollbacks < -1:
            yield f"--max-rollbacks is {self.max_rollbacks}", "at least 0"
        if self.jobs < 1:
            yield f"--jobs is {self.jobs}", "at least 1"
        if self.varying_batch and self.jobs == 1:
            yield "--varying-batch needs --jobs", "drop it: only a run of several jobs has to choose"
        if self.same_failures < 0:
            yield f"same_failures is {self.same_failures}", "a number of times, or 0 to turn it off"
        if not 0 <= self.backoff <= self.backoff_max:
            yield f"backoff is {self.backoff} and backoff_max {self.backoff_max}", "0 <= backoff <= backoff_max"


STANDBY = ("spares", "all", "off")
"""The values of `--standby`: which nodes run a standby agent with the program's imports preloaded."""
MAX_COPIES = 2
"""The most copies of a snapshot: one in the local keeper and one on a neighboring node."""


@dataclass(frozen=True)
class ReplicaSpec:
    """The program and the size of each replica.

    Attributes:
        command: The argv that every rank runs.
        hosts: Nodes per replica.
        ranks_per_host: Ranks per node.
        environment: Variables for every rank. They override those that the agent sets.
        zygote: Fork ranks from a process that has preloaded their imports, if the command allows it.
        save_signal: The signal that makes an unmodified program save a checkpoint. Empty for none.
        keeper: Which state to hold in memory that survives a rank: `off`, `snapshot`, `live` or `both`. The training
            script must support it.
        standby: Which nodes run a standby agent: `spares`, `all` or `off`.
        image: The container image to run the ranks in. Empty for none.
        binds: Extra bind mounts for the container, each as `SRC[:DEST[:ro]]`.
        copies: 2 also stores keeper snapshots on another node.
        periodic_signal: Also send `save_signal` for periodic checkpoints. The program must keep training after it.
        compile_cache: Keep the caches of Inductor, Triton and MIOpen across restarts, nodes and jobs.
        adapters: Save and resume unmodified Trainer and Lightning scripts.
        jit_dir: An absolute path on a shared file system, in which the run gets a directory for its just-in-time
            checkpoints. Empty keeps them in the run folder.
        on_demand_copies: If `keeper` is `off`, keepers still start for Trainer, Lightning and `keep`. This is their
            `copies`, as far as the run has nodes. 0 never starts them.
        pin_files: Give automatic restarts the program's script, modules and config files as the first attempt read
            them. Otherwise each restart picks up edits, like a resubmission.
        preset: The conventions of a program that keeps its own checkpoints. It turns the adapters off.
        hooks: False runs the program unmodified, without adapters, pinned files, repeated seeds or a zygote.
        rehearse: Restart once after the first checkpoint of the preset, and report whether the resume was verified.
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
    compile_cache: bool = True
    adapters: bool = True
    jit_dir: str = ""
    on_demand_copies: int = MAX_COPIES
    pin_files: bool = True
    preset: Preset = field(default_factory=Preset)
    hooks: bool = True
    rehearse: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "save_signal", self.save_signal or self.preset.save_signal)

    @property
    def ranks(self) -> int:
        """The number of ranks in one replica."""
        return self.hosts * self.ranks_per_host

    def problems(self) -> list[Problem]:
        """Returns a (message, hint) pair for each invalid field."""
        return [
            *self.preset.problems(),
            *self._program_problems(),
            *self._recovery_problems(),
            *self._environment_problems(),
        ]

    def _program_problems(self) -> Iterator[Problem]:
        if not self.command:
            yield "there is no command to run", "put it after `--`, as in `-- python train.py`"
        if self.preset.is_set and not self.hooks:
            hint = "only the hooks see the program's checkpoints: drop one of the options"
            yield "--no-hooks rules out --preset, --checkpoints and --resume-args", hint
        if self.rehearse and not self.preset.is_set:
            hint = "to try the recovery of another program, use `slurm-ft inject`"
            yield "--rehearse needs --preset or --checkpoints", hint
        if self.command[:1] == ("titan",) and not self.hooks:
            yield "`titan` needs the hooks", "drop --no-hooks"
        if self.hosts < 1:
            yield f"--nodes-per-replica is {self.hosts}", "at least 1"
        if self.ranks_per_host < 1:
            yield f"--ranks-per-node is {self.ranks_per_host}", "at least 1"

    def _recovery_problems(self) -> Iterator[Problem]:
        if self.save_signal not in ("", *SAVE_SIGNALS):
            yield f"--save-signal is `{self.save_signal}`", _one_of(SAVE_SIGNALS)
        if self.keeper not in KEEPER_MODES:
            yield f"--keeper is `{self.keeper}`", _one_of(KEEPER_MODES)
        if not 1 <= self.copies <= MAX_COPIES:
            yield f"--copies is {self.copies}", "1, or 2 for a copy on another node"
        takes_no_snapshots = self.keeper in KEEPER_MODES and "snapshot" not in KEEPER_MODES[self.keeper]
        if self.copies > 1 and takes_no_snapshots:
            hint = "only snapshots are copied: use --keeper snapshot or --keeper both"
            yield f"--copies is {self.copies} with --keeper {self.keeper}", hint
        if self.jit_dir and self.jit_dir[0] != "/":
            yield f"--jit-dir is `{self.jit_dir}`", "use an absolute path"
        if not 0 <= self.on_demand_copies <= MAX_COPIES:
            yield f"on_demand_copies is {self.on_demand_copies}", "0, 1 or 2"
        if self.standby not in STANDBY:
            yield f"--standby is `{self.standby}`", _one_of(STANDBY)

    def _environment_problems(self) -> Iterator[Problem]:
        transport = self.environment.get(STATE_TRANSPORT, "auto")
        if not STATE_TRANSPORTS.fullmatch(transport):
            yield f"--state-transport is `{transport}`", STATE_TRANSPORT_HINT
        slurm = sorted(name for name in self.environment if name.startswith("SLURM_") and "_FT_" not in name)
        if slurm:
            yield f"the environment sets {', '.join(slurm)}", "only Slurm may set SLURM_* variables"
        bad_binds = [bind for bind in self.binds if not BIND.fullmatch(bind)]
        if bad_binds:
            yield f"--bind is `{bad_binds[0]}`", "write SRC, SRC:DEST or SRC:DEST:ro, with absolute paths"


def is_submitit(replica: ReplicaSpec) -> bool:
    """Returns whether the program is a function of submitit or Hydra."""
    return "slurm_ft.submitit_plugin.task" in replica.command


@dataclass(frozen=True)
class RunSpec:
    """The complete specification of a run.

    Attributes:
        name: The name of the run: up to 100 letters, digits and `. _ = + -`.
        replica: The program and the size of each replica.
        replicas: The number of replicas.
        spares: The number of spare nodes.
        cluster: `slurm`, `local` or `kubernetes`.
        policy: Failure detection and recovery.
        host: Node settings.
        on_event: A shell command to run on important events. Empty for none. Ignored when specs are compared.
        force_resume: Allow a run folder that a different program has used, that has the result of other files, or
            whose newest state does not fit or is not loaded. Ignored when specs are compared.
        layout: Why the run has this number and size of replicas. `slurm-ft run` sets it, and corrects only a layout
            that it has guessed. Ignored when specs are compared.
        roles: In a Monarch job, the name of each replica's mesh. `SlurmFTJob` sets it.
    """

    name: str
    replica: ReplicaSpec
    replicas: int = 1
    spares: int = 0
    cluster: str = "slurm"
    policy: Policy = Policy()
    host: HostSpec = field(default_factory=HostSpec)
    on_event: str = field(default="", compare=False)
    force_resume: bool = field(default=False, compare=False)
    layout: str = field(default="", compare=False)
    roles: tuple[str, ...] = ()

    @property
    def stage(self) -> str:
        """The directory to stage the Python environment in. Empty with a container image, which has its own."""
        return "" if self.replica.image else self.host.stage

    @property
    def hosts(self) -> int:
        """The number of nodes that the run needs, including spare nodes."""
        return self.replicas * self.replica.hosts + self.spares

    @property
    def hosts_per_job(self) -> int:
        """The number of nodes that each of the run's `policy.jobs` asks Slurm for."""
        return self.hosts // self.policy.jobs

    def replicas_on(self, nodes: int) -> int:
        """Counts the replicas that fit into a job. The others are absent until further jobs join.

        Args:
            nodes: The number of nodes of the job.

        Returns:
            At most `replicas`. Spare nodes come after the last replica.
        """
        return min(self.replicas, nodes // self.replica.hosts)

    def with_replicas(self, replicas: int) -> RunSpec:
        """Divides the same nodes among another number of replicas.

        Args:
            replicas: A divisor of the number of nodes, not counting the spares.

        Returns:
            The changed spec, whose `min_replicas` is at most `replicas`.
        """
        hosts = self.replicas * self.replica.hosts // replicas
        environment = dict(self.replica.environment)
        if environment.get("WORLD_SIZE", "").isdecimal():  # kept from the job script for the user's launcher
            environment["WORLD_SIZE"] = str(int(environment["WORLD_SIZE"]) * hosts // self.replica.hosts)
        policy = dataclasses.replace(
            self.policy,
            min_replicas=min(self.policy.min_replicas, replicas),
            replenish=self.policy.replenish and replicas > 1,
        )
        return dataclasses.replace(
            self,
            replicas=replicas,
            replica=dataclasses.replace(self.replica, hosts=hosts, environment=environment),
            policy=policy,
        )

    def validate(self) -> RunSpec:
        """Checks all fields.

        Returns:
            This spec.

        Raises:
            SpecError: Some fields are invalid. The error lists all of them.
        """
        problems = [*self.replica.problems(), *self.policy.problems(), *self.host.problems(), *self._problems()]
        if problems:
            raise SpecError(problems)
        return self

    def _problems(self) -> Iterator[Problem]:
        if not re.fullmatch(r"[\w.=+-]{1,100}", self.name):
            yield f"the name `{self.name}` is not a valid run name", "use letters, digits and . _ = + -"
        if self.replicas < 1:
            yield f"--replicas is {self.replicas}", "at least 1"
        if len(self.roles) not in (0, self.replicas):
            yield f"{len(self.roles)} roles are given", "one for each replica"
        if self.spares < 0:
            yield f"--spares is {self.spares}", "0 or more"
        minimum = self.policy.min_replicas
        if not 1 <= minimum <= max(1, self.replicas):
            yield f"--min-replicas is {minimum} with {self.replicas} replicas", "between 1 and --replicas"
        copies = self.replica.copies
        if 1 < copies <= MAX_COPIES and self.hosts < copies:
            yield f"--copies is {copies} with {self.hosts} node", "a copy needs another node: add --spares 1"
        if self.replica.preset.is_set and self._needs_save_requests():
            hint = "use its own option, or a duration and a --save-signal after which it keeps training"
            yield "--save-every cannot make this program save", hint
        if self.policy.require_protection and not self.replica.hooks:
            yield "--require-protection needs the hooks", "drop it or --no-hooks"
        if self.cluster not in CLUSTERS:
            yield f"the cluster `{self.cluster}` is unknown", _one_of(CLUSTERS)
        if self.policy.is_shared:
            if obstacle := next(_sharing_obstacles(self), None):
                yield obstacle
        elif self.policy.replenish and (obstacle := replenish_obstacle(self)):
            yield obstacle

    def _needs_save_requests(self) -> bool:
        """Returns whether `save_every` asks for checkpoints that a periodic signal cannot trigger."""
        every = save_interval.parse_interval(self.policy.save_every)
        if every is None:
            return False
        if every.steps:
            return True
        return bool(every.seconds) and not self.replica.periodic_signal

    def to_json(self) -> dict[str, Any]:
        """Returns the spec in the format of `run.json`."""
        return {"schema": SCHEMA, **dataclasses.asdict(self)}

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> RunSpec:
        """Parses and validates a spec.

        Args:
            value: The content of a `run.json`.

        Returns:
            The spec, with defaults for omitted optional fields.

        Raises:
            SpecError: A key is unknown, a required key is missing, or a value is invalid.
        """
        fields = dict(value)
        schema = fields.pop("schema", SCHEMA)
        if schema != SCHEMA:
            raise SpecError([(f"run.json has schema {schema}", f"this slurm-ft reads schema {SCHEMA}")])
        return _build(RunSpec, fields, "run").validate()


SHARED_SPARES: Problem = (
    "--jobs rules out --spares, because every free node takes an absent replica",
    "drop --spares: the other jobs train on when a node fails",
)


def _sharing_obstacles(spec: RunSpec) -> Iterator[Problem]:
    """Yields the reasons why several jobs cannot share the run, the most basic first."""
    if spec.cluster == "local":
        yield "--jobs divides a run among Slurm jobs, and this run is local", "drop it; `slurm-ft join` adds nodes"
    if spec.cluster == "kubernetes":
        yield "--jobs divides a run among Slurm jobs, and this run is on Kubernetes", "drop it"
    if _is_mesh(spec):
        yield "--jobs does not suit a mesh, whose processes belong to its program's job", "run it in one job"
    if is_submitit(spec.replica):
        yield "--jobs cannot divide the job of a submitit function", "run it in one job, or submit a command"
    if spec.replicas == 1:
        hint = "use --chain for jobs that take turns, or train with several --replicas: see `slurm-ft docs replicas`"
        yield "--jobs gives each job its own replicas, and this run has one", hint
    if spec.policy.replenish:
        yield "--jobs rules out --replenish", "drop --replenish: each of the jobs is requeued by itself"
    if spec.spares:
        yield SHARED_SPARES
    if spec.replica.keeper != "off":
        yield f"--jobs rules out --keeper {spec.replica.keeper}", "drop --keeper: replicas heal from their peers"
    if spec.replica.standby == "all":
        yield "--jobs rules out --standby all", "drop --standby: jobs that join a run have no standby agents"
    if spec.stage:
        yield "--jobs rules out --stage", "drop --stage: jobs that join a run use the shared environment"


def _is_mesh(spec: RunSpec) -> bool:
    return bool(spec.roles) or "slurm_ft.mesh.rank_worker" in spec.replica.command


def replenish_obstacle(spec: RunSpec) -> Problem | None:
    """Returns why the run cannot submit jobs for its absent replicas, or None if it can."""
    if spec.cluster == "local":
        return "--replenish submits Slurm jobs, and this run is local", "drop it; `slurm-ft join` adds local nodes"
    if spec.cluster == "kubernetes":
        return "--replenish submits Slurm jobs, and Kubernetes replaces lost nodes itself", "drop it"
    if _is_mesh(spec):
        return "--replenish does not suit a mesh, whose processes belong to its program's job", "give it spare nodes"
    if is_submitit(spec.replica):
        return "--replenish cannot submit the job of a submitit function again", "give it spare nodes"
    if spec.replicas == 1:
        hint = "use --spares, or train with several --replicas: see `slurm-ft docs replicas`"
        return "--replenish needs replicas that train on meanwhile, and this run has one", hint
    return None


_field_types: Callable[[Any], dict[str, Any]] = functools.cache(get_type_hints)


def _build(kind: type[T], value: Any, path: str) -> T:
    """Builds the dataclass `kind` recursively from JSON data. `path` locates the data in error messages."""
    if not isinstance(value, Mapping):
        raise SpecError([(f"{path} is not an object", "see run.json of another run")])
    hints = _field_types(kind)
    problems = []
    for name in value:
        if name not in hints:
            close = difflib.get_close_matches(str(name), hints, 1)
            hint = f"did you mean `{close[0]}`?" if close else f"known: {', '.join(sorted(hints))}"
            problems.append((f"{path}.{name} is unknown", hint))
    if problems:
        raise SpecError(problems)
    arguments = {name: _convert(hints[name], item, f"{path}.{name}") for name, item in value.items()}
    try:
        return kind(**arguments)
    except TypeError as error:
        raise SpecError([(f"{path} is incomplete: {error}", "see run.json of another run")]) from None


def _convert(hint: Any, value: Any, path: str) -> Any:
    if dataclasses.is_dataclass(hint) and isinstance(hint, type):
        return _build(hint, value, path)
    fits, kind = _PLAIN[hint]
    if isinstance(value, bool) != (hint is bool) or not fits(value):  # a bool would pass as an int
        raise SpecError([(f"{path} is {value!r}", f"give {kind}")])
    if hint is float:
        return float(value)
    return tuple(value) if isinstance(value, list) else value


def _all_strings(values: Iterable[Any]) -> bool:
    return all(isinstance(value, str) for value in values)


_PLAIN: dict[Any, tuple[Callable[[Any], bool], str]] = {
    int: (lambda value: isinstance(value, int), "an integer"),
    float: (lambda value: isinstance(value, int | float), "a number"),
    bool: (lambda value: isinstance(value, bool), "true or false"),
    str: (lambda value: isinstance(value, str), "a string"),
    tuple[str, ...]: (lambda value: isinstance(value, list | tuple) and _all_strings(value), "a list of strings"),
    Mapping[str, str]: (lambda value: isinstance(value, Mapping) and _all_strings(value.values()), "a map of strings"),
}

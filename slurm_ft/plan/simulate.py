"""Simulates weeks of training in seconds, with the controller's real decision loop and a simulated clock and cluster.

Failures are drawn from a seed and reported to the loop as agents would report them. Each action takes the time given in
`RecoveryTimes`. The clock skips the time between failures. Lost work and downtime are counted in replica-seconds.

Healthy and permanently lost replicas need no decisions, so at most SIMULATED replicas are modeled. A failure in any
other replica is redirected to one of those.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core import run_end
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import torchft_defaults
from slurm_ft.core.training_hangs import FACTOR
from slurm_ft.errors import EXIT_LAUNCH

SIMULATED = 32
"""The most replicas, and spares, to model. Far fewer than this recover at the same time."""
HOSTS = 2
"""The most nodes to model per replica. They receive the failures of all its nodes; recovery works the same way."""
TERMINAL_EVENTS = frozenset({Kind.PARKED, Kind.STEP_ENDING, Kind.STEP_EXITED, Kind.STOP_REQUESTED, Kind.RUN_ENDED})
"""Events after which a replica may be permanently lost or the run may be over."""
GPU_ERROR = "uncorrectable ECC error"
TICK = 0.001
"""Seconds added to a wait so that rounding cannot leave the clock before the deadline."""


class SimulatedCause(StrEnum):
    """The cause of a failure, which determines how it is detected and recovered from."""

    PROCESS = "process"  # a process crashes, and can restart on the same node
    GPU = "gpu"  # every process reports a hardware error on this node from now on
    HOST = "host"  # the node is permanently lost
    HANG = "hang"
    RUN = "run"  # the whole run fails: power, file system or Slurm


@dataclass(frozen=True)
class RecoveryTimes:
    """The duration of each recovery stage in seconds. All defaults except `restart` are from scripts/bench.

    Attributes:
        process: Detecting a crashed process.
        host: Detecting a lost node.
        clear: Stopping the remaining ranks.
        launch: Launching a job step until its agents have connected.
        spare: The same on a spare node with a standby agent.
        start: Starting ranks until they ask for a quorum.
        connect: Reconnecting the process group when a replica leaves or rejoins.
        peers: The measured time that each peer loses per failure. None derives it from the other values.
        restart: Resuming in another job, after a requeue or a failure of the whole run: 5 to 20 minutes on Meta's
            clusters (arXiv:2410.21680).
    """

    process: float = 0.02
    host: float = 3.0
    clear: float = 0.01
    launch: float = 2.65
    spare: float = 0.1
    start: float = 0.04
    connect: float = 0.013
    peers: float | None = None
    restart: float = 600.0


@dataclass(frozen=True)
class Setting:
    """The parameters of a simulated run. Times are in seconds, and `rates` are failures per node and second.

    A training step takes `step`. Replicas sync every `sync_steps` training steps, which takes `syncing`. A restarted
    replica needs `healing` to copy a peer's state. Every `save_every`, a checkpoint blocks all replicas for `saving`.
    `min_replicas` overrides the value in `policy`.
    """

    replicas: int
    nodes: int
    spares: int
    min_replicas: int
    seconds: float
    rates: Mapping[SimulatedCause, float]
    step: float
    sync_steps: int = 1
    syncing: float = 0.0
    healing: float = 0.0
    saving: float = 0.0
    save_every: float = 3600.0
    recovery: RecoveryTimes = RecoveryTimes()
    policy: Policy = field(default_factory=Policy)

    @property
    def hosts(self) -> int:
        return self.replicas * self.nodes + self.spares

    @property
    def interval(self) -> float:
        """Seconds from one sync step to the next."""
        return self.sync_steps * self.step + self.syncing


class Outcome(NamedTuple):
    """The result of a simulated run.

    `goodput` is a fraction, defined as in `slurm-ft report`. `missing` and `spares` count the missing replicas and
    unused spares at the end. `ended` is the time at which the run ended early, if it did. `requeues`
    counts the jobs that ended for lack of nodes.
    """

    goodput: float
    failures: int
    missing: int
    spares: int
    ended: float | None
    requeues: int = 0


def simulate_run(setting: Setting, seed: int) -> Outcome:
    """Simulates a run through its jobs. After a lack of nodes, the next job starts with a full allocation."""
    rng = random.Random(seed)
    start = trained = 0.0
    failures = 0
    for requeues in count():
        left = setting.seconds - start
        simulation = Simulation(replace(setting, seconds=left), rng.getrandbits(32) if requeues else seed)
        job = simulation.run()
        trained += job.goodput * left
        failures += job.failures
        is_requeued = job.ended is not None and simulation.lacks_nodes
        ended = None if job.ended is None or is_requeued else start + job.ended
        start += (job.ended or 0.0) + setting.recovery.restart
        if not is_requeued or start >= setting.seconds:
            break
    return Outcome(trained / setting.seconds, failures, job.missing, job.spares, ended, requeues + is_requeued)


class Simulation:
    """One simulated job, which serves as the Supervisor's Effects and clock.

    If `at` is given, a training replica fails at each of those times. Otherwise failures follow the setting's rates.
    """

    def __init__(self, setting: Setting, seed: int, at: Iterable[float] | None = None) -> None:
        self._setting = setting
        self._rng = random.Random(seed)
        self.now = 0.0
        self._scripted = at is not None
        self._failure_times = self._random_times() if at is None else iter(at)
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._failures = 0
        self._lost = 0.0
        self._may_be_over = False
        self._down_since: dict[int, float] = {}  # for each replica that is down, when its lost time began
        self._dead = set[str]()
        self._faulty = set[str]()
        self._simulated = min(setting.replicas, SIMULATED)
        self._unmodeled = setting.replicas - self._simulated
        self._gone = 0
        self._reserve = setting.spares  # spares not yet added to the controller's state
        self._policy = setting.policy
        self._supervisor = self._new_supervisor(RunState())
        self._begin()

    def run(self) -> Outcome:
        setting = self._setting
        ended = None
        while self._queue and self._queue[0][0] < setting.seconds and ended is None:
            self.now, _, callback = heapq.heappop(self._queue)
            callback()
            ended = self.now if self._is_over() else None
        if ended is not None:  # the rest of the allocation is lost
            self._lost += self._running * (setting.seconds - ended)
        self._lost += sum(setting.seconds - since for since in self._down_since.values())
        share = max(0.0, 1.0 - self._lost / (setting.replicas * setting.seconds))
        saves = setting.saving / (setting.save_every + setting.saving)
        spares = self._reserve + len(self._supervisor.state.spares)
        return Outcome(share * (1.0 - saves), self._failures, setting.replicas - self._running, spares, ended)

    @property
    def lacks_nodes(self) -> bool:
        """Whether a job that has ended early is requeued."""
        state = self._supervisor.state
        return run_end.failure_verdict(self.now, state, self._current_policy).reason_code is Reason.NODES_LOST

    @property
    def _current_policy(self) -> Policy:
        """Replicas that are not modeled count toward `min_replicas`."""
        return replace(self._policy, min_replicas=max(1, self._setting.min_replicas - self._unmodeled))

    def _is_over(self) -> bool:
        """Returns whether the run has ended, or must end because too few replicas remain."""
        if not self._may_be_over:
            return False
        self._may_be_over = False
        missing = sum(r.state in (State.PARKED, State.FAILED) for r in self._supervisor.state.replicas)
        if self._setting.replicas - self._gone - missing < self._setting.min_replicas:
            return True  # waiting is pointless: simulated nodes never return
        for r in self._supervisor.state.replicas:
            if r.then is State.STOPPED or r.state is State.STOPPED:
                return True
            if r.state in (State.PARKED, State.FAILED) and self._unmodeled:
                self._replace(r)
        return self._supervisor.state.ended is not None or self._supervisor.state.giving_up

    def _replace(self, r: Replica) -> None:
        """Reuses the number of a permanently lost replica for a replica that was not modeled so far."""
        self._unmodeled = self._unmodeled - 1
        self._gone = self._gone + 1
        self._lost += self._setting.seconds - self._down_since.pop(r.id, self.now)
        hosts = tuple(f"{r.id}-{index}-{self._gone}" for index in range(len(r.hosts)))
        other = Replica(r.id, hosts, attempt=r.attempt + 1, step=r.step + 1, pid=1, ever_joined=True)
        other = other.to(State.TRAINING, self.now, agents=dict.fromkeys(range(len(hosts)), 1), progressed=self.now)
        self._supervisor = self._new_supervisor(self._supervisor.state.with_replica(other))

    def _new_supervisor(self, state: RunState) -> Supervisor:
        supervisor = Supervisor(self._current_policy, self, self._recorded, lambda: self.now)
        supervisor.state = state
        return supervisor

    def _begin(self) -> None:
        """Brings all replicas to the state TRAINING and schedules the first failure."""
        take = self._supervisor.record
        hosts = range(min(self._setting.nodes, HOSTS))
        names = [[f"{replica}-{host}" for host in hosts] for replica in range(self._simulated)]
        take(Kind.RUN_STARTED, session="", replicas=names, ranks_per_host=1)
        for replica in range(self._simulated):
            take(Kind.STEP_LAUNCHED, replica, step=1, pid=1)
            for index in hosts:
                take(Kind.AGENT_JOINED, replica, step=1, index=index, port=1)
            take(Kind.RANKS_STARTED, replica, attempt=1)
            take(Kind.PROGRESSED, replica, attempt=1)
        self._prune()
        self._schedule_failure()

    def _after(self, seconds: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._numbers), callback))

    def _send(self, seconds: float, kind: Kind, replica: int, **data: Any) -> None:
        """Delivers an event to the Supervisor after `seconds`."""
        self._after(seconds, partial(self._deliver, kind, replica, data))

    def _deliver(self, kind: Kind, replica: int, data: Mapping[str, Any]) -> None:
        self._supervisor.record(kind, replica, **data)
        if not self._queue or self._queue[0][0] > self.now:  # deliver simultaneous events first
            self._supervisor.act()

    def _recorded(self, event: Event) -> None:
        self._may_be_over = self._may_be_over or event.kind in TERMINAL_EVENTS
        if event.kind is Kind.DELAYED:
            self._after(event.data["until"] - self.now + TICK, lambda: self._supervisor.act())

    # --- failures ------------------------------------------------------------------------------------------------

    def _random_times(self) -> Iterator[float]:
        rate = self._setting.hosts * sum(self._setting.rates.values())
        at = 0.0
        while rate > 0:
            yield (at := at + self._rng.expovariate(rate))

    def _schedule_failure(self) -> None:
        if (at := next(self._failure_times, None)) is not None:
            self._after(at - self.now, self._inject)

    def _inject(self) -> None:
        """Injects a failure on a random node and schedules the next one."""
        self._schedule_failure()
        self._prune()
        causes = list(self._setting.rates)
        (cause,) = self._rng.choices(causes, [self._setting.rates[cause] for cause in causes])
        number, index = divmod(self._rng.randrange(self._setting.hosts), self._setting.nodes)
        replicas = self._supervisor.state.replicas
        if self._scripted:
            number = self._rng.choice(self._training or [0])
        if cause is SimulatedCause.RUN:
            self._failures += 1
            self._lost += self._running * (self.now % self._setting.save_every + self._setting.recovery.restart)
        elif number >= self._setting.replicas:
            self._lose_spare(cause)
        elif number < self._simulated + self._unmodeled:
            if number >= self._simulated:
                number = self._rng.choice(self._training or [0])
            if replicas[number].state in RANKS_RUN:
                self._fail(replicas[number], replicas[number].hosts[index % HOSTS], cause)

    def _prune(self) -> None:
        """Drops expired failures and refills the spares. Scanning long lists would otherwise dominate the run time."""
        state = self._supervisor.state
        old = self.now - self._policy.host.seconds
        more = min(self._reserve, SIMULATED - len(state.spares))
        self._reserve -= more
        spares = (*state.spares, *(f"spare{next(self._numbers)}" for _ in range(more)))
        failures = tuple(record for record in state.failures if record.t > old)
        self._supervisor.state = replace(state, failures=failures, spares=spares)

    def _lose_spare(self, cause: SimulatedCause) -> None:
        state = self._supervisor.state
        if state.spares and cause in (SimulatedCause.GPU, SimulatedCause.HOST):
            self._supervisor.state = replace(state, spares=state.spares[1:])

    @property
    def _training(self) -> list[int]:
        return [r.id for r in self._supervisor.state.replicas if r.state is State.TRAINING]

    @property
    def _running(self) -> int:
        return self._setting.replicas - self._gone - len(self._down_since)

    def _fail(self, r: Replica, host: str, cause: SimulatedCause) -> None:
        self._failures += 1
        self._cost(r.id, cause)
        recovery = self._setting.recovery
        attempt = {"attempt": r.attempt, "rank": 0, "host": host}
        if cause is SimulatedCause.HOST:
            self._dead.add(host)
            self._send(recovery.host, Kind.AGENT_LOST, r.id, step=r.step, index=r.hosts.index(host), host=host)
        elif cause is SimulatedCause.HANG:
            timeout = max(self._policy.hang_after, FACTOR * self._setting.step)
            self._send(timeout, Kind.RANK_FAILED, r.id, hung=True, **attempt)
        elif cause is SimulatedCause.GPU:
            self._faulty.add(host)
            self._send(recovery.process, Kind.RANK_FAILED, r.id, what=GPU_ERROR, **attempt)
        else:
            self._send(recovery.process, Kind.RANK_FAILED, r.id, **attempt)

    def _cost(self, replica: int, cause: SimulatedCause) -> None:
        """Counts a failure's immediate cost: the replica's unsynced work, and the time its peers wait or repeat."""
        setting = self._setting
        peers = self._running - (replica not in self._down_since)
        period = setting.interval if peers else setting.save_every
        since = self.now % period
        self._down_since.setdefault(replica, self.now - since)
        self._lost += peers * (self._peer_loses(since, cause) if peers else 0.0)

    def _peer_loses(self, since: float, cause: SimulatedCause) -> float:
        """Returns the seconds that each peer loses to a failure `since` seconds after the last sync step."""
        setting = self._setting
        recovery = self._setting.recovery
        each_step = self._setting.sync_steps == 1
        if recovery.peers is not None:
            return recovery.peers
        if cause is SimulatedCause.HANG:  # its heartbeats continue, so its peers wait once (see join_timeout.py)
            group = torchft_defaults(self._policy)["process_group"]
            join = self._policy.lighthouse.join_timeout_ms / 1000
            waits = group + max(join, 3 * setting.step) if each_step else min(60.0, max(join, 10 * setting.interval))
            return waits + recovery.connect
        missed = self._policy.lighthouse.heartbeat_timeout_ms / 1000  # then the quorum stops waiting
        if cause is SimulatedCause.PROCESS:
            missed = min(missed, recovery.process + recovery.clear + recovery.start)
        if each_step:
            return since + missed + recovery.connect
        repeated = setting.syncing if since > setting.interval - setting.syncing else 0.0
        return repeated + max(0.0, since + missed - setting.interval) + recovery.connect

    # --- Effects ----------------------------------------------------------------------------------------------------

    def hold_reason(self) -> str | None:
        return None

    def launch(self, r: Replica, step: int) -> tuple[int, str]:
        dead = sorted(self._dead.intersection(r.hosts))
        if dead:
            self._send(1.0, Kind.STEP_EXITED, r.id, step=step, code=EXIT_LAUNCH, what=f"Node failure on {dead[0]}")
            return 1, ""
        standby = len(r.hosts) == 1 and r.restarts[-1:] and r.restarts[-1][1] == SPARE
        up = self._setting.recovery.spare if standby else self._setting.recovery.launch
        for index in range(len(r.hosts)):
            self._send(up, Kind.AGENT_JOINED, r.id, step=step, index=index, port=1)
        return 1, ""

    def start_ranks(self, r: Replica) -> None:
        faulty = sorted(self._faulty.intersection(r.hosts))
        start = self._setting.recovery.start
        if faulty:
            fields = {"attempt": r.attempt, "rank": 0, "host": faulty[0], "what": GPU_ERROR}
            self._send(start, Kind.RANK_FAILED, r.id, **fields)
            return
        self._after(self._time_to_rejoin(start), partial(self._rejoin, r.id, r.attempt))

    def _time_to_rejoin(self, start: float) -> float:
        """Returns the seconds until restarted ranks train. After `start` seconds they heal at their peers' next sync
        step, or load the last checkpoint if no peer is running."""
        if not self._running:
            return start + self._setting.saving
        interval = self._setting.interval
        return start + interval - (self.now + start) % interval + self._setting.healing

    def _rejoin(self, replica: int, attempt: int) -> None:
        self._deliver(Kind.PROGRESSED, replica, {"attempt": attempt})
        r = self._supervisor.state.replicas[replica]
        if r.state is State.TRAINING and r.attempt == attempt and replica in self._down_since:
            self._lost += self.now - self._down_since.pop(replica)
            if self._setting.recovery.peers is None:  # the peers wait while it heals
                self._lost += (self._running - 1) * (self._setting.healing + self._setting.recovery.connect)

    def clear_ranks(self, r: Replica) -> None:
        for index in range(len(r.hosts)):
            self._send(self._setting.recovery.clear, Kind.AGENT_CLEARED, r.id, attempt=r.attempt, index=index, port=1)

    def end_step(self, r: Replica, grace: float) -> None:
        self._send(0.1, Kind.STEP_EXITED, r.id, step=r.step, code=0)

"""A run of weeks in seconds: the controller's own loop and decisions, with a pretended clock and cluster.

Failures are drawn from a seed. The loop is told of them as it would be by agents and steps, and what it does about them
takes as long as `Recovery` says. Nothing happens between two failures, so only they cost time: the work that they throw
away and the time in which replicas are missing are counted, in replica-seconds.

Replicas that train meet no decision, nor do those that are gone for good. So of a large run SIMULATED are simulated,
which stand for all that train: a failure that hits another one hits one of them.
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
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import FACTOR
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN, SPARE, Replica, RunState, State
from slurm_ft.core.timeouts import torchft_defaults
from slurm_ft.errors import EXIT_LAUNCH

SIMULATED = 32
"""Replicas at most, and spares: many more than are needed at the same time."""
HOSTS = 2
"""Hosts of a replica at most, which fail as often as all of them: a repair is the same with two and with many."""
TERMINAL_EVENTS = frozenset({Kind.PARKED, Kind.STEP_ENDING, Kind.STEP_EXITED, Kind.STOP_REQUESTED, Kind.RUN_ENDED})
"""After these a replica may be gone for good, or the run over."""
TICK = 0.001
"""Seconds by which the clock is surely beyond the time that was waited for."""


class Cause(StrEnum):
    """What fails. Each is noticed and repaired in its own way."""

    PROCESS = "process"  # it ends; the same host serves again
    GPU = "gpu"  # a process ends, and every other one on this host
    HOST = "host"  # it is gone for good
    HANG = "hang"
    RUN = "run"  # all ends at once: power, file system, Slurm


@dataclass(frozen=True)
class Recovery:
    """Seconds that the parts of a repair take; the values are those of docs/performance.md, but for `restart`.

    `process` and `host`: until their end is known. `clear`: until the rest of an attempt is ended. `launch`: from the
    order to start a step until its agents are there, `spare` the same where one stands by. `start`: from the start of
    ranks until they ask for their peers. `connect`: until all have new connections, whenever one leaves or returns.
    `peers`: what each peer loses by a failure, in place of what is worked out from these. `restart`: until a run that
    has ended as a whole trains again; on Meta's clusters that takes 5 to 20 minutes (arXiv:2410.21680).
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
    """A run. Times are in seconds; `rates` are failures of one host in a second.

    Replicas synchronise every `sync_steps` steps of `step` seconds, which takes `syncing`. One that comes back has its
    peers' state after `healing`. A save every `save_every` takes `saving`, and all wait for it. Of the `policy` all but
    `min_replicas` counts, which is said here.
    """

    replicas: int
    nodes: int
    spares: int
    min_replicas: int
    seconds: float
    rates: Mapping[Cause, float]
    step: float
    sync_steps: int = 1
    syncing: float = 0.0
    healing: float = 0.0
    saving: float = 0.0
    save_every: float = 3600.0
    recovery: Recovery = Recovery()
    policy: Policy = field(default_factory=Policy)

    @property
    def hosts(self) -> int:
        return self.replicas * self.nodes + self.spares

    @property
    def interval(self) -> float:
        """Seconds from one synchronisation to the next."""
        return self.sync_steps * self.step + self.syncing


class Outcome(NamedTuple):
    """How a simulated run went. `goodput` is a share, as `slurm-ft report` counts it; `missing` are the replicas at the
    end, and `ended` is when the run had to end early, because too many were missing."""

    goodput: float
    failures: int
    missing: int
    spares: int
    ended: float | None


class Simulation:
    """One run, drawn from a seed. It is the Supervisor's Effects and its clock. Failures come `at` these seconds, each
    to a replica that trains, or at random by the setting's rates."""

    def __init__(self, setting: Setting, seed: int, at: Iterable[float] | None = None) -> None:
        self._setting, self._dice, self.now = setting, random.Random(seed), 0.0
        self._on_purpose = at is not None
        self._strikes = self._drawn() if at is None else iter(at)
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._failures, self._lost, self._much_changed = 0, 0.0, False
        self._away: dict[int, float] = {}  # since when the work of a replica is lost
        self._dead, self._faulty = set[str](), set[str]()
        self._simulated = min(setting.replicas, SIMULATED)
        self._others, self._gone = setting.replicas - self._simulated, 0
        self._reserve = setting.spares  # those that the controller does not know of yet
        self._policy = setting.policy
        self._supervisor = self._new_supervisor(RunState())
        self._begin()

    def run(self) -> Outcome:
        """Let it go to its end."""
        setting, ended = self._setting, None
        while self._queue and self._queue[0][0] < setting.seconds and ended is None:
            self.now, _, what = heapq.heappop(self._queue)
            what()
            ended = self.now if self._is_over() else None
        if ended is not None:  # what is left of the allocation is lost
            self._lost += self._running * (setting.seconds - ended)
        self._lost += sum(setting.seconds - since for since in self._away.values())
        share = max(0.0, 1.0 - self._lost / (setting.replicas * setting.seconds))
        saves = setting.saving / (setting.save_every + setting.saving)
        spares = self._reserve + len(self._supervisor.state.spares)
        return Outcome(share * (1.0 - saves), self._failures, setting.replicas - self._running, spares, ended)

    def _is_over(self) -> bool:
        """Has the run ended, or is it being ended because too few are left?"""
        if not self._much_changed:
            return False
        self._much_changed = False
        missing = sum(r.state in (State.PARKED, State.FAILED) for r in self._supervisor.state.replicas)
        if self._setting.replicas - self._gone - missing < self._setting.min_replicas:
            return True  # it pauses in vain: no host returns here
        for r in self._supervisor.state.replicas:
            if r.then is State.STOPPED or r.state is State.STOPPED:
                return True
            if r.state in (State.PARKED, State.FAILED) and self._others:
                self._replace(r)
        return self._supervisor.state.ended is not None or self._supervisor.state.giving_up

    def _replace(self, r: Replica) -> None:
        """One that is gone for good makes room for one of those that are not simulated."""
        self._others, self._gone = self._others - 1, self._gone + 1
        self._lost += self._setting.seconds - self._away.pop(r.id, self.now)
        hosts = tuple(f"{r.id}-{place}-{self._gone}" for place in range(len(r.hosts)))
        other = Replica(r.id, hosts, attempt=r.attempt + 1, step=r.step + 1, pid=1, ever_joined=True)
        other = other.to(State.TRAINING, self.now, agents=dict.fromkeys(range(len(hosts)), 1), progressed=self.now)
        self._supervisor = self._new_supervisor(self._supervisor.state.with_replica(other))

    def _new_supervisor(self, state: RunState) -> Supervisor:
        """One that goes on from this state. The others count as if they were there."""
        policy = replace(self._policy, min_replicas=max(1, self._setting.min_replicas - self._others))
        supervisor = Supervisor(policy, self, self._recorded, lambda: self.now)
        supervisor.state = state
        return supervisor

    def _begin(self) -> None:
        """All replicas train."""
        take, hosts = self._supervisor.record, range(min(self._setting.nodes, HOSTS))
        names = [[f"{replica}-{host}" for host in hosts] for replica in range(self._simulated)]
        take(Kind.RUN_STARTED, session="", replicas=names, ranks_per_host=1)
        for replica in range(self._simulated):
            take(Kind.STEP_LAUNCHED, replica, step=1, pid=1)
            for index in hosts:
                take(Kind.AGENT_JOINED, replica, step=1, index=index, port=1)
            take(Kind.RANKS_STARTED, replica, attempt=1)
            take(Kind.PROGRESSED, replica, attempt=1)
        self._tidy()
        self._next_strike()

    def _after(self, seconds: float, what: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._numbers), what))

    def _tell(self, seconds: float, kind: Kind, replica: int, **data: Any) -> None:
        """The controller hears of this after so many seconds, and acts."""
        self._after(seconds, partial(self._hear, kind, replica, data))

    def _hear(self, kind: Kind, replica: int, data: Mapping[str, Any]) -> None:
        self._supervisor.record(kind, replica, **data)
        if not self._queue or self._queue[0][0] > self.now:  # or more is told at this moment
            self._supervisor.act()

    def _recorded(self, event: Event) -> None:
        self._much_changed = self._much_changed or event.kind in TERMINAL_EVENTS
        if event.kind is Kind.DELAYED:
            self._after(event.data["until"] - self.now + TICK, lambda: self._supervisor.act())

    # --- failures ------------------------------------------------------------------------------------------------

    def _drawn(self) -> Iterator[float]:
        rate, at = self._setting.hosts * sum(self._setting.rates.values()), 0.0
        while rate > 0:
            yield (at := at + self._dice.expovariate(rate))

    def _next_strike(self) -> None:
        if (at := next(self._strikes, None)) is not None:
            self._after(at - self.now, self._strike)

    def _strike(self) -> None:
        """Something fails on one of all hosts."""
        self._next_strike()
        self._tidy()
        causes = list(self._setting.rates)
        (cause,) = self._dice.choices(causes, [self._setting.rates[cause] for cause in causes])
        number, place = divmod(self._dice.randrange(self._setting.hosts), self._setting.nodes)
        replicas = self._supervisor.state.replicas
        if self._on_purpose:
            number = self._dice.choice(self._training or [0])
        if cause is Cause.RUN:
            self._failures += 1
            self._lost += self._running * (self.now % self._setting.save_every + self._setting.recovery.restart)
        elif number >= self._setting.replicas:
            self._lose_spare(cause)
        elif number < self._simulated + self._others:
            if number >= self._simulated:
                number = self._dice.choice(self._training or [0])
            if replicas[number].state in RANKS_RUN:
                self._fail(replicas[number], replicas[number].hosts[place % HOSTS], cause)

    def _tidy(self) -> None:
        """Forget past failures that no decision asks for any more, and fill up the spares: to look through long lists
        would take most of the time."""
        state, old = self._supervisor.state, self.now - self._policy.host.seconds
        more = min(self._reserve, SIMULATED - len(state.spares))
        self._reserve -= more
        spares = (*state.spares, *(f"spare{next(self._numbers)}" for _ in range(more)))
        marks = tuple(mark for mark in state.marks if mark.t > old)
        self._supervisor.state = replace(state, marks=marks, spares=spares)

    def _lose_spare(self, cause: Cause) -> None:
        state = self._supervisor.state
        if state.spares and cause in (Cause.GPU, Cause.HOST):
            self._supervisor.state = replace(state, spares=state.spares[1:])

    @property
    def _training(self) -> list[int]:
        return [r.id for r in self._supervisor.state.replicas if r.state is State.TRAINING]

    @property
    def _running(self) -> int:
        return self._setting.replicas - self._gone - len(self._away)

    def _fail(self, r: Replica, host: str, cause: Cause) -> None:
        self._failures += 1
        self._cost(r.id, cause)
        recovery, attempt = self._setting.recovery, {"attempt": r.attempt, "rank": 0, "host": host}
        if cause is Cause.HOST:
            self._dead.add(host)
            self._tell(recovery.host, Kind.AGENT_LOST, r.id, step=r.step, index=r.hosts.index(host), host=host)
        elif cause is Cause.HANG:
            patience = max(self._policy.hang_after, FACTOR * self._setting.step)
            self._tell(patience, Kind.RANK_FAILED, r.id, hung=True, **attempt)
        else:
            self._faulty |= {host} if cause is Cause.GPU else set()
            self._tell(recovery.process, Kind.RANK_FAILED, r.id, **attempt)

    def _cost(self, replica: int, cause: Cause) -> None:
        """What is lost at once: the replica's work since it was last shared, and what its peers do again or wait."""
        setting = self._setting
        peers = self._running - (replica not in self._away)
        kept = setting.interval if peers else setting.save_every
        since = self.now % kept
        self._away.setdefault(replica, self.now - since)
        self._lost += peers * (self._peer_loses(since, cause) if peers else 0.0)

    def _peer_loses(self, since: float, cause: Cause) -> float:
        """Seconds that a failure costs each peer, so long after the last synchronisation."""
        setting, recovery, each_step = self._setting, self._setting.recovery, self._setting.sync_steps == 1
        if recovery.peers is not None:
            return recovery.peers
        if cause is Cause.HANG:  # it lives, so its peers wait for it once (controller/lighthouse.py)
            group = torchft_defaults(self._policy)["process_group"]
            waits = group + max(5.0, 3 * setting.step) if each_step else min(60.0, max(5.0, 10 * setting.interval))
            return waits + recovery.connect
        missed = self._policy.lighthouse.heartbeat_timeout_ms / 1000  # after that nobody waits for it
        if cause is Cause.PROCESS:
            missed = min(missed, recovery.process + recovery.clear + recovery.start)
        if each_step:
            return since + missed + recovery.connect
        again = setting.syncing if since > setting.interval - setting.syncing else 0.0
        return again + max(0.0, since + missed - setting.interval) + recovery.connect

    # --- what the controller asks for --------------------------------------------------------------------------------

    def hold(self) -> str:
        return ""

    def launch(self, r: Replica, step: int) -> tuple[int, str]:
        dead = sorted(self._dead.intersection(r.hosts))
        if dead:
            self._tell(1.0, Kind.STEP_EXITED, r.id, step=step, code=EXIT_LAUNCH, what=f"Node failure on {dead[0]}")
            return 1, ""
        stands_by = len(r.hosts) == 1 and r.restarts[-1:] and r.restarts[-1][1] == SPARE
        up = self._setting.recovery.spare if stands_by else self._setting.recovery.launch
        for index in range(len(r.hosts)):
            self._tell(up, Kind.AGENT_JOINED, r.id, step=step, index=index, port=1)
        return 1, ""

    def start_ranks(self, r: Replica) -> None:
        faulty = sorted(self._faulty.intersection(r.hosts))
        start = self._setting.recovery.start
        if faulty:
            about = {"attempt": r.attempt, "rank": 0, "host": faulty[0], "signal": "SIGABRT"}
            self._tell(start, Kind.RANK_FAILED, r.id, **about)
            return
        self._after(self._until_shared(start), partial(self._back, r.id, r.attempt))

    def _until_shared(self, start: float) -> float:
        """Seconds until ranks train that need so many to be ready: they get their peers' state when those synchronise
        next, or read the last save."""
        if not self._running:
            return start + self._setting.saving
        interval = self._setting.interval
        return start + interval - (self.now + start) % interval + self._setting.healing

    def _back(self, replica: int, attempt: int) -> None:
        self._hear(Kind.PROGRESSED, replica, {"attempt": attempt})
        r = self._supervisor.state.replicas[replica]
        if r.state is State.TRAINING and r.attempt == attempt and replica in self._away:
            self._lost += self.now - self._away.pop(replica)
            if self._setting.recovery.peers is None:  # they wait with it
                self._lost += (self._running - 1) * (self._setting.healing + self._setting.recovery.connect)

    def clear_ranks(self, r: Replica) -> None:
        for index in range(len(r.hosts)):
            self._tell(self._setting.recovery.clear, Kind.AGENT_CLEARED, r.id, attempt=r.attempt, index=index, port=1)

    def end_step(self, r: Replica, grace: float) -> None:
        self._tell(0.1, Kind.STEP_EXITED, r.id, step=r.step, code=0)

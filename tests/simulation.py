"""A pretended cluster for the real controller: hosts, steps, agents and a training that go their own way.

`tests/world.py` lets one thing happen at a time and asks what the Supervisor does. Here everything takes its time, and
messages are on their way: a `Simulation` is drawn from a seed, with load that makes all of it late, and up to three
faults within a minute, again and again. The controller is slurm_ft's own, with its messages; only its files, processes
and clocks are pretended. The run goes to its end, and two rules are checked at every event:

  - a replica that is said to run has processes that live;
  - no healthy replica is ended for what others did;

and at its end that the log holds each commit once.

`Broken` says which one was broken, and by which history.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

from slurm_ft.agent import aggregator, outbox
from slurm_ft.controller import agents, dispatch, failure_detector, liveness, stopping
from slurm_ft.controller import controller as controllers
from slurm_ft.controller.history import History
from slurm_ft.controller.join_timeout import JoinTimeout
from slurm_ft.core import commits
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.launch.base import Ended
from slurm_ft.paths import RunPaths

START = 1_000_000.0
LONGEST = 4 * 3600.0
"""Seconds of pretended time in which every run must have ended."""
NOTICED = 90.0
"""Seconds within which a replica without processes is to be noticed; while there is a controller."""
FAULTS = ("rank", "rank", "rank", "agent", "host", "cut", "controller", "controller", "disk", "disk", "load", "load",
          "slurm", "hang")  # fmt: skip
MOST_AT_ONCE = 3
SLOWEST = 3.0
"""How much longer training takes under load, at most; all else takes up to 15 times as long."""


class Broken(AssertionError):
    """A rule does not hold."""


@dataclass
class Agent:
    """What slurm_ft.agent.main does, as far as the controller can tell. `ranks` are the attempts of those that live."""

    replica: int
    step: int
    index: int
    host: str
    attempt: int = 0
    to_clear: int = 0
    meet: tuple[str, int] = ("", 0)
    rank: str = ""
    """What its one rank does: '', starts, runs, hangs, waits, writes."""
    begun: bool = True
    lives: bool = True
    left: bool = False
    """In order, with all told to a controller."""
    outbox: Any = None
    aggregator: Any = None
    last_up: float = 0.0
    last_down: float = 0.0

    def __post_init__(self) -> None:
        self.name = f"{self.replica}.{self.index}.{self.step}".encode()


@dataclass
class Step:
    """One step of a replica, and its agents."""

    replica: int
    number: int
    agents: list[Agent]
    pid: int
    over: bool = False
    told: bool = False


@dataclass
class Memory:
    """The log of a run: what is on the disk, and what waits for it."""

    disk: list[Event] = field(default_factory=list)
    waiting: list[Event] = field(default_factory=list)
    full: bool = False
    seen: Callable[[Event], None] = lambda event: None
    backlog: None = None
    stalled: bool = False

    def append(self, event: Event) -> None:
        self.waiting.append(event)
        self.seen(event)

    def flush(self, seconds: float) -> bool:
        if not self.full:
            self.disk += self.waiting
            self.waiting.clear()
        return not self.waiting


class Simulation:
    """One run, drawn from a seed. `events` counts all that has happened in it."""

    def __init__(self, seed: int, longest: float = 3000.0, plan: Sequence[tuple[float, str, int]] = ()) -> None:
        """`longest` is how many seconds it trains at most. `plan` has the faults, each with its time and replica, where
        they are not to be drawn."""
        self.dice = random.Random(seed)
        self.seed, self.plan = seed, plan
        self.now, self.events, self.story = START, 0, list[str]()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self.replicas = self.dice.randint(2, 4)
        self.hosts = self.dice.choice([1, 1, 2])
        self.spares = self.dice.randint(0, 2)
        self.collective = self.dice.random() < 0.7
        self.interval = self.dice.choice([2.0, 10.0, 40.0])
        self.last_step = round(self.dice.uniform(min(100.0, longest), longest) / self.interval)
        self.flaky = {self.dice.randrange(self.replicas): self.dice.choice([0, 3])}  # starts that fail at first
        self.arrivals = JoinTimeout(5.0, 480.0, between=True)
        self.policy = Policy(min_replicas=self.dice.randint(1, self.replicas - 1))
        self.load, self.slurm_away, self.about_to_act = 1.0, False, False
        self.log = Memory()
        self.crash_after: Kind | None = None  # the controller dies once it has logged this event
        self.crashing, self.expected_code = False, 0
        self.steps: dict[int, list[Step]] = {}
        self.agents: dict[bytes, Agent] = {}
        self.dead: set[str] = set()
        self.cut: dict[str, float] = {}
        self.controller: Any = None
        self.gone_since: dict[int, float] = {}
        self.trouble: dict[int, float] = {}  # when something was last done to a replica
        self.committed = 0
        self.quorum: tuple[dict[int, int], int] = {}, 0  # the attempts of its members, and its number
        self.votes: dict[tuple[int, int, int], Agent] = {}  # who told that an attempt of a replica committed a step
        self.arrived: dict[int, float] = {}
        self.alone = dict.fromkeys(range(self.replicas), 0)  # the steps of those that train each for itself, and save

    # --- time ----------------------------------------------------------------------------------------------------

    def after(self, seconds: float, what: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._numbers), what))

    def late(self, least: float, most: float) -> float:
        """A duration between these, longer under load."""
        return self.dice.uniform(least, most) * self.load

    def broken(self, words: str) -> None:
        raise Broken(f"seed {self.seed}, {self.now - START:.1f} s: {words}\n  " + "\n  ".join(self.story[-60:]))

    def tell(self, words: str) -> None:
        self.story.append(f"{self.now - START:8.1f} {words}")

    def run(self) -> int:
        """Let it go to its end; gives the run's exit code."""
        with self._pretended():
            self._begin()
            for t, kind, replica in self.plan:
                self.after(t, lambda kind=kind, replica=replica: self._fault(kind, replica))
            if not self.plan:
                self.after(self.dice.uniform(0, 300), self._strike)
            while self.code is None:
                self.now, _, what = heapq.heappop(self._queue)
                self.events += 1
                if self.now - START > LONGEST:
                    self.broken(f"the run does not end: {self.controller.supervisor.reasons}")
                what()
                self._check_processes()
        self._check_the_end()
        return self.code

    def logged(self, kind: Kind) -> list[Event]:
        return [event for event in self.log.disk + self.log.waiting if event.kind is kind]

    @property
    def code(self) -> int | None:
        return None if self.controller is None else self.controller.supervisor.state.ended

    @contextmanager
    def _pretended(self) -> Iterator[None]:
        clock = SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.now)
        quiet = SimpleNamespace(post=lambda *_: None)
        with (
            mock.patch.multiple(
                controllers,
                Tasks=lambda: SimpleNamespace(spawn=lambda coroutine: coroutine.close()),
                Clock=lambda: lambda: self.now,
                EventLog=lambda path: None,
                EventWriter=lambda log: self.log,
                IOThread=lambda name: quiet,
                Steps=lambda *_: self,
                SpareWatch=mock.Mock(),
                ReturnWatch=mock.Mock(),
                Keepers=mock.Mock(),
                Injector=mock.Mock(),
            ),
            mock.patch.object(agents, "time", clock),
            mock.patch.object(dispatch, "time", clock),
            mock.patch.object(failure_detector, "time", clock),
            mock.patch.object(liveness, "time", clock),
            mock.patch.object(stopping, "time", clock),
            mock.patch.object(outbox, "time", clock),
            mock.patch.object(aggregator, "time", clock),
            mock.patch.object(aggregator, "UNBATCHED_COMMITS", 3),
        ):
            yield

    # --- the controller ------------------------------------------------------------------------------------------

    def _new_controller(self) -> Any:
        spec = RunSpec("run", ReplicaSpec(("true",), self.hosts), self.replicas, self.spares, policy=self.policy)
        self.log.seen = self._recorded
        made = controllers.Controller(RunPaths("/nowhere"), spec, mock.Mock(), self, "session")  # type: ignore[arg-type]
        return made

    def _begin(self) -> None:
        self.controller = self._new_controller()
        self.controller.startup.restore(History())
        names = [f"node{number}" for number in range(self.replicas * self.hosts + self.spares)]
        self.controller.startup.start_session(History(), names, "7", "head")
        self._tick(self.controller)

    def _tick(self, mine: Any) -> None:
        if self.controller is mine:
            mine.scan_replicas(self.now)
            mine.check_timers(self.now)
            for host, about in mine.supervisor.state.lost.items():
                if about.away and self.now - about.t > 30.0 and host not in self.dead and host not in self.cut:
                    mine.supervisor.record(Kind.HOST_RETURNED, host=host)
            self._act()
            self.after(1.0, lambda: self._tick(mine))

    def _act(self) -> None:
        self.about_to_act = False
        if self.controller is not None and self.code is None:
            self.controller.supervisor.act()
            self.controller.survivors.notify()
            if self.crashing:
                self.crashing = False
                self.log.flush(0.0)
                self._crash()
            elif not self.log.full and self.dice.random() < 0.9:
                self.log.flush(0.0)

    def _crash(self) -> None:
        """The controller dies, with what is not on the disk; the head starts another one."""
        if self.controller is None:
            return
        self.tell(f"the controller dies, {len(self.log.waiting)} events are lost")
        self.controller = None
        for agent in self.votes.values() if self.log.waiting else ():
            agent.left = False  # nobody is left who could tell it again
        self.log.waiting.clear()
        self.gone_since.clear()
        self.after(self.late(0.3, 2.0), self._come_back)

    def _come_back(self) -> None:
        if self.controller is not None:
            return
        history = History()
        for event in self.log.disk:
            history.observe(event)
        mine = self._new_controller()
        if not mine.startup.restore(history):
            self.broken("a controller finds no run")
        self.controller = mine
        mine.startup.adopt_steps()
        self._tick(mine)

    # --- Steps, as the controller calls them ---------------------------------------------------------------------

    def launch(self, replica: Replica, number: int) -> tuple[int, str]:
        agents = [Agent(replica.id, number, index, host) for index, host in enumerate(replica.hosts)]
        step = Step(replica.id, number, agents, pid=next(self._numbers) + 1)
        self.steps.setdefault(replica.id, []).append(step)
        self.agents |= {agent.name: agent for agent in agents}
        self.tell(f"step {replica.id}.{number} on {','.join(replica.hosts)}")
        if self.slurm_away:
            for agent in agents:
                agent.lives = False
            ended = Ended(97, "srun exited with code 97: srun: error: Unable to contact slurm controller", True)
            self.after(self.late(1.0, 3.0), lambda: self._exited(step, ended))
        elif not self.dead.isdisjoint(replica.hosts):
            for agent in agents:
                agent.lives = False
            ended = Ended(97, "srun exited with code 97: srun: error: Requested node configuration is not available")
            self.after(self.late(0.1, 1.0), lambda: self._exited(step, ended))
        else:
            for agent in agents:
                agent.outbox = outbox.Outbox(lambda message, agent=agent: self._up(agent, message))
                self.after(self.late(0.5, 3.0), lambda agent=agent: self._come_up(agent))
        return step.pid, ""

    def adopt(self, replica: Replica, pid: int) -> None:
        for step in self.steps.get(replica.id, ()):
            if step.pid == pid and step.over:
                step.told = False
                self.after(0.0, lambda step=step: self._exited(step, Ended(None, "the step ended")))
                return

    def end(self, replica: Replica, grace: float, lost: Callable[[], list[bool]]) -> None:
        told = self.controller.peers.send_to_replica(replica, {"type": "shutdown", "grace": grace})
        for step in self.steps[replica.id]:
            if step.number == replica.step:
                self.after(grace + 20.0 if told else self.late(0.1, 1.0), lambda step=step: self._kill(step))

    def mark_agents_exited(self, replica: int, step: int) -> None:
        pass

    def _kill(self, step: Step, what: str = "the step was ended") -> None:
        if not step.over:
            for agent in step.agents:
                agent.lives, agent.rank = False, ""
            self.after(self.late(0.01, 0.5), lambda: self._exited(step, Ended(137, what)))

    def _exited(self, step: Step, ended: Ended) -> None:
        step.over = True
        if self.controller is not None and not step.told:
            step.told = True
            self.controller.failures.on_step_exit(step.replica, step.number, ended)
            self._act()

    # --- the network ---------------------------------------------------------------------------------------------

    endpoint = "tcp://head:1"

    def _delay(self) -> float:
        return min(self.late(0.0005, 0.05), 4.0)

    def send(self, name: bytes, message: dict[str, Any]) -> None:
        """A message of the controller to an agent."""
        agent = self.agents.get(name)  # nobody, for one that has not called yet
        if agent is not None and agent.lives and agent.host not in self.cut and not self.crashing:
            agent.last_down = max(agent.last_down + 1e-6, self.now + self._delay())
            self.after(agent.last_down - self.now, lambda: self._obey(agent, message))

    def _up(self, agent: Agent, message: dict[str, Any]) -> None:
        """A message of an agent to whatever controller is there when it comes."""
        if agent.host in self.cut or agent.host in self.dead:
            return
        agent.last_up = max(agent.last_up + 1e-6, self.now + self._delay())
        self.after(agent.last_up - self.now, lambda: self._heard(agent, message))

    def _heard(self, agent: Agent, message: dict[str, Any]) -> None:
        if self.controller is not None and self.code is None:
            before = self.controller.supervisor.state
            self.controller.dispatcher.dispatch(agent.name, message)
            if self.controller.supervisor.state is not before and not self.about_to_act:
                self.about_to_act = True  # what comes until then is heard before
                self.after(self.dice.choice([0.0, 0.001, 0.01]), self._act)

    # --- the agents ----------------------------------------------------------------------------------------------

    def _come_up(self, agent: Agent) -> None:
        self._hello(agent)
        self._live(agent)

    def _hello(self, agent: Agent) -> None:
        if agent.lives:
            names = {"replica": agent.replica, "step": agent.step, "index": agent.index, "host": agent.host}
            port = 20_000 + self.dice.randrange(9999)
            more = {"attempt": agent.attempt, "meet": agent.meet, "first": agent.outbox.first}
            self._up(agent, {"type": "hello", **names, "address": agent.host, "port": port, **more})

    def _live(self, agent: Agent) -> None:
        if agent.lives and agent.host not in self.dead:
            ranks = None if not agent.begun else int(agent.rank != "")
            agent.outbox.flush()
            told = {"attempt": agent.attempt, "told": agent.outbox.last, "ranks": ranks}
            told["waits"] = int(agent.replica in self.arrived and agent.rank == "runs")
            self._up(agent, {"type": "alive", **told})
            self.after(min(self.late(0.9, 1.1), 3.0), lambda: self._live(agent))

    def _obey(self, agent: Agent, message: dict[str, Any]) -> None:
        if not agent.lives or agent.host in self.dead:
            return
        kind = message["type"]
        if kind == "alive":
            agent.outbox.acknowledge(int(message.get("got", 0)))
        elif kind == "who":
            self._hello(agent)
            agent.outbox.resend()
        elif kind == "start" and message["attempt"] > agent.attempt:
            agent.attempt, agent.begun, agent.rank = message["attempt"], False, ""
            agent.meet = message["first_host"], message["port"]
            agent.aggregator = aggregator.ReportAggregator(agent.attempt, agent.outbox.send, agent.outbox.add_commits)
            self.after(self.late(0.01, 0.2), lambda attempt=agent.attempt: self._begin_ranks(agent, attempt))
        elif kind == "clear":
            agent.to_clear = max(agent.to_clear, message["attempt"])
            if message["attempt"] >= agent.attempt:
                self.after(self.late(0.01, 1.0), lambda: self._cleared(agent, message["attempt"]))
        elif kind == "shutdown":
            self.after(self.late(0.1, 1.0), lambda: self._leave(agent))
        elif kind == "save":
            data = {"id": message["id"], "attempt": agent.attempt, "index": agent.index, "able": [], "signalled": []}
            agent.outbox.send({"type": "save_asked", **data})

    def _begin_ranks(self, agent: Agent, attempt: int) -> None:
        if agent.lives and attempt == agent.attempt:
            agent.begun = True
            if agent.to_clear < attempt:
                agent.rank = "starts"
                self.after(self.late(0.5, 8.0), lambda: self._train(agent, attempt))

    def _cleared(self, agent: Agent, attempt: int) -> None:
        if agent.lives and attempt >= agent.attempt:
            agent.rank = ""
            port = 20_000 + self.dice.randrange(9999)
            agent.outbox.send({"type": "cleared", "attempt": attempt, "index": agent.index, "port": port})

    def _leave(self, agent: Agent) -> None:
        if agent.lives:
            self._up(agent, {"type": "leaving", "code": 0})
            agent.lives, agent.rank, agent.left = False, "", self.controller is not None
            step = self._step_of(agent)
            if not any(other.lives for other in step.agents):
                self.after(self.late(0.01, 0.5), lambda: self._exited(step, Ended(0, "the step exited with code 0")))

    def _step_of(self, agent: Agent) -> Step:
        return next(step for step in self.steps[agent.replica] if step.number == agent.step)

    # --- the training --------------------------------------------------------------------------------------------

    def _whole(self, replica: int) -> Step | None:
        """The step of a replica all of whose ranks live and are of one attempt."""
        for step in reversed(self.steps.get(replica, ())):
            if all(a.lives and a.rank and a.host not in self.dead for a in step.agents):
                return step if len({agent.attempt for agent in step.agents}) == 1 else None
        return None

    def _train(self, agent: Agent, attempt: int) -> None:
        """A rank has done its imports. The replica goes on once all its ranks have."""
        if agent.lives and agent.attempt == attempt and agent.rank == "starts":
            if agent.index == 0 and self.flaky.get(agent.replica):
                self.flaky[agent.replica] -= 1
                self.trouble[agent.replica] = self.now
                self._fail(agent, "exited with code 1", code=1)
                return
            agent.rank = "runs"
            step = self._step_of(agent)
            if all(a.rank == "runs" and a.attempt == attempt for a in step.agents):
                if self.collective:
                    self._say(step, {"type": "member", "id": f"{agent.replica}:{attempt}", "timeouts": {}})
                self._say(step, {"type": "phase", "phase": "train"})
                self._work(step, attempt)

    def _say(self, step: Step, news: dict[str, Any]) -> None:
        first = step.agents[0]
        first.outbox.send({"attempt": first.attempt, "rank": 0, "age": 0.0, **news})

    def _work(self, step: Step, attempt: int) -> None:
        seconds = self.dice.uniform(0.9, 1.3) * min(self.load, SLOWEST) * self.interval
        for part in (0.3, 0.6, 0.9):
            self.after(part * seconds, lambda part=part: self._get_on(step, attempt, part))
        self.after(seconds, lambda: self._worked(step, attempt))

    def _runs(self, step: Step, attempt: int) -> bool:
        return all(a.lives and a.rank == "runs" and a.attempt == attempt for a in step.agents)

    def _get_on(self, step: Step, attempt: int, part: float) -> None:
        if self._runs(step, attempt):
            done = round(10 * ((self.committed if self.collective else self.alone[step.replica]) + part))
            self._up(step.agents[0], {"type": "progress", "attempt": attempt, "rank": 0, "step": done})

    def _worked(self, step: Step, attempt: int) -> None:
        """An interval of training is done: synchronise, or go on alone."""
        if not self._runs(step, attempt):
            return
        replica = step.replica
        if self.collective:
            self.arrived[replica] = self.now
            self._draw()
            self.after(self.arrivals.seconds + 1e-3, self._draw)
            return
        self.alone[replica] += 1
        first = step.agents[0]
        self._up(first, {"type": "progress", "attempt": attempt, "rank": 0, "step": 10 * self.alone[replica]})
        self._go_on(step, attempt, self.alone[replica] >= self.last_step)

    def _member(self, replica: int) -> Step | None:
        """Returns the step of a replica that can join a quorum."""
        return self._whole(replica)

    def _vote(self, members: dict[int, Step]) -> None:
        """Called before each commit."""

    def _draw(self) -> None:
        """torchft's Lighthouse: a quorum of all who live, or of who is there after the join time-out."""
        there = {
            r: step for r in self.arrived if (step := self._member(r)) and self._runs(step, step.agents[0].attempt)
        }
        self.arrived = {r: t for r, t in self.arrived.items() if r in there}
        living = [r for r in range(self.replicas) if (s := self._member(r)) and all(a.rank == "runs" for a in s.agents)]
        waited = self.now - min(self.arrived.values(), default=self.now)
        in_time = all(r in there for r in living) or waited >= self.arrivals.seconds
        if not there or not in_time or len(there) < self.policy.min_replicas or 2 * len(there) <= len(living):
            return
        for late in set(living) - set(there):
            if self.now - self.trouble.get(late, 0.0) > 600.0:
                self.broken(f"replica {late} lives and is late, and the others go on without it after {waited:.0f} s")
        self.arrived.clear()
        self._vote(there)
        self.committed += 1
        members = {replica: step.agents[0].attempt for replica, step in there.items()}
        if self.quorum[0] != members:
            self.quorum = members, self.quorum[1] + 1
        for replica, step in there.items():
            first, common = step.agents[0], {"step": self.committed, "quorum_id": self.quorum[1], "m": self.now}
            first.aggregator.handle_packet(0, {"type": "quorum", **common})
            first.aggregator.handle_packet(0, {"type": "progress", "step": 10 * self.committed})
            first.aggregator.handle_packet(0, {"type": "commit", "committed": True, **common})
            self.votes[replica, first.attempt, self.committed] = first
            self._go_on(step, first.attempt, self.committed >= self.last_step)

    def _go_on(self, step: Step, attempt: int, finished: bool) -> None:
        if not finished:
            self._work(step, attempt)
            return
        writes = self.dice.random() < 0.5
        if writes:
            self._say(step, {"type": "phase", "phase": "checkpoint"})
        self.after(self.late(5.0, 60.0) if writes else self.late(0.1, 2.0), lambda: self._finish(step, attempt))

    def _finish(self, step: Step, attempt: int) -> None:
        if self._runs(step, attempt):
            for agent in step.agents:
                agent.rank = ""
                agent.outbox.send({"type": "rank_done", "attempt": attempt, "rank": agent.index})

    # --- faults --------------------------------------------------------------------------------------------------

    def _strike(self) -> None:
        """Some faults at once or soon after each other, and again when the run has had time to get over them."""
        within, victim = self.dice.choice([0.0, 3.0, 30.0]), self.dice.randrange(self.replicas)
        for _ in range(self.dice.randint(1, MOST_AT_ONCE)):
            kind, replica = self.dice.choice(FAULTS), self.dice.choice([victim, self.dice.randrange(self.replicas)])
            self.after(within * self.dice.random(), lambda kind=kind, replica=replica: self._fault(kind, replica))
        self.after(self.dice.uniform(700.0, 1500.0), self._strike)

    def _fault(self, kind: str, replica: int) -> None:
        step = self.steps.get(replica, [None])[-1]
        agents = [agent for agent in step.agents if agent.lives] if step else []
        agent = self.dice.choice(agents) if agents else None
        self.tell(f"fault: {kind} {'' if agent is None else agent.host + ' of replica ' + str(replica)}")
        if kind == "controller":
            self._crash()
        elif kind == "stop":
            self.expected_code = 143
            self.controller.stopper.stop("it got SIGTERM", self.expected_code)
        elif kind == "disk":
            self.log.full = True
            self.after(self.dice.uniform(5.0, 120.0), lambda: self._fault("free", replica))
            self.after(self.dice.uniform(1.0, 150.0), self._crash)
        elif kind in ("full", "free"):
            self.log.full = kind == "full"
        elif kind == "load":
            self.load = self.dice.uniform(2.0, 15.0)
            self.after(self.dice.uniform(10.0, 300.0), lambda: setattr(self, "load", 1.0))
        elif kind == "slurm":
            self.slurm_away = True
            self.after(self.dice.uniform(5.0, 200.0), lambda: setattr(self, "slurm_away", False))
        elif agent is not None and step is not None:
            self.trouble[replica] = self.now
            self._hurt(kind, agent, step)

    def _fail(self, agent: Agent, words: str, **how: Any) -> None:
        agent.rank = ""
        news = {"type": "rank_failed", "attempt": agent.attempt, "rank": agent.index, "host": agent.host, "age": 0.0}
        agent.outbox.send({**news, "what": f"rank {agent.index} {words}", **how})

    def _hurt(self, kind: str, agent: Agent, step: Step) -> None:
        if kind == "rank" and agent.rank:
            self._fail(agent, "was killed by SIGKILL", signal="SIGKILL")
        elif kind == "hang" and agent.rank == "runs":
            agent.rank = "hangs"
        elif kind == "agent":
            self._kill(step, f"srun exited with code 137: srun: error: {agent.host}: task {agent.index}: Killed")
        elif kind == "freeze":  # It sends nothing more, but its step does not exit.
            agent.lives, agent.rank = False, ""
        elif kind == "cut":
            self.cut[agent.host] = self.now
            self.after(self.dice.choice([3.0, 60.0]), lambda: self.cut.pop(agent.host, None))
        elif kind == "host" and len(self.dead) < self.spares:
            self.dead.add(agent.host)
            agent.lives, agent.rank = False, ""
            words = f"srun exited with code 0: srun: error: Node failure on {agent.host}"
            self.after(self.dice.uniform(20.0, 60.0), lambda: self._kill(step, words))

    # --- the rules -----------------------------------------------------------------------------------------------

    def _check_processes(self) -> None:
        """A replica that is said to run has processes that live."""
        if self.controller is None:
            return
        for replica in self.controller.supervisor.state.replicas:
            steps = self.steps.get(replica.id)
            lives = steps and all(a.rank or a.index in replica.done_ranks or not a.begun for a in steps[-1].agents)
            if replica.state not in RANKS_RUN or lives:
                self.gone_since.pop(replica.id, None)
            elif self.now - self.gone_since.setdefault(replica.id, self.now) > NOTICED:
                self.broken(f"replica {replica.id} is {replica.state} and has no process")

    def _recorded(self, event: Event) -> None:
        self._note(event)
        self._check_healthy(event)

    def _note(self, event: Event) -> None:
        self.arrivals.observe(event)
        if event.kind is self.crash_after:
            self.crash_after, self.crashing = None, True  # and the commands that follow from it are lost
        if event.kind not in (Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.QUORUM, Kind.PHASE, Kind.SAVE_ASKED):
            self.tell(f"{event.kind} {'' if event.replica is None else event.replica} {_short(event)}")

    def _check_healthy(self, event: Event) -> None:
        """No healthy replica is ended for what others did."""
        ends = event.kind is Kind.CLEARING or (event.kind is Kind.STEP_ENDING and event.data["then"] != "DONE")
        if not ends or event.replica is None or self.controller is None:
            return
        state = self.controller.supervisor.state
        replica, step = state.replicas[event.replica], self._whole(event.replica)
        well = step is not None and all(a.rank in ("runs", "starts") for a in step.agents)
        left_alone = self.now - self.trouble.get(event.replica, 0.0) > 2 * NOTICED + self.policy.hang_after * 4
        if not well or not left_alone or state.stop:
            return
        if state.collective and state.first_done is not None and self.committed >= self.last_step:
            if (replica.id, replica.attempt, self.last_step) not in self.votes:
                return
            self.broken(f"replica {replica.id} had a part in the end, and is ended: {event.data.get('why')}")
        self.broken(f"replica {replica.id} is healthy and is ended: {event.data.get('why')}")

    def _check_the_end(self) -> None:
        told = Counter[tuple[int | None, int, int]]()
        for event in commits.expand(self.log.disk + self.log.waiting):
            if event.kind is Kind.COMMIT:
                told[event.replica, event.data["attempt"], event.data["step"]] += 1
        if twice := [vote for vote, count in told.items() if count > 1 or vote not in self.votes]:
            self.broken(f"commits are in the log that were not made, or twice: {twice[:3]}")
        if lost := [vote for vote, agent in self.votes.items() if agent.left and vote not in told]:
            self.broken(f"commits are not in the log: {lost[:3]}")
        why = (self.log.disk + self.log.waiting)[-1].data["why"]
        writer_was_hit = "did not write the last checkpoint" in why and self.trouble
        if self.code != self.expected_code and not writer_was_hit:
            self.broken(f"the run ended with exit code {self.code}: {why}")


def _short(event: Event) -> str:
    names = ("step", "attempt", "host", "what", "why", "then", "bad", "spare", "code", "rung")
    return " ".join(f"{name}={event.data[name]}" for name in names if event.data.get(name) not in (None, ""))

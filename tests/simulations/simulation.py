"""A discrete-event simulation of nodes, job steps, agents and training, for the real controller.

Unlike in tests/support/world.py, actions and messages take time. The seed determines the size of the run, periods of
load, and repeated bursts of up to three faults. Only the controller's files, processes and clocks are simulated. The
invariants are:

- a replica that is recorded as running has live processes;
- no healthy replica is stopped because of another replica;
- at the end, the log contains each commit exactly once.

A violation raises `Broken` with a trace of the recent events.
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
from slurm_ft.controller import agents, dispatch, startup, stopping
from slurm_ft.controller import controller as controllers
from slurm_ft.controller.detect import failure_detector, liveness
from slurm_ft.controller.history import History
from slurm_ft.controller.lighthouse.join_timeout import JoinTimeout
from slurm_ft.core import commits
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.results import NO_RESULT
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica
from slurm_ft.launch.base import Ended
from slurm_ft.run_folder.paths import RunPaths

START = 1_000_000.0
TIME_LIMIT = 4 * 3600.0
"""Simulated seconds within which every run must end."""
DETECTION_LIMIT = 90.0
"""Seconds within which a running controller must notice a replica without processes."""
FAULTS = ("rank", "rank", "rank", "agent", "host", "cut", "controller", "controller", "disk", "disk", "load", "load",
          "slurm", "hang")  # fmt: skip
MAX_BURST = 3
MAX_SLOWDOWN = 3.0
"""The largest slowdown of training under load. Everything else slows down by up to 15 times."""


class Broken(AssertionError):
    """An invariant is violated."""


@dataclass
class Agent:
    """A model of an agent with one rank."""

    replica: int
    step: int
    index: int
    host: str
    attempt: int = 0
    to_clear: int = 0
    meet: tuple[str, int] = ("", 0)
    rank: str = ""
    """The state of the rank: '' (none), starts, runs or hangs."""
    begun: bool = True
    alive: bool = True
    left: bool = False
    """Whether the agent exited cleanly after delivering all its messages."""
    outbox: Any = None
    aggregator: Any = None
    last_up: float = 0.0
    last_down: float = 0.0

    def __post_init__(self) -> None:
        self.name = f"{self.replica}.{self.index}.{self.step}".encode()


@dataclass
class Step:
    """A job step and its agents."""

    replica: int
    number: int
    agents: list[Agent]
    pid: int
    over: bool = False
    reported: bool = False


@dataclass
class MemoryLog:
    """An in-memory event log, with written and pending events."""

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
    """One simulated run. `events` counts the simulation events so far."""

    def __init__(self, seed: int, longest: float = 3000.0, plan: Sequence[tuple[float, str, int]] = ()) -> None:
        """`longest` limits the training time in seconds. `plan` replaces the random faults with a list of (time, fault,
        replica)."""
        self.rng = random.Random(seed)
        self.seed = seed
        self.plan = plan
        self.now = START
        self.events = 0
        self.history = list[str]()
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()
        self.replicas = self.rng.randint(2, 4)
        self.hosts = self.rng.choice([1, 1, 2])
        self.spares = self.rng.randint(0, 2)
        self.collective = self.rng.random() < 0.7
        self.interval = self.rng.choice([2.0, 10.0, 40.0])
        self.last_step = round(self.rng.uniform(min(100.0, longest), longest) / self.interval)
        self.flaky = {self.rng.randrange(self.replicas): self.rng.choice([0, 3])}  # starts that fail at first
        self.arrivals = JoinTimeout(5.0, 480.0, between=True)
        self.policy = Policy(min_replicas=self.rng.randint(1, self.replicas - 1))
        self.load = 1.0
        self.slurm_away = False
        self.about_to_act = False
        self.log = MemoryLog()
        self.crash_after: Kind | None = None  # the controller dies once it has logged this event
        self.crashing = False
        self.expected_code = 0
        self.steps: dict[int, list[Step]] = {}
        self.agents: dict[bytes, Agent] = {}
        self.dead: set[str] = set()
        self.cut: dict[str, float] = {}
        self.controller: Any = None
        self.gone_since: dict[int, float] = {}
        self.last_fault: dict[int, float] = {}  # the time of each replica's last fault
        self.committed = 0
        self.quorum: tuple[dict[int, int], int] = {}, 0  # (attempts of the members, quorum ID)
        self.votes: dict[tuple[int, int, int], Agent] = {}  # the reporting agent, by (replica, attempt, sync step)
        self.arrived: dict[int, float] = {}
        self.alone = dict.fromkeys(range(self.replicas), 0)  # checkpointed steps of independent replicas

    # --- time ----------------------------------------------------------------------------------------------------

    def after(self, seconds: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._numbers), callback))

    def duration(self, low: float, high: float) -> float:
        """Returns a random duration in this range, multiplied by the load."""
        return self.rng.uniform(low, high) * self.load

    def broken(self, text: str) -> None:
        raise Broken(f"seed {self.seed}, {self.now - START:.1f} s: {text}\n  " + "\n  ".join(self.history[-60:]))

    def trace(self, text: str) -> None:
        self.history.append(f"{self.now - START:8.1f} {text}")

    def run(self) -> int:
        """Simulates the whole run and returns its exit code."""
        with self._patched():
            self._begin()
            for t, kind, replica in self.plan:
                self.after(t, lambda kind=kind, replica=replica: self._fault(kind, replica))
            if not self.plan:
                self.after(self.rng.uniform(0, 300), self._schedule_burst)
            while self.code is None:
                self.now, _, callback = heapq.heappop(self._queue)
                self.events += 1
                if self.now - START > TIME_LIMIT:
                    self.broken(f"the run does not end: {self.controller.supervisor.reasons}")
                callback()
                self._check_processes()
        self._check_the_end()
        return self.code

    def logged(self, kind: Kind) -> list[Event]:
        return [event for event in self.log.disk + self.log.waiting if event.kind is kind]

    @property
    def code(self) -> int | None:
        return None if self.controller is None else self.controller.supervisor.state.ended

    @contextmanager
    def _patched(self) -> Iterator[None]:
        clock = SimpleNamespace(monotonic=lambda: self.now, time=lambda: self.now)
        quiet = SimpleNamespace(post=lambda *_: None)
        with (
            mock.patch.multiple(
                controllers,
                Tasks=lambda on_error: SimpleNamespace(spawn=lambda coroutine: coroutine.close()),
                Clock=lambda: lambda: self.now,
                EventLog=lambda path: None,
                EventWriter=lambda log: self.log,
                IOThread=lambda name: quiet,
                Steps=lambda *_: self,
                SpareWatch=mock.Mock(),
                ReturnWatch=mock.Mock(),
                Keepers=mock.Mock(),
                LastWrite=mock.Mock(),  # it would hold the end until a task has run
                Injector=mock.Mock(),
            ),
            mock.patch.object(startup, "backend_of", return_value=mock.Mock(uses_slurm=False)),  # no tests of pairs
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
        controller = controllers.Controller(RunPaths("/nowhere"), spec, mock.Mock(), self, "session")  # type: ignore[arg-type]
        return controller

    def _begin(self) -> None:
        self.controller = self._new_controller()
        self.controller.startup.restore(History())
        names = [f"node{number}" for number in range(self.replicas * self.hosts + self.spares)]
        self.controller.startup.start_session(History(), names, "7", "head")
        self._tick(self.controller)

    def _tick(self, controller: Any) -> None:
        if self.controller is controller:
            controller.scan_replicas(self.now)
            controller.check_timers(self.now)
            for host, lost in controller.supervisor.state.lost.items():
                if lost.away and self.now - lost.t > 30.0 and host not in self.dead and host not in self.cut:
                    controller.supervisor.record(Kind.HOST_RETURNED, host=host)
            self._act()
            self.after(1.0, lambda: self._tick(controller))

    def _act(self) -> None:
        self.about_to_act = False
        if self.controller is not None and self.code is None:
            self.controller.supervisor.act()
            self.controller.survivors.notify()
            if self.crashing:
                self.crashing = False
                self.log.flush(0.0)
                self._crash()
            elif not self.log.full and self.rng.random() < 0.9:
                self.log.flush(0.0)

    def _crash(self) -> None:
        """Crashes the controller, losing unwritten events, and schedules its restart."""
        if self.controller is None:
            return
        self.trace(f"the controller dies, {len(self.log.waiting)} events are lost")
        self.controller = None
        for agent in self.votes.values() if self.log.waiting else ():
            agent.left = False  # an agent that has exited cannot resend its commits
        self.log.waiting.clear()
        self.gone_since.clear()
        self.after(self.duration(0.3, 2.0), self._restart_controller)

    def _restart_controller(self) -> None:
        if self.controller is not None:
            return
        history = History()
        for event in self.log.disk:
            history.observe(event)
        controller = self._new_controller()
        if not controller.startup.restore(history):
            self.broken("a controller finds no run")
        self.controller = controller
        controller.startup.adopt_steps()
        self._tick(controller)

    # --- Steps, as the controller calls them ---------------------------------------------------------------------

    def hold_reason(self) -> str | None:
        return None

    def launch(self, replica: Replica, number: int) -> tuple[int, str]:
        agents = [Agent(replica.id, number, index, host) for index, host in enumerate(replica.hosts)]
        step = Step(replica.id, number, agents, pid=next(self._numbers) + 1)
        self.steps.setdefault(replica.id, []).append(step)
        self.agents |= {agent.name: agent for agent in agents}
        self.trace(f"step {replica.id}.{number} on {','.join(replica.hosts)}")
        if self.slurm_away:
            for agent in agents:
                agent.alive = False
            ended = Ended(97, "srun exited with code 97: srun: error: Unable to contact slurm controller", True)
            self.after(self.duration(1.0, 3.0), lambda: self._exited(step, ended))
        elif not self.dead.isdisjoint(replica.hosts):
            for agent in agents:
                agent.alive = False
            ended = Ended(97, "srun exited with code 97: srun: error: Requested node configuration is not available")
            self.after(self.duration(0.1, 1.0), lambda: self._exited(step, ended))
        else:
            for agent in agents:
                agent.outbox = outbox.Outbox(lambda message, agent=agent: self._send_to_controller(agent, message))
                self.after(self.duration(0.5, 3.0), lambda agent=agent: self._start_agent(agent))
        return step.pid, ""

    def adopt(self, replica: Replica, pid: int) -> None:
        for step in self.steps.get(replica.id, ()):
            if step.pid == pid and step.over:
                step.reported = False
                self.after(0.0, lambda step=step: self._exited(step, Ended(None, "the step ended")))
                return

    def end(self, replica: Replica, grace: float, lost: Callable[[], list[bool]]) -> None:
        sent = self.controller.agents.send_to_replica(replica, {"type": "shutdown", "grace": grace})
        for step in self.steps[replica.id]:
            if step.number == replica.step:
                self.after(grace + 20.0 if sent else self.duration(0.1, 1.0), lambda step=step: self._kill(step))

    def mark_agents_exited(self, replica: int, step: int) -> None:
        pass

    def _kill(self, step: Step, what: str = "the step was ended") -> None:
        if not step.over:
            for agent in step.agents:
                agent.alive = False
                agent.rank = ""
            self.after(self.duration(0.01, 0.5), lambda: self._exited(step, Ended(137, what)))

    def _exited(self, step: Step, ended: Ended) -> None:
        step.over = True
        if self.controller is not None and not step.reported:
            step.reported = True
            self.controller.failures.on_step_exit(step.replica, step.number, ended)
            self._act()

    # --- the network ---------------------------------------------------------------------------------------------

    endpoint = "tcp://head:1"

    def _delay(self) -> float:
        return min(self.duration(0.0005, 0.05), 4.0)

    def send(self, name: bytes, message: dict[str, Any]) -> None:
        """Sends a message from the controller to an agent."""
        agent = self.agents.get(name)  # None if it has not connected yet
        if agent is not None and agent.alive and agent.host not in self.cut and not self.crashing:
            agent.last_down = max(agent.last_down + 1e-6, self.now + self._delay())
            self.after(agent.last_down - self.now, lambda: self._handle_command(agent, message))

    def _send_to_controller(self, agent: Agent, message: dict[str, Any]) -> None:
        """Sends a message from an agent to the controller that is running when it arrives."""
        if agent.host in self.cut or agent.host in self.dead:
            return
        agent.last_up = max(agent.last_up + 1e-6, self.now + self._delay())
        self.after(agent.last_up - self.now, lambda: self._deliver(agent, message))

    def _deliver(self, agent: Agent, message: dict[str, Any]) -> None:
        if self.controller is not None and self.code is None:
            before = self.controller.supervisor.state
            self.controller.dispatcher.dispatch(agent.name, message)
            if self.controller.supervisor.state is not before and not self.about_to_act:
                self.about_to_act = True  # messages that arrive meanwhile are handled first
                self.after(self.rng.choice([0.0, 0.001, 0.01]), self._act)

    # --- the agents ----------------------------------------------------------------------------------------------

    def _start_agent(self, agent: Agent) -> None:
        self._hello(agent)
        self._heartbeat(agent)

    def _hello(self, agent: Agent) -> None:
        if agent.alive:
            names = {"replica": agent.replica, "step": agent.step, "index": agent.index, "host": agent.host}
            port = 20_000 + self.rng.randrange(9999)
            more = {"attempt": agent.attempt, "meet": agent.meet, "first": agent.outbox.first}
            self._send_to_controller(agent, {"type": "hello", **names, "address": agent.host, "port": port, **more})

    def _heartbeat(self, agent: Agent) -> None:
        if agent.alive and agent.host not in self.dead:
            ranks = None if not agent.begun else int(agent.rank != "")
            agent.outbox.flush()
            status = {"attempt": agent.attempt, "told": agent.outbox.last, "ranks": ranks}
            status["waits"] = int(agent.replica in self.arrived and agent.rank == "runs")
            self._send_to_controller(agent, {"type": "alive", **status})
            self.after(min(self.duration(0.9, 1.1), 3.0), lambda: self._heartbeat(agent))

    def _handle_command(self, agent: Agent, message: dict[str, Any]) -> None:
        if not agent.alive or agent.host in self.dead:
            return
        kind = message["type"]
        if kind == "alive":
            agent.outbox.acknowledge(int(message.get("got", 0)))
        elif kind == "who":
            self._hello(agent)
            agent.outbox.resend()
        elif kind == "start" and message["attempt"] > agent.attempt:
            agent.attempt = message["attempt"]
            agent.begun = False
            agent.rank = ""
            agent.meet = message["first_host"], message["port"]
            agent.aggregator = aggregator.ReportAggregator(agent.attempt, agent.outbox.send, agent.outbox.add_commits)
            self.after(self.duration(0.01, 0.2), lambda attempt=agent.attempt: self._begin_ranks(agent, attempt))
        elif kind == "clear":
            agent.to_clear = max(agent.to_clear, message["attempt"])
            if message["attempt"] >= agent.attempt:
                self.after(self.duration(0.01, 1.0), lambda: self._cleared(agent, message["attempt"]))
        elif kind == "shutdown":
            self.after(self.duration(0.1, 1.0), lambda: self._leave(agent))
        elif kind == "save":
            data = {"id": message["id"], "attempt": agent.attempt, "index": agent.index, "able": [], "signalled": []}
            agent.outbox.send({"type": "save_asked", **data})

    def _begin_ranks(self, agent: Agent, attempt: int) -> None:
        if agent.alive and attempt == agent.attempt:
            agent.begun = True
            if agent.to_clear < attempt:
                agent.rank = "starts"
                self.after(self.duration(0.5, 8.0), lambda: self._train(agent, attempt))

    def _cleared(self, agent: Agent, attempt: int) -> None:
        if agent.alive and attempt >= agent.attempt:
            agent.rank = ""
            port = 20_000 + self.rng.randrange(9999)
            agent.outbox.send({"type": "cleared", "attempt": attempt, "index": agent.index, "port": port})

    def _leave(self, agent: Agent) -> None:
        if agent.alive:
            agent.outbox.flush()
            self._send_to_controller(agent, {"type": "leaving", "code": 0})
            agent.alive = False
            agent.rank = ""
            agent.left = self.controller is not None
            step = self._step_of(agent)
            if not any(other.alive for other in step.agents):
                self.after(
                    self.duration(0.01, 0.5), lambda: self._exited(step, Ended(0, "the step exited with code 0"))
                )

    def _step_of(self, agent: Agent) -> Step:
        return next(step for step in self.steps[agent.replica] if step.number == agent.step)

    # --- the training --------------------------------------------------------------------------------------------

    def _intact_step(self, replica: int) -> Step | None:
        """Returns the replica's job step if all its ranks are alive and in the same attempt."""
        for step in reversed(self.steps.get(replica, ())):
            if all(a.alive and a.rank and a.host not in self.dead for a in step.agents):
                return step if len({agent.attempt for agent in step.agents}) == 1 else None
        return None

    def _train(self, agent: Agent, attempt: int) -> None:
        """Finishes a rank's imports. The replica starts training when all ranks have finished theirs."""
        if agent.alive and agent.attempt == attempt and agent.rank == "starts":
            if agent.index == 0 and self.flaky.get(agent.replica):
                self.flaky[agent.replica] -= 1
                self.last_fault[agent.replica] = self.now
                self._fail(agent, "exited with code 1", code=1)
                return
            agent.rank = "runs"
            step = self._step_of(agent)
            if all(a.rank == "runs" and a.attempt == attempt for a in step.agents):
                if self.collective:
                    self._report(step, {"type": "member", "id": f"{agent.replica}:{attempt}", "timeouts": {}})
                self._report(step, {"type": "phase", "phase": "train"})
                self._work(step, attempt)

    def _report(self, step: Step, message: dict[str, Any]) -> None:
        first = step.agents[0]
        first.outbox.send({"attempt": first.attempt, "rank": 0, "age": 0.0, **message})

    def _work(self, step: Step, attempt: int) -> None:
        seconds = self.rng.uniform(0.9, 1.3) * min(self.load, MAX_SLOWDOWN) * self.interval
        for part in (0.3, 0.6, 0.9):
            self.after(part * seconds, lambda part=part: self._report_progress(step, attempt, part))
        self.after(seconds, lambda: self._worked(step, attempt))

    def _runs(self, step: Step, attempt: int) -> bool:
        return all(a.alive and a.rank == "runs" and a.attempt == attempt for a in step.agents)

    def _report_progress(self, step: Step, attempt: int, part: float) -> None:
        if self._runs(step, attempt):
            done = round(10 * ((self.committed if self.collective else self.alone[step.replica]) + part))
            self._send_to_controller(step.agents[0], {"type": "progress", "attempt": attempt, "rank": 0, "step": done})

    def _worked(self, step: Step, attempt: int) -> None:
        """Ends a training interval: asks for a quorum, or continues if the replicas are independent."""
        if not self._runs(step, attempt):
            return
        replica = step.replica
        if self.collective:
            self.arrived[replica] = self.now
            self._form_quorum()
            self.after(self.arrivals.seconds + 1e-3, self._form_quorum)
            return
        self.alone[replica] += 1
        first = step.agents[0]
        self._send_to_controller(
            first, {"type": "progress", "attempt": attempt, "rank": 0, "step": 10 * self.alone[replica]}
        )
        self._continue(step, attempt, self.alone[replica] >= self.last_step)

    def _member(self, replica: int) -> Step | None:
        """Returns the step of a replica that can join a quorum."""
        return self._intact_step(replica)

    def _vote(self, members: dict[int, Step]) -> None:
        """Called before each commit."""

    def _form_quorum(self) -> None:
        """Models the Lighthouse: forms a quorum of all live replicas, or of those present after the join timeout."""
        present = {
            r: step for r in self.arrived if (step := self._member(r)) and self._runs(step, step.agents[0].attempt)
        }
        self.arrived = {r: t for r, t in self.arrived.items() if r in present}
        living = [r for r in range(self.replicas) if (s := self._member(r)) and all(a.rank == "runs" for a in s.agents)]
        waited = self.now - min(self.arrived.values(), default=self.now)
        in_time = all(r in present for r in living) or waited >= self.arrivals.seconds
        if not present or not in_time or len(present) < self.policy.min_replicas or 2 * len(present) <= len(living):
            return
        for absent in set(living) - set(present):
            if self.now - self.last_fault.get(absent, 0.0) > 600.0:
                self.broken(f"replica {absent} is alive but was left out of the quorum after {waited:.0f} s")
        self.arrived.clear()
        self._vote(present)
        self.committed += 1
        members = {replica: step.agents[0].attempt for replica, step in present.items()}
        if self.quorum[0] != members:
            self.quorum = members, self.quorum[1] + 1
        for replica, step in present.items():
            first = step.agents[0]
            common = {"step": self.committed, "quorum_id": self.quorum[1], "m": self.now}
            first.aggregator.handle_packet(0, {"type": "quorum", **common})
            first.aggregator.handle_packet(0, {"type": "progress", "step": 10 * self.committed})
            first.aggregator.handle_packet(0, {"type": "commit", "committed": True, **common})
            self.votes[replica, first.attempt, self.committed] = first
            self._continue(step, first.attempt, self.committed >= self.last_step)

    def _continue(self, step: Step, attempt: int, finished: bool) -> None:
        if not finished:
            self._work(step, attempt)
            return
        writes = self.rng.random() < 0.5
        if writes:
            self._report(step, {"type": "phase", "phase": "checkpoint"})
        self.after(self.duration(5.0, 60.0) if writes else self.duration(0.1, 2.0), lambda: self._finish(step, attempt))

    def _finish(self, step: Step, attempt: int) -> None:
        if self._runs(step, attempt):
            for agent in step.agents:
                agent.rank = ""
                agent.outbox.send({"type": "rank_done", "attempt": attempt, "rank": agent.index})

    # --- faults --------------------------------------------------------------------------------------------------

    def _schedule_burst(self) -> None:
        """Schedules a burst of faults, and the next burst after enough time to recover."""
        within = self.rng.choice([0.0, 3.0, 30.0])
        victim = self.rng.randrange(self.replicas)
        for _ in range(self.rng.randint(1, MAX_BURST)):
            kind = self.rng.choice(FAULTS)
            replica = self.rng.choice([victim, self.rng.randrange(self.replicas)])
            self.after(within * self.rng.random(), lambda kind=kind, replica=replica: self._fault(kind, replica))
        self.after(self.rng.uniform(700.0, 1500.0), self._schedule_burst)

    def _fault(self, kind: str, replica: int) -> None:
        step = self.steps.get(replica, [None])[-1]
        agents = [agent for agent in step.agents if agent.alive] if step else []
        agent = self.rng.choice(agents) if agents else None
        self.trace(f"fault: {kind} {'' if agent is None else agent.host + ' of replica ' + str(replica)}")
        if kind == "controller":
            self._crash()
        elif kind == "stop":
            self.expected_code = 143
            self.controller.stopper.stop("it got SIGTERM", self.expected_code)
        elif kind == "disk":
            self.log.full = True
            self.after(self.rng.uniform(5.0, 120.0), lambda: self._fault("free", replica))
            self.after(self.rng.uniform(1.0, 150.0), self._crash)
        elif kind in ("full", "free"):
            self.log.full = kind == "full"
        elif kind == "load":
            self.load = self.rng.uniform(2.0, 15.0)
            self.after(self.rng.uniform(10.0, 300.0), lambda: setattr(self, "load", 1.0))
        elif kind == "slurm":
            self.slurm_away = True
            self.after(self.rng.uniform(5.0, 200.0), lambda: setattr(self, "slurm_away", False))
        elif agent is not None and step is not None:
            self.last_fault[replica] = self.now
            self._inject_into_agent(kind, agent, step)

    def _fail(self, agent: Agent, text: str, **how: Any) -> None:
        agent.rank = ""
        message = {"type": "rank_failed", "attempt": agent.attempt, "rank": agent.index, "host": agent.host, "age": 0.0}
        agent.outbox.send({**message, "what": f"rank {agent.index} {text}", **how})

    def _inject_into_agent(self, kind: str, agent: Agent, step: Step) -> None:
        if kind == "rank" and agent.rank:
            self._fail(agent, "was killed by SIGKILL", signal="SIGKILL")
        elif kind == "hang" and agent.rank == "runs":
            agent.rank = "hangs"
        elif kind == "agent":
            self._kill(step, f"srun exited with code 137: srun: error: {agent.host}: task {agent.index}: Killed")
        elif kind == "freeze":  # It sends nothing more, but its step does not exit.
            agent.alive = False
            agent.rank = ""
        elif kind == "cut":
            self.cut[agent.host] = self.now
            self.after(self.rng.choice([3.0, 60.0]), lambda: self.cut.pop(agent.host, None))
        elif kind == "host" and len(self.dead) < self.spares:
            self.dead.add(agent.host)
            agent.alive = False
            agent.rank = ""
            text = f"srun exited with code 0: srun: error: Node failure on {agent.host}"
            self.after(self.rng.uniform(20.0, 60.0), lambda: self._kill(step, text))

    # --- invariants -------------------------------------------------------------------------------------------------

    def _check_processes(self) -> None:
        """Checks that each replica recorded as running has live processes."""
        if self.controller is None:
            return
        for replica in self.controller.supervisor.state.replicas:
            steps = self.steps.get(replica.id)
            alive = steps and all(a.rank or a.index in replica.done_ranks or not a.begun for a in steps[-1].agents)
            if replica.state not in RANKS_RUN or alive:
                self.gone_since.pop(replica.id, None)
            elif self.now - self.gone_since.setdefault(replica.id, self.now) > DETECTION_LIMIT:
                self.broken(f"replica {replica.id} is {replica.state} and has no process")

    def _recorded(self, event: Event) -> None:
        self._note(event)
        self._check_healthy(event)

    def _note(self, event: Event) -> None:
        self.arrivals.observe(event)
        if event.kind is self.crash_after:
            # and the commands that follow from it are lost
            self.crash_after = None
            self.crashing = True
        if event.kind not in (Kind.COMMIT, Kind.COMMITS, Kind.PROGRESS, Kind.QUORUM, Kind.PHASE, Kind.SAVE_ASKED):
            self.trace(f"{event.kind} {'' if event.replica is None else event.replica} {_short(event)}")

    def _check_healthy(self, event: Event) -> None:
        """Checks that no healthy replica is stopped because of another replica."""
        ends = event.kind is Kind.CLEARING or (event.kind is Kind.STEP_ENDING and event.data["then"] != "DONE")
        if not ends or event.replica is None or self.controller is None:
            return
        state = self.controller.supervisor.state
        replica = state.replicas[event.replica]
        step = self._intact_step(event.replica)
        healthy = step is not None and all(a.rank in ("runs", "starts") for a in step.agents)
        left_alone = (
            self.now - self.last_fault.get(event.replica, 0.0) > 2 * DETECTION_LIMIT + self.policy.hang_after * 4
        )
        if not healthy or not left_alone or state.stop:
            return
        if state.uses_torchft and state.first_done is not None and self.committed >= self.last_step:
            if (replica.id, replica.attempt, self.last_step) not in self.votes:
                return
            self.broken(f"replica {replica.id} committed the last step but is stopped: {event.data.get('why')}")
        self.broken(f"replica {replica.id} is healthy but is stopped: {event.data.get('why')}")

    def _check_the_end(self) -> None:
        counts = Counter[tuple[int | None, int, int]]()
        for event in commits.expand(self.log.disk + self.log.waiting):
            if event.kind is Kind.COMMIT:
                counts[event.replica, event.data["attempt"], event.data["step"]] += 1
        if twice := [vote for vote, count in counts.items() if count > 1 or vote not in self.votes]:
            self.broken(f"the log has duplicate or spurious commits: {twice[:3]}")
        if lost := [vote for vote, agent in self.votes.items() if agent.left and vote not in counts]:
            self.broken(f"commits are not in the log: {lost[:3]}")
        why = (self.log.disk + self.log.waiting)[-1].data["why"]
        lacks_result = "did not finish writing the last checkpoint" in why or NO_RESULT in why
        writer_was_hit = lacks_result and self.last_fault
        if self.code != self.expected_code and not writer_was_hit:
            self.broken(f"the run ended with exit code {self.code}: {why}")


def _short(event: Event) -> str:
    names = ("step", "attempt", "host", "what", "why", "then", "bad", "spare", "code", "rung")
    return " ".join(f"{name}={event.data[name]}" for name in names if event.data.get(name) not in (None, ""))

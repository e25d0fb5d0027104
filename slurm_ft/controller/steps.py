"""The steps of a run: those of its replicas, those of the keepers, and looks at hosts that carry no replica.

What is known of a host is in the log (host_unfit, host_fit, host_replaced, host_returned), so a restarted controller
knows it too.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import shutil
import sys
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from slurm_ft import env
from slurm_ft.channel import Message
from slurm_ft.controller.agents import Peers
from slurm_ft.core.decide import is_steady
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import RunSpec
from slurm_ft.core.state import RANKS_RUN, Replica, RunState, State
from slurm_ft.errors import LaunchError
from slurm_ft.event_log import Clock
from slurm_ft.health.slingshot import on_slingshot
from slurm_ft.launch.base import Allocation, Ended, Launcher, StandbyRequest, StepHandle, StepRequest
from slurm_ft.launch.group import StepGroup
from slurm_ft.launch.health_check import check_host
from slurm_ft.launch.keeper import KeeperRequest, adopt_keeper, launch_local_keepers, launch_service_step
from slurm_ft.launch.srun import PROBE_OPTIONS, srun_argv, step_environment
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.slurm.commands import SLURMCTLD_UNREACHABLE
from slurm_ft.slurm.hostlist import compress, expand

ESCALATE_AFTER = 10.0
"""Seconds that a step may take to end after each of: shutdown by its agents, TERM, KILL."""
END_POLL = 0.05

Do = Callable[[Coroutine[Any, Any, None]], None]
Exited = Callable[[int, int, Ended], None]
Send = Callable[[bytes, Message], None]
LostAgents = Callable[[], list[bool]]
"""Returns for each lost agent of a step whether its host is unreachable."""


class Launched(NamedTuple):
    """A step: the number of its first process, and its name where it is not the usual one."""

    pid: int
    name: str = ""


class Steps:
    """The step of each replica. `do` runs a task of the controller; `exited(replica, step, ended)` hears of ends."""

    def __init__(
        self, paths: RunPaths, launcher: Launcher, peers: Peers, standbys: Standbys, do: Do, exited: Exited
    ) -> None:
        self._paths, self._launcher, self._peers, self._standbys = paths, launcher, peers, standbys
        self._do, self._exited = do, exited
        self._steps: dict[int, tuple[StepHandle, asyncio.Event]] = {}
        self._numbers: dict[int, int] = {}

    def launch(self, replica: Replica, step: int) -> Launched:
        """Start a step, or take one that stands by. Raises LaunchError."""
        name, handle = self._standbys.take(replica, step) or ("", self._launcher.launch(self._request(replica, step)))
        self._watch(replica.id, step, handle)
        return Launched(handle.pid, name)

    def adopt(self, replica: Replica, pid: int) -> None:
        """Take over the step that an earlier controller has started."""
        members = StepGroup.members(replica.step_name) or {replica.step_name: pid}
        steps = {
            name: self._launcher.adopt(self._request(replica, replica.step, name), leader)
            for name, leader in members.items()
        }
        self._watch(replica.id, replica.step, _combine(steps)[1])

    def end(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        """End a step: by its agents, then by TERM, then by KILL. The task of a lost agent never exits, so its step is
        killed as soon as the other agents have left."""
        self._do(self._escalate(replica, grace, lost))

    def left(self, replica: int, step: int) -> None:
        """All agents of a step have said that they leave."""
        if self._numbers.get(replica) == step:
            self._steps[replica][0].mark_agents_exited()

    def let_go(self) -> None:
        """The steps belong to somebody else now: end what we have of them here, and nothing of theirs."""
        for handle, _ in self._steps.values():
            handle.detach()

    def _request(self, replica: Replica, step: int, name: str = "") -> StepRequest:
        return StepRequest(self._paths, replica.id, step, replica.hosts, name)

    def _watch(self, replica: int, step: int, handle: StepHandle) -> None:
        over = asyncio.Event()
        self._steps[replica], self._numbers[replica] = (handle, over), step
        self._do(self._await(replica, step, handle, over))

    async def _await(self, replica: int, step: int, handle: StepHandle, over: asyncio.Event) -> None:
        ended = await handle.wait()
        # What the agents said last may still be on its way: it names the cause, the step's end does not.
        await asyncio.sleep(0)
        over.set()
        self._exited(replica, step, ended)

    async def _escalate(self, replica: Replica, grace: float, lost: LostAgents) -> None:
        handle, over = self._steps[replica.id]

        async def agents_leave(seconds: float) -> bool:
            deadline = time.monotonic() + seconds
            while not await _within(END_POLL, over):
                if not self._peers.any_of(replica.id, replica.step) and lost():
                    break
                if time.monotonic() > deadline:
                    return False
            return True

        told = self._peers.tell(replica, {"type": "shutdown", "grace": grace})
        if told and not await agents_leave(grace + ESCALATE_AFTER):
            await handle.terminate()
            await agents_leave(ESCALATE_AFTER)
        if not over.is_set():
            await handle.kill(unreachable=bool(lost()) and all(lost()))


def _combine(steps: Mapping[str, StepHandle]) -> tuple[str, StepHandle]:
    if len(steps) == 1:
        return next(iter(steps.items()))
    group = StepGroup(steps)
    return group.name, group


async def _within(seconds: float, over: asyncio.Event) -> bool:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(over.wait(), seconds)
    return over.is_set()


STANDBYS = 3
"""Times that an agent is started on a host to stand by there, as long as none is of use."""
MAX_STANDBY_HOSTS = 256
"""Unless `--standby all` is given: each standby agent costs an srun process on the head node."""


def _standby_hosts(spec: RunSpec) -> str:
    """Returns the effective `--standby`. A replica of several hosts needs a standby agent on each to use a spare."""
    wanted = spec.replica.standby if spec.replica.zygote else "off"
    if spec.replica.hosts == 1:
        return wanted
    if spec.cluster == "kubernetes":  # a second pod would need GPUs of its own
        return "off"
    if wanted != "spares":
        return wanted
    # On Slingshot, ranks in different steps reach each other only if the job has asked for a VNI.
    return "all" if spec.spares and spec.hosts <= MAX_STANDBY_HOSTS and not on_slingshot(os.environ) else "off"


class Standbys:
    """An agent on each spare, or on all hosts, that has done its imports and becomes that of a replica in a moment."""

    def __init__(self, paths: RunPaths, spec: RunSpec, launcher: Launcher, send: Send, do: Do) -> None:
        """`send` sends a message to an agent by its name."""
        self._paths, self._launcher, self._send, self._do = paths, launcher, send, do
        self._where = _standby_hosts(spec)
        self._steps: dict[str, tuple[StandbyRequest, StepHandle]] = {}
        self._ready: dict[str, bytes] = {}
        self._starts = Counter[str]()

    async def run(self, state: Callable[[], RunState], hold: Callable[[], str]) -> None:
        """Have one on each of these hosts. They are started one after the other, while nothing else is to be done and
        nothing is on `hold`."""
        while self._where != "off":
            await asyncio.sleep(INTERVAL)
            now = state()
            busy = [host for replica in now.replicas for host in replica.hosts] if self._where == "all" else []
            lacking = (h for h in (*now.spares, *busy) if h not in self._steps and self._starts[h] < STANDBYS)
            if (host := next(lacking, None)) and is_steady(now) and not hold():
                self._launch(host)

    def _launch(self, host: str) -> None:
        self._starts[host] += 1
        request = StandbyRequest(self._paths, host, f"{host}-{secrets.token_hex(3)}")
        with contextlib.suppress(LaunchError):
            handle = self._launcher.launch(request)
            self._steps[host] = request, handle
            self._do(self._await(host, handle))

    async def _await(self, host: str, handle: StepHandle) -> None:
        await handle.wait()
        if host in self._steps and self._steps[host][1] is handle:
            del self._steps[host]
            self._ready.pop(host, None)

    def ready(self, name: bytes, host: str, number: str) -> None:
        """The agent of this name stands by. One that an earlier controller has started is sent away: its step is not
        ours to watch."""
        if host in self._steps and self._steps[host][0].number == number:
            self._ready[host] = name
            self._send(name, {"type": "alive"})
        else:
            self._send(name, {"type": "shutdown"})

    def lost(self, name: bytes) -> None:
        """The connection to this agent has broken."""
        self._ready = {host: known for host, known in self._ready.items() if known != name}

    def take(self, replica: Replica, step: int) -> tuple[str, StepHandle] | None:
        """Make an agent that stands by that of this replica's new step; gives the step's name and the step."""
        if not all(host in self._ready for host in replica.hosts):
            return None
        order = {"type": "take", "replica": replica.id, "step": step, "hosts": compress(replica.hosts)}
        log = self._steps[replica.hosts[0]][0].log
        self._do(asyncio.to_thread(_link, log, self._paths.step_log(replica.id, step)))
        steps = {}
        for host in replica.hosts:
            del self._starts[host]
            request, handle = self._steps.pop(host)
            steps[request.name] = handle
            self._send(self._ready.pop(host), order)
        return _combine(steps)

    def let_go(self) -> None:
        for _, handle in self._steps.values():
            handle.detach()

    async def end(self) -> None:
        await asyncio.gather(*(handle.kill(unreachable=True) for _, handle in self._steps.values()))


def _link(log: Path, name: Path) -> None:
    """Have the log found under this name too."""
    with contextlib.suppress(OSError):
        name.parent.mkdir(parents=True, exist_ok=True)
        os.link(log, name)


MOST_STARTS = 4
SOON = 1.0
END_WITHIN = 5.0
"""Seconds that keepers have to end after TERM, before KILL."""

Take = Callable[..., Any]


class Keepers:
    """The keepers of one run, which are started with it, a few times again, and end with it. Nothing depends on them:
    whatever goes wrong with them is an event, and the training goes on. `take(kind, **data)` records an event."""

    def __init__(self, paths: RunPaths, spec: RunSpec, launcher: Launcher, take: Take) -> None:
        self._paths, self._spec, self._take = paths, spec, take
        self._wanted = spec.replica.keeper != "off"
        self._launcher, self._allocation = launcher, launcher.allocation
        self._running: dict[int, Mapping[str, Any]] = {}
        self._handles: list[StepHandle] = []
        self._watching: set[asyncio.Task[None]] = set()
        self._starts = 0
        self._ending = False

    def replay(self, events: Iterable[Event]) -> None:
        """What an earlier controller of this session has started, by the log."""
        for event in events:
            if event.kind is Kind.KEEPER:
                self._starts = max(self._starts, int(event.data.get("start", 0)))
                if event.data["what"] == "started":
                    self._running[event.data["pid"]] = event.data
                else:
                    self._running.pop(event.data.get("pid", 0), None)

    def start(self, hosts: Iterable[str]) -> None:
        """Take over the keepers that run; with none, start one on each of these hosts."""
        if not self._wanted:
            return
        for pid, data in self._running.items():
            request = self._request(data["hosts"], int(data["start"]))
            self._watch(adopt_keeper(request, self._allocation, pid), data["hosts"])
        if not self._running:
            self._launch(list(hosts))

    def _request(self, hosts: list[str], start: int) -> KeeperRequest:
        copies = self._spec.replica.copies
        return KeeperRequest.of(self._paths, hosts, start, self._spec.policy.orphan_timeout, copies)

    def _launch(self, hosts: list[str]) -> None:
        if not self._starts:  # what the keepers of an earlier job held is gone with them
            for folder in (self._paths.keepers, self._paths.copies):
                shutil.rmtree(folder, ignore_errors=True)
        self._starts += 1
        for group in self._launcher.keeper_steps(hosts):
            request, allocation = self._request(group, self._starts), self._allocation
            try:
                handles = launch_service_step(request, allocation) if allocation else launch_local_keepers(request)
            except LaunchError as error:
                self._take(Kind.KEEPER, what="failed", hosts=group, why=error.message)
                continue
            for handle in handles:
                self._take(Kind.KEEPER, what="started", hosts=group, pid=handle.pid, start=self._starts)
                self._watch(handle, group)

    def _watch(self, handle: StepHandle, hosts: list[str]) -> None:
        self._handles.append(handle)
        task = asyncio.ensure_future(self._await(handle, hosts))
        self._watching.add(task)
        task.add_done_callback(self._watching.discard)

    async def _await(self, handle: StepHandle, hosts: list[str]) -> None:
        ended = await handle.wait()
        self._handles.remove(handle)
        if self._ending:
            return
        self._take(Kind.KEEPER, what="ended", hosts=hosts, pid=handle.pid, why=ended.what)
        if self._starts < MOST_STARTS:
            await asyncio.sleep(SOON)
            if not self._ending:
                self._launch(hosts)

    def let_go(self) -> None:
        """Another head looks after them now."""
        self._ending = True
        for task in list(self._watching):
            task.cancel()
        for handle in self._handles:
            handle.detach()

    async def end(self) -> None:
        """End all. Returns when they are gone, or have been told often enough."""
        self._ending = True
        for stop in ("terminate", "kill"):
            for handle in list(self._handles):
                with contextlib.suppress(Exception):
                    await getattr(handle, stop)()
            if self._watching:
                await asyncio.wait(self._watching, timeout=END_WITHIN)
        for task in list(self._watching):
            task.cancel()


CHECK_SECONDS = 50.0
"""For one look; Slurm ends the step after a minute by itself."""


class SpareWatch:
    """Checks waiting spares, so that a repair does not find a second broken host: one that fails is not taken until it
    passes again. `state` gives the run's state; `take` records an event."""

    def __init__(self, spec: RunSpec, launcher: Launcher, state: Callable[[], RunState], take: Take) -> None:
        self._spec, self._launcher, self._state, self._take = spec.host, launcher, state, take
        self._keeper = spec.replica.keeper  # there are keepers on spares too

    async def run(self) -> None:
        """Look at the spares until cancelled."""
        if not self._spec.health_check or not self._spec.spare_check:
            return
        while True:
            for host in self._state().spares:
                await self.look(host)
            await asyncio.sleep(self._spec.spare_check)

    async def look(self, host: str) -> None:
        """Look at one spare, and record what has changed with it."""
        way = self._launcher.health_check_command(host, self._spec.health_check)
        if way is None:
            return
        argv, environ = way
        what = await check_host(argv, {**environ, env.KEEPER_MODE: self._keeper}, CHECK_SECONDS)
        state = self._state()
        if host not in state.spares:  # it was taken meanwhile
            return
        if what.startswith("srun: ") and SLURMCTLD_UNREACHABLE.search(what):
            return  # Slurm did not answer, which says nothing of the host
        if what and state.unhealthy.get(host) != what:
            self._take(Kind.HOST_UNFIT, host=host, what=what)
        elif not what and host in state.unhealthy:
            self._take(Kind.HOST_FIT, host=host)


INTERVAL = 0.5
FIRST = 10.0
"""Seconds from a loss to the first look. Each one in vain doubles the time to the next, up to MOST."""
MOST = 300.0
MOST_AWAITED = 20.0
"""The same limit while a replica waits for a host."""
PROBES_AT_ONCE = 16
LOOK_SOON = "--immediate=10"
"""srun gives up after so many seconds in which the step cannot begin."""
PROBE_SECONDS = 30.0
"""For one look."""


class ReturnWatch:
    """Looks at lost hosts of which nothing was heard: one that works is a spare from then on. A node that Slurm has
    found to be dead never comes back to this job. `state` gives the run's state; `take` records an event."""

    def __init__(self, allocation: Allocation | None, clock: Clock, state: Callable[[], RunState], take: Take) -> None:
        self._allocation, self._clock, self._state, self._take = allocation, clock, state, take
        self._looked: dict[str, tuple[int, float]] = {}

    async def run(self) -> None:
        """Probes the lost hosts until cancelled."""
        await asyncio.gather(self._probe(), self._find_removed())

    async def _probe(self) -> None:
        while True:
            await asyncio.sleep(INTERVAL)
            state = self._state()
            lost = {host: about.t for host, about in state.lost.items() if about.away and host not in state.removed}
            awaited = lost and any(r.state is State.PARKED for r in state.replicas)
            hosts = due(lost, self._looked, self._clock(), MOST_AWAITED if awaited else MOST)
            hosts.sort(key=lambda host: self._looked.get(host, (0, 0.0))[1])
            await asyncio.gather(*map(self._look, hosts[:PROBES_AT_ONCE]))

    async def _find_removed(self) -> None:
        """While a replica lacks a host, asks Slurm which hosts the job still has: the others will not return."""
        pause = FIRST / 2
        while self._allocation is not None:
            await asyncio.sleep(pause)
            if not any(_lacks_host(r, self._state()) for r in self._state().replicas):
                pause = FIRST / 2
                continue
            pause = min(1.5 * pause, 3 * MOST_AWAITED)
            job = await asyncio.to_thread(SlurmClient(timeout=PROBE_SECONDS).job, self._allocation.slurm_id)
            if isinstance(job, JobView) and job.nodelist and not (state := self._state()).stop:
                known = {*state.spares, *state.lost, *(host for r in state.replicas for host in r.hosts)}
                for host in sorted(known - state.removed - set(expand(job.nodelist))):
                    self._take(Kind.HOST_REMOVED, host=host)

    async def _look(self, host: str) -> None:
        argv, environ = probe_argv(self._allocation, host), step_environment(os.environ, "")
        if await check_host(argv, environ, PROBE_SECONDS):
            self._looked[host] = (self._looked.get(host, (0, 0.0))[0] + 1, self._clock())
        else:
            self._looked.pop(host, None)
            self._take(Kind.HOST_RETURNED, host=host)


def _lacks_host(r: Replica, state: RunState) -> bool:
    if r.state is State.PARKED:
        return not state.removed.issuperset(r.suspects)
    launch_failed = r.state in (State.PENDING, State.LAUNCHING) and r.failure and r.failure.launch
    return bool(launch_failed or (r.state in RANKS_RUN and r.unreachable))


def due(
    lost: Mapping[str, float], looked: Mapping[str, tuple[int, float]], now: float, most: float = MOST
) -> list[str]:
    """The hosts to look at now. `lost` holds when each was lost, `looked` how often it was looked at in vain and
    when last."""
    return [host for host, since in lost.items() if now >= _next(since, looked.get(host), most)]


def _next(since: float, looked: tuple[int, float] | None, most: float = MOST) -> float:
    if looked is None or looked[1] < since:  # it was lost again after it had come back
        return since + FIRST
    times, last = looked
    return last + min(FIRST * 2.0 ** min(times, 30), most)


def probe_argv(allocation: Allocation | None, host: str) -> list[str]:
    """The command line of the look at a lost host: its slurmd answers, and this Python has this package. Pure."""
    works = [sys.executable, "-c", "import slurm_ft.agent.main"]
    return (
        works
        if allocation is None
        else srun_argv(allocation, f"sft-probe-{host}", [host], works, *PROBE_OPTIONS, LOOK_SOON)
    )

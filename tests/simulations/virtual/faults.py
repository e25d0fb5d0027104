"""The faults of a `keep` loop (keep_loop.py), and the moments at which they strike."""

from __future__ import annotations

import signal
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from slurm_ft.core.events import Kind
from tests.simulations.virtual.judge import Fault
from tests.simulations.virtual.keep_loop import KeepLoop
from tests.simulations.virtual.kernel import Process

GRACE_SECONDS = 120.0
MAX_DELAY = 20.0
"""Seconds after its anchor at which a fault strikes at the latest, because a hung run sends few messages."""


class Strike(NamedTuple):
    """A fault, and its moment: the `anchor`, which is a mark of the kernel or "" for at once, and then `skips` more.

    It strikes the process or the node that is about to send or write, unless `host` names another node. One that ends
    by itself lasts for `seconds`.
    """

    kind: str
    anchor: str = ""
    skips: int = 0
    host: str = ""
    seconds: float = 7.0


class Faults:
    """Injects one strike after the other."""

    def __init__(self, loop: KeepLoop, strikes: list[Strike]) -> None:
        self._loop = loop
        self._cluster = loop.cluster
        self._kernel = loop.cluster.kernel
        self._strikes = list(strikes)
        self._skipped: int | None = None  # until the anchor
        self._cuts: Counter[str] = Counter()  # those that last, by node
        self._freezes: Counter[Process] = Counter()  # likewise, by process
        self.injected: list[str] = []
        self._kernel.on_mark = self._on_mark

    def _on_mark(self, process: Process, action: str) -> None:
        if not self._strikes:
            return
        strike = self._strikes[0]
        if self._skipped is None and strike.anchor in ("", action):
            self._skipped = 0
            self._kernel.after(MAX_DELAY, partial(self._strike, strike, process))
        if self._skipped is not None:
            self._skipped += 1
            if self._skipped > strike.skips:
                self._kernel.trace(f"{process} {action}")
                self._strike(strike, process)

    def _strike(self, strike: Strike, actor: Process) -> None:
        is_pending = bool(self._strikes) and self._strikes[0] is strike
        if not is_pending:
            return
        self._strikes.pop(0)
        self._skipped = None
        self.strike_now(strike, actor)

    def strike_now(self, strike: Strike, actor: Process | None = None) -> None:
        """Without an `actor`, the strike must name its node."""
        if self._cluster.slurm.state == "RUNNING" and not self._cluster.has_run_ended:
            self._inject(strike, actor)

    def _victims(self, role: str, host: str, actor: Process) -> list[Process]:
        if role == "node":
            return self._kernel.living(host=host)
        if role in ("controller", "deputy"):
            return self._kernel.living(role)
        found = self._kernel.living(role, host=host)
        if role == "rank":
            return [actor] if actor in found else found[-1:]
        return found

    def _has_established_head(self) -> bool:
        """Returns whether the newest head is alive, and has had a controller."""
        newest = self._cluster.events(Kind.HEAD_STARTED)[-1:]
        return any(self._kernel.processes[event.data["pid"]].alive for event in newest)

    def _is_survivable(self, kind: str, victims: list[Process]) -> bool:
        cluster = self._cluster
        if kind == "sick":
            return len(cluster.network.dead | self._loop.sick) < cluster.spec.spares
        lacks_head = kind == "kill node" or not self._has_established_head()
        if kind in ("kill node", "kill agent", "kill deputy") and lacks_head:  # only an agent can replace a head
            agents = [agent for agent in self._kernel.living("agent") if agent.option("replica")]
            agents += self._kernel.living("rank")  # a standby agent counts once it has ranks
            agents = [each for each in agents if each.job is cluster.slurm.job]
            struck = set() if kind == "kill deputy" else {victim.host for victim in victims}
            has_deputy = any(deputy not in victims for deputy in self._kernel.living("deputy"))
            return has_deputy or any(each.host not in struck for each in agents)
        return kind != "preempt" or cluster.slurm.is_up

    def _inject(self, strike: Strike, actor: Process) -> None:
        kind = strike.kind
        host = strike.host or actor.host
        role = kind.partition(" ")[2]
        victims = self._victims(role, host, actor) if role else []
        if (role and not victims) or not self._is_survivable(kind, victims):
            return
        self.injected.append(kind)
        self._kernel.trace(f"FAULT: {kind} on {host}, for {strike.seconds:.1f} s if it ends")
        endangers_node = role in ("rank", "agent", "keeper", "node") or kind in (
            "cut",
            "dead-link",
            "sick",
            "no-memory",
        )
        fault = Fault(
            kind=kind,
            seconds=strike.seconds,
            host=host if endangers_node else "",
            rank=victims[0].environ["RANK"] if role == "rank" else "",
            isolates_head=kind == "cut" and bool(self._kernel.living("head", "controller", host=host)),
        )
        with self._loop.judge.injecting(fault):
            if ends := self._begin(kind, host, victims):
                fault.is_active = True
                for end in (*ends, partial(setattr, fault, "is_active", False)):
                    self._kernel.after(strike.seconds, end)

    def _begin(self, kind: str, host: str, victims: list[Process]) -> list[Callable[[], object]]:
        """Returns the actions that end the fault, if it ends."""
        cluster = self._cluster
        hardware = self._loop.hardware
        match kind.split():
            case ["kill", "node"]:
                cluster.kill_node(host)
            case ["kill", _]:
                _signal(victims, signal.SIGKILL)
            case ["freeze", role]:
                ends = self._begin("cut", host, []) if role == "node" else []  # its kernel does not answer either
                _signal(victims, signal.SIGSTOP)
                self._freezes.update(victims)
                return [*ends, partial(self._end_freeze, victims)]
            case ["cut"]:
                cluster.cut(host)
                self._cuts[host] += 1
                return [partial(self._end_cut, host)]
            case ["dead-link"]:
                cluster.network.dead_links.update([host])
                return [partial(cluster.network.dead_links.subtract, [host])]
            case ["sick"]:
                self._loop.sick.add(host)
            case ["full-disk" | "full-quota"]:
                hardware.full_folder = cluster.paths.root.parent if kind == "full-disk" else cluster.paths.jit
                return [partial(setattr, hardware, "full_folder", None)]
            case ["no-memory"]:
                hardware.without_memory.add(host)
                return [partial(hardware.without_memory.discard, host)]
            case ["slurmctld"]:
                cluster.stop_slurmctld()
                return [cluster.start_slurmctld]
            case ["stop"]:
                cluster.paths.stop.touch()
                self._loop.judge.is_stop_requested = True
            case ["time-limit"]:
                cluster.signal(signal.SIGUSR2, "head")
                self._loop.judge.is_stop_requested = True
            case ["preempt"]:
                cluster.slurm.preempt(cluster.now + GRACE_SECONDS)
            case _:
                raise ValueError(f"unknown fault {kind}")
        return []

    def _end_cut(self, host: str) -> None:
        """A frozen node stays unreachable, although an earlier cut of it ends."""
        self._cuts[host] -= 1
        if not self._cuts[host]:
            self._cluster.heal(host)

    def _end_freeze(self, victims: list[Process]) -> None:
        """A process on a frozen node stays frozen, although a freeze of its own ends."""
        self._freezes.subtract(victims)
        _signal([process for process in victims if not self._freezes[process]], signal.SIGCONT)


def _signal(victims: list[Process], number: int) -> None:
    for process in victims:
        process.signal(number)

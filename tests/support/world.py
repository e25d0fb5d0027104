"""A scripted cluster for the real Supervisor.

`World` is the Supervisor's Effects and clock. Each method delivers an event and lets the Supervisor act. It fails at
once if a replica gets two job steps, or new ranks while old ones are running.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from typing import Any

from slurm_ft.controller.loop import Supervisor
from slurm_ft.core.decide import decide
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, Replica, State
from slurm_ft.core.transitions import fold
from slurm_ft.errors import LaunchError


class World:
    """`replicas` replicas of `hosts` nodes with `ranks` ranks each. Only the test advances the clock.

    The last `absent` replicas have no nodes.
    """

    def __init__(
        self,
        replicas: int = 1,
        hosts: int = 1,
        ranks: int = 1,
        policy: Policy | None = None,
        launcher_works: bool = True,
        spares: int = 0,
        record: Callable[[Event], None] | None = None,
        bad_hosts: tuple[str, ...] = (),
        absent: int = 0,
    ) -> None:
        self.policy = policy or Policy()
        self.now = 1000.0
        self.recorded: list[Event] = []
        self.effects: list[str] = []
        self.launcher_works = launcher_works
        self.held = ""
        self.hosts = hosts
        self.ranks = ranks
        self.steps: dict[int, int] = {}
        self.joined: dict[int, set[int]] = {}
        self.running: dict[int, set[int]] = {}  # the nodes with running ranks, by replica
        self.asked: dict[int, str] = {}  # the last command to each replica: clear or end
        self._pids = count(100)
        self.supervisor = Supervisor(self.policy, self, record or self.recorded.append, lambda: self.now)
        names = [[f"node{r * hosts + h}" for h in range(hosts)] for r in range(replicas - absent)] + [[]] * absent
        spare_names = [f"spare{number}" for number in range(spares)]
        self.supervisor.record(
            Kind.RUN_STARTED,
            session="s",
            replicas=names,
            spares=spare_names,
            ranks_per_host=ranks,
            bad_hosts=list(bad_hosts),
        )
        self.supervisor.act()

    # --- Effects -------------------------------------------------------------------------------------------

    def launch(self, replica: Replica, step: int) -> tuple[int, str]:
        assert replica.id not in self.steps, "two job steps of one replica"
        if not self.launcher_works:
            self.effects.append(f"launch {replica.id}.{step} fails")
            raise LaunchError("no such node")
        spares = [host for host in replica.hosts if host.startswith("spare")]
        self.effects.append(f"launch {replica.id}.{step}" + "".join(f" with {host}" for host in spares))
        self.steps[replica.id] = step
        self.joined[replica.id] = set()
        self.asked.pop(replica.id, None)
        return next(self._pids), ""

    def start_ranks(self, replica: Replica) -> None:
        self.effects.append(f"start {replica.id}.{replica.attempt}")
        assert self.joined[replica.id] == set(range(self.hosts)), "ranks are started before all agents are there"
        assert not self.running.get(replica.id), "ranks are started beside older ones"
        assert replica.addresses[0] and replica.agents[0], "no rendezvous address"
        self.running[replica.id] = set(range(self.hosts))
        self.asked.pop(replica.id, None)

    def clear_ranks(self, replica: Replica) -> None:
        self.effects.append(f"clear {replica.id}.{replica.attempt}")
        self.asked[replica.id] = "clear"

    def hold_reason(self) -> str | None:
        return self.held

    def end_step(self, replica: Replica, grace: float) -> None:
        assert self.steps[replica.id] == replica.step
        self.effects.append(f"end {replica.id}.{replica.step} grace {grace:g}")
        self.asked[replica.id] = "end"

    # --- Events -----------------------------------------------------------------------------------------------------

    @property
    def code(self) -> int | None:
        return self.supervisor.state.ended

    def replica(self, number: int) -> Replica:
        return self.supervisor.state.replicas[number]

    def take(self, kind: Kind, replica: int | None = None, /, **data: Any) -> None:
        """Delivers an event 1 ms after the last one, and checks that the Supervisor leaves no action pending."""
        self.now = round(self.now + 0.001, 3)
        self.supervisor.record(kind, replica, **data)
        self.supervisor.act()
        assert self.code is not None or self.held or not decide(self.now, self.supervisor.state, self.policy)[0]

    def wait(self, seconds: float) -> None:
        self.now = round(self.now + seconds, 3)
        self.supervisor.act()

    def join(self, replica: int, *indexes: int) -> None:
        """Connects the agents with these indexes, by default all."""
        for index in indexes or range(self.hosts):
            self.joined[replica].add(index)
            self.take(Kind.AGENT_JOINED, replica, step=self.steps[replica], index=index, port=20_000 + index,
                      address=f"10.0.0.{index}", step_id=f"7.{self.steps[replica]}")  # fmt: skip

    def progress(self, replica: int) -> None:
        self.take(Kind.PROGRESSED, replica, attempt=self.replica(replica).attempt)

    def quorum(self, replica: int) -> None:
        self.take(Kind.QUORUM, replica, attempt=self.replica(replica).attempt)

    def commit(self, replica: int, step: int | None = None) -> None:
        self.take(Kind.COMMIT, replica, attempt=self.replica(replica).attempt, committed=True, step=step)
        self.progress(replica)

    def phase(self, replica: int, phase: str) -> None:
        """Reports a phase from rank 0."""
        self.take(Kind.PHASE, replica, attempt=self.replica(replica).attempt, rank=0, phase=phase)

    def fail(self, replica: int, what: str = "rank 0 was killed by SIGKILL", rank: int = 0) -> None:
        self.take(Kind.RANK_FAILED, replica, attempt=self.replica(replica).attempt, rank=rank, what=what)

    def crash(self, replica: int, step: int | None = None) -> None:
        """Fails rank 0 with exit code 1 at this training step, and clears the other ranks."""
        attempt = self.replica(replica).attempt
        data = {"attempt": attempt, "rank": 0, "host": self.replica(replica).hosts[0], "train_step": step}
        self.take(Kind.RANK_FAILED, replica, what="rank 0 exited with code 1", code=1, **data)
        if self.asked.get(replica) == "clear":
            self.cleared(replica)

    def reach(self, replica: int, step: int) -> None:
        """Reports that a replica has reached a training step."""
        self.progress(replica)
        self.take(Kind.PROGRESS, replica, attempt=self.replica(replica).attempt, step=step)

    def done(self, replica: int, *ranks: int) -> None:
        """Exits these ranks with code 0, by default all."""
        for rank in ranks or range(self.hosts * self.ranks):
            if not ranks or len(self.replica(replica).done_ranks) + 1 == self.hosts * self.ranks:
                self.running[replica] = set()
            self.take(Kind.RANK_DONE, replica, attempt=self.replica(replica).attempt, rank=rank)

    def cleared(self, replica: int, *indexes: int) -> None:
        """Reports that agents have stopped the remaining ranks."""
        for index in indexes or range(self.hosts):
            assert self.asked.get(replica) == "clear"
            self.running.get(replica, set()).discard(index)
            attempt = self.replica(replica).attempt
            self.take(Kind.AGENT_CLEARED, replica, attempt=attempt, index=index, port=21_000 + attempt)

    def silent(self, replica: int, index: int = 0) -> None:
        """Times out an agent's heartbeat. Its ranks may still be running."""
        host = self.replica(replica).hosts[index]
        self.take(
            Kind.AGENT_LOST,
            replica,
            step=self.steps[replica],
            index=index,
            host=host,
            what="the agent is silent",
            age=15.0,
        )

    def unhealthy(self, replica: int, index: int = 0, what: str = "0 of 8 GPUs were found") -> None:
        """Fails a node's health check, which makes its agent exit."""
        host = self.replica(replica).hosts[index]
        self.joined.get(replica, set()).discard(index)
        self.take(Kind.HOST_UNFIT, replica, step=self.steps[replica], index=index, host=host, what=what)

    def spare(self, host: str, status: str) -> None:
        """Reports an idle spare as `healthy` or `unhealthy`."""
        self.take(Kind.HOST_FIT if status == "healthy" else Kind.HOST_UNFIT, host=host, what="its file server is away")

    def exit(self, replica: int, what: str = "the step exited with code 137") -> None:
        """Exits the job step and all its processes."""
        step = self.steps.pop(replica)
        self.running.pop(replica, None)
        self.asked.pop(replica, None)
        self.take(Kind.STEP_EXITED, replica, step=step, code=137, what=what)

    def away(self, replica: int) -> None:
        """Fails the launch because Slurm did not respond."""
        self._not_started(replica, unanswered=True)

    def refused(self, replica: int) -> None:
        """Fails the launch because Slurm refused it."""
        self._not_started(replica)

    def _not_started(self, replica: int, **data: Any) -> None:
        step = self.steps.pop(replica)
        what = "srun exited with code 97"
        self.take(Kind.STEP_EXITED, replica, step=step, code=97, what=what, **data)

    def up(self, replica: int) -> None:
        """Connects the replica's agents and reports progress."""
        self.join(replica)
        self.progress(replica)

    def launcher(self, status: str) -> None:
        """Sets the launcher to `broken` or `fixed`."""
        self.launcher_works = status == "fixed"

    def stop(self, code: int = 143, why: str = "") -> None:
        """Stops the run for `why`, or else at the user's request."""
        reason = Reason.OTHER if why else Reason.USER_STOP
        self.take(Kind.STOP_REQUESTED, why=why or "the user requested a stop", reason_code=reason, code=code)

    def restart(self) -> None:
        """Replaces the controller with one that replays the log."""
        lines = "".join(event.to_line() for event in self.recorded).splitlines()
        events = [event for event in map(Event.from_line, lines) if event is not None]
        assert events == self.recorded
        state = fold(events)
        assert state == self.supervisor.state
        self.supervisor = Supervisor(self.policy, self, self.recorded.append, lambda: self.now)
        self.supervisor.state = state
        self.supervisor.act()

    def obey(self, replica: int) -> None:
        """Completes the replica's pending command."""
        if self.asked.get(replica) == "end":
            self.exit(replica, "as asked")
        elif self.replica(replica).state is State.CLEARING:
            self.cleared(replica)

    def settle(self, rounds: int = 200) -> None:
        """Completes pending commands and advances the clock until the run has ended."""
        for _ in range(rounds):
            if self.code is not None:
                return
            for replica in list(self.asked):
                self.obey(replica)
            self.wait(5.0)
        raise AssertionError(f"the run does not end: {self.supervisor.reasons}")

    @property
    def all_final(self) -> bool:
        return all(replica.state in FINAL for replica in self.supervisor.state.replicas)

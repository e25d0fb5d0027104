"""Property test: hypothesis delivers random sequences of events to the real Supervisor."""

from __future__ import annotations

from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, STEP_EXISTS, State
from tests.support.world import World

POLICY = Policy(min_replicas=2, in_place=Budget(2, 100.0), step=Budget(2, 300.0), backoff=1.0, backoff_max=8.0)
NUMBERS = st.integers(0, 2)


class AnyHistory(RuleBasedStateMachine):
    """Three replicas of two nodes. `World` itself fails if job steps or attempts overlap, or if the Supervisor raises
    or leaves an action pending."""

    world: World
    old: list[Event]

    @initialize(works=st.booleans())
    def begin(self, works: bool) -> None:
        self.world = World(replicas=3, hosts=2, policy=POLICY, launcher_works=works, spares=2)

    def state(self, replica: int) -> State:
        return self.world.replica(replica).state

    def over(self) -> bool:
        return self.world.code is not None

    @rule(replica=NUMBERS, index=st.integers(0, 1))
    def an_agent_reports(self, replica: int, index: int) -> None:
        if replica in self.world.steps and index not in self.world.joined[replica] and not self.over():
            self.world.join(replica, index)

    @rule(replica=NUMBERS)
    def it_trains(self, replica: int) -> None:
        if self.world.running.get(replica):
            self.world.progress(replica)

    @rule(replica=NUMBERS, rank=st.integers(0, 1))
    def a_rank_fails(self, replica: int, rank: int) -> None:
        if rank in self.world.running.get(replica, ()):
            self.world.fail(replica, rank=rank)

    @rule(replica=NUMBERS)
    def all_ranks_succeed(self, replica: int) -> None:
        if len(self.world.running.get(replica, ())) == 2 and self.state(replica) in RANKS_RUN:
            self.world.done(replica)

    @rule(replica=NUMBERS, index=st.integers(0, 1))
    def an_agent_clears(self, replica: int, index: int) -> None:
        if self.world.asked.get(replica) == "clear" and self.state(replica) is State.CLEARING:
            self.world.cleared(replica, index)

    @rule(replica=NUMBERS, index=st.integers(0, 1))
    def an_agent_is_silent(self, replica: int, index: int) -> None:
        if index in self.world.joined.get(replica, ()) and replica in self.world.steps:
            self.world.silent(replica, index)

    @rule(replica=NUMBERS, index=st.integers(0, 1))
    def a_host_fails_its_check(self, replica: int, index: int) -> None:
        waits = self.world.replica(replica).state in (State.LAUNCHING, State.CLEARING)
        if waits and replica in self.world.steps and not self.over():
            self.world.unhealthy(replica, index % self.world.hosts)

    @rule(number=st.integers(0, 1), status=st.sampled_from(["healthy", "unhealthy"]))
    def a_spare_is_checked(self, number: int, status: str) -> None:
        if f"spare{number}" in self.world.supervisor.state.spares and not self.over():
            self.world.spare(f"spare{number}", status)

    @rule(replica=NUMBERS)
    def a_step_exits(self, replica: int) -> None:
        if replica in self.world.steps:
            self.world.exit(replica)

    @rule(seconds=st.sampled_from([0.1, 2.0, 30.0, 130.0]))
    def time_passes(self, seconds: float) -> None:
        self.world.wait(seconds)

    @rule(data=st.data())
    def a_stale_event_arrives(self, data: Any) -> None:
        """Redelivers an event of an earlier attempt or job step."""
        old = [e for e in self.world.recorded if e.replica is not None and self.is_old(e)]
        if old:
            event = data.draw(st.sampled_from(old))
            before = self.world.supervisor.state
            self.world.take(event.kind, event.replica, **event.data)
            assert self.world.supervisor.state == before

    def is_old(self, event: Event) -> bool:
        assert event.replica is not None
        replica = self.world.replica(event.replica)
        if event.kind in (Kind.PROGRESSED, Kind.RANK_FAILED, Kind.RANK_DONE, Kind.AGENT_CLEARED):
            return bool(event.data["attempt"] < replica.attempt)
        if event.kind in (Kind.AGENT_JOINED, Kind.AGENT_LOST, Kind.STEP_EXITED):
            return bool(event.data["step"] < replica.step)
        return False

    @rule(status=st.sampled_from(["broken", "fixed"]))
    def the_launcher_changes(self, status: str) -> None:
        self.world.launcher(status)

    @rule()
    def the_controller_dies(self) -> None:
        self.world.restart()

    @precondition(lambda self: len(self.world.recorded) > 40)
    @rule(code=st.sampled_from([143, 75]))
    def a_stop_is_requested(self, code: int) -> None:
        if not self.over():
            self.world.stop(code)

    @rule()
    def a_quorum_is_seen(self) -> None:
        self.world.quorum(0)

    @invariant()
    def state_matches_the_cluster(self) -> None:
        for replica in self.world.supervisor.state.replicas:
            exists = replica.id in self.world.steps
            assert exists == (replica.state in STEP_EXISTS)
            if replica.state in RANKS_RUN:
                assert self.world.running[replica.id]
            if replica.state in FINAL:
                assert not self.world.running.get(replica.id)

    @invariant()
    def the_budgets_hold(self) -> None:
        now = self.world.now
        for replica in self.world.supervisor.state.replicas:
            present = max((t for t, r in replica.restarts if r == "spare"), default=0.0)
            for level, budget in (("in place", POLICY.in_place), ("by step", POLICY.step)):
                recent = [t for t, r in replica.restarts if r == level and now - t < budget.seconds and t > present]
                assert len(recent) <= budget.restarts

    @invariant()
    def no_node_is_assigned_twice(self) -> None:
        state = self.world.supervisor.state
        hosts = [host for replica in state.replicas for host in replica.hosts]
        assert len({*hosts, *state.spares}) == len(hosts) + len(state.spares)

    def teardown(self) -> None:
        """Checks that a stop ends the run from any state."""
        if hasattr(self, "world"):
            if not self.over():
                self.world.stop()
            self.world.settle()
            assert not self.world.steps
            assert sum(event.kind is Kind.RUN_ENDED for event in self.world.recorded) == 1


TestAnyHistory = AnyHistory.TestCase
TestAnyHistory.settings = settings(max_examples=60, stateful_step_count=40)

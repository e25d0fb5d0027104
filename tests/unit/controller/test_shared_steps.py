"""With a constant global batch, the controller's timeouts follow the number of replicas that train."""

from dataclasses import replace

import pytest

from slurm_ft.controller.checkpoints.save_budget import SaveBudget
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.progress import RunProgress
from slurm_ft.core.save_time import STEPS, SaveTime
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import Replica, RunState, State

REPLICAS = 16


class Run:
    """Its first replicas train, and the others are vacant."""

    def __init__(self, is_constant=True, jobs=1):
        policy = Policy(jobs=jobs)
        self.now = 0.0
        self.progress = RunProgress()
        self.progress.replay(Event(0.0, Kind.DATA_MODE, 0, {"exact": is_constant}))
        self.hangs = HangDetector(policy.hang_after, 1)
        self.estimate = SaveTime(policy, Index(), True, lambda: self.progress.batch_sharers(self.state))
        spec = RunSpec("r", ReplicaSpec(("true",)), REPLICAS, policy=policy)
        self.budget = SaveBudget(spec, self.estimate, lambda: self.state, lambda: self.now, bool, bool)
        self.keep(REPLICAS)

    def keep(self, count):
        states = [State.TRAINING] * count + [State.PARKED] * (REPLICAS - count)
        self.state = RunState(tuple(Replica(n, (f"h{n}",), state=state) for n, state in enumerate(states)))
        self.training = range(count)
        for number in range(count, REPLICAS):
            self.hangs.started(number)  # as its next attempt will

    def hung_after(self, seconds):
        now = self.now + seconds
        return [number for number, _, _ in self.hangs.find(self.state, self.progress, now, now)]

    def train(self, steps, seconds):
        for _ in range(steps):
            assert not self.hung_after(seconds)
            self.now += seconds
            for number in self.training:
                entry = self.progress.of(number)
                entry.step = (entry.step or 0) + 1
                self.hangs.moved(number, self.now)
            self.estimate.sample(self.progress.replicas.items(), self.now)
        return self


@pytest.mark.parametrize("is_constant", [True, False])
def test_a_replica_that_keeps_a_peer_waiting_gets_twenty_of_the_longer_steps(is_constant):
    run = Run(is_constant).train(9, 30)
    run.keep(2)
    run.hangs.waits(1, 0, 1)
    limit = 20 * (240 if is_constant else 30)
    assert run.hung_after(limit) == []
    assert run.hung_after(limit + 1) == [0]


def test_the_hang_timeout_is_short_again_when_the_replicas_have_returned():
    run = Run().train(9, 30)
    run.keep(2)
    run.train(40, 240)
    assert run.hangs.step_seconds(0) == 240
    run.keep(REPLICAS)
    run.train(17, 30)
    run.hangs.waits(1, 0, 1)
    assert 0 in run.hung_after(20 * 30 + 1)


def test_a_joiner_outlasts_the_step_that_heals_it():
    run = Run().train(9, 200)
    run.keep(1)
    joiner = replace(run.state.replicas[1], state=State.RUNNING, since=run.now)
    run.state = replace(run.state.with_replica(joiner), uses_torchft=True)
    run.progress.of(1).member = "replica_1"
    assert not run.hung_after(REPLICAS * 200)
    assert run.hung_after(3 * REPLICAS * 200 + 1) == [1]


@pytest.mark.parametrize("step", [30, 60])
def test_the_time_to_save_grows_as_soon_as_replicas_leave_and_shrinks_when_they_return(step):
    run = Run().train(9, step)
    assert run.budget.needed_seconds() == STEPS * step
    run.keep(2)
    assert run.budget.needed_seconds() == STEPS * 8 * step
    run.keep(REPLICAS)
    assert run.budget.needed_seconds() == STEPS * step


@pytest.mark.parametrize(("is_constant", "step"), [(True, 240), (False, 30)])
def test_a_shared_run_reserves_the_time_that_one_job_needs_to_save(is_constant, step):
    run = Run(is_constant, jobs=8).train(9, 30)
    assert run.estimate.seconds == STEPS * 30
    assert run.budget.needed_seconds() == STEPS * step
    run.keep(2)
    assert run.train(40, step).budget.needed_seconds() == STEPS * step


def test_a_new_controller_relies_on_the_agents_and_its_predecessor_until_it_has_timed_steps():
    run = Run(jobs=8)
    run.keep(2)
    run.progress.of(0).report_seconds = 100
    run.budget.earlier_seconds = 2000
    run.train(1, 240)
    assert run.estimate.seconds == STEPS * 100
    assert run.budget.needed_seconds() == 2000
    assert run.train(5, 240).budget.needed_seconds() == STEPS * 240

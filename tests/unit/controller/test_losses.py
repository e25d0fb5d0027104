"""What the controller makes of the losses of several replicas, and which checkpoint it keeps for them."""

from dataclasses import asdict, replace

import pytest

from slurm_ft.controller.detect.losses import LossMonitor
from slurm_ft.core.checkpoints import Index
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.rollback_state import Rollback
from slurm_ft.core.state import Replica, RunState, State
from slurm_ft.core.transitions import observe


class Run:
    """Replicas with a checkpoint of every tenth step."""

    def __init__(self, count=2):
        replicas = tuple(Replica(n, (f"node{n}",), 1, state=State.TRAINING, attempt=1) for n in range(count))
        self.state = RunState(replicas, uses_torchft=True, can_roll_back=True)
        self.index = Index()
        self.monitor = LossMonitor(self, self.index)

    def record(self, kind, **data):
        event = Event(0.0, kind, None, data)
        self.state = observe(self.state, event)
        if kind in Index.KINDS:
            self.index.observe(event)
        self.monitor.observe(event)

    def train(self, first, last, *losses):
        for step in range(first, last + 1):
            for replica, loss in zip(self.state.replicas, losses, strict=False):
                self.monitor.on_heartbeat(replica.id, 0, {"attempt": replica.attempt, "losses": [(step, loss)]})
            if step % 10 == 0:
                self.index.observe(Event(step, Kind.CHECKPOINT_ENDED, None, checkpoint(step)))

    def streak(self, number, first, last):
        self.monitor.on_streak(number, {"attempt": self.state.replicas[number].attempt, "first": first, "last": last})

    def restart(self, number, **changes):
        self.state = self.state.with_replica(replace(self.state.replicas[number], **changes))


def checkpoint(step):
    return {"step": step, "path": f"step-{step}", "complete": True}


@pytest.fixture
def run():
    return Run()


def test_a_rise_begins_in_the_replica_that_had_the_bad_batch_and_not_at_the_sync_step(run):
    run.train(1, 105, 2.0, 2.0)
    run.train(106, 120, 2.0, 9.0)
    assert run.monitor.way_back().step == 100
    run.train(121, 140, 9.0, 9.0)
    assert run.state.loss_rise.first == 105


def test_a_rise_lasts_while_any_replica_has_a_high_loss(run):
    run.train(1, 50, 2.0, 2.0)
    run.train(51, 150, 2.0, 9.0)
    assert run.state.loss_rise.first == 50
    run.restart(1, state=State.PARKED)
    run.train(151, 170, 2.0)
    assert run.state.loss_rise is None


def test_a_replica_that_is_away_keeps_no_checkpoint_and_returns_with_the_present_level(run):
    run.train(1, 50, 2.0, 2.0)
    run.restart(1, state=State.PARKED)
    for step in range(51, 551):
        run.train(step, step, 2.0 * 1.002 ** (step - 50))
    assert run.monitor.way_back().step == 540
    run.restart(1, state=State.TRAINING, attempt=2)
    run.train(551, 600, 5.5, 5.5)
    assert run.state.loss_rise is None


def test_skipped_steps_do_not_vouch_for_the_model(run):
    run.train(1, 100, 2.0)
    run.record(Kind.ROLLED_BACK, **asdict(Rollback("r", 70, 80, skip=70)))
    run.restart(0, attempt=2)
    run.train(71, 79, 2.0)
    run.train(80, 200, 9.0)
    assert run.state.loss_rise.first == 79
    assert run.monitor.way_back().step == 70


@pytest.mark.parametrize(("losses", "first"), [((2.0, 2.0), 50), ((), 52)], ids=["with_losses", "without"])
def test_non_finite_gradients_in_two_replicas_are_a_rise(run, losses, first):
    run.train(1, 50, *losses)
    run.streak(0, 53, 72)
    assert run.state.loss_rise is None
    run.streak(1, 55, 74)
    assert (run.state.loss_rise.first, run.state.loss_rise.last) == (first, 74)
    assert run.monitor.is_stuck

    run.record(Kind.ROLLED_BACK, **asdict(Rollback("id", 40, first)))
    run.streak(1, 55, 74)
    assert not run.monitor.is_stuck


def test_non_finite_gradients_beside_a_training_peer_or_at_other_steps_are_no_rise(run):
    run.streak(0, 11, 30)
    run.restart(0, attempt=2)
    run.streak(0, 31, 50)
    run.streak(1, 60, 79)
    assert run.state.loss_rise is None


def test_a_single_replica_shows_the_rise_by_a_restart_and_on_its_spare(run):
    run.restart(1, state=State.PARKED)
    run.streak(0, 11, 30)
    run.streak(0, 11, 30)  # from another rank
    assert run.state.loss_rise is None

    run.state = replace(run.state, spares=("spare",))
    run.restart(0, attempt=2)
    run.streak(0, 11, 30)
    assert run.state.loss_rise is None
    run.restart(0, attempt=3, hosts=("other",))
    run.streak(0, 21, 40)
    assert (run.state.loss_rise.first, run.state.loss_rise.last) == (10, 40)


def test_most_replicas_must_lack_a_finite_gradient_and_the_last_update_is_suspect():
    run = Run(5)
    run.train(1, 70, *[2.0] * 5)
    for number in range(3):
        assert run.state.loss_rise is None
        run.streak(number, 51, 70)
    assert run.state.loss_rise.first == 50
    assert run.monitor.way_back().step == 40

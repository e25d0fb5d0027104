"""Which replica may write the final model. tests/simulations/stories/test_one_history.py has whole runs."""

from types import SimpleNamespace

import pytest

from slurm_ft.controller.checkpoints.final_save import REPORT_LAG, FinalSaves
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.hangs import HangDetector
from slurm_ft.core.progress import RunProgress
from tests.support.world import World


class Ending(World):
    """Two replicas that have committed the last sync step."""

    def __init__(self):
        super().__init__(replicas=2)
        for number in range(2):
            self.join(number)
            self.quorum(number)
            self.commit(number, 9)
        peers = SimpleNamespace(missing=set())
        training = SimpleNamespace(progress=RunProgress())
        self.saves = FinalSaves(
            self.policy, self.supervisor, peers, training, HangDetector(300, 1), lambda: self.now, print
        )

    def turn(self, number, **fields):
        request = {"id": "final", "attempt": 1, "step": 10, "is_first": False, "silent": []} | fields
        return self.saves.turn(number, request, self.now)

    def report(self, kind, number, **result):
        self.take(kind, number, id="periodic", attempt=1, step=9, **result)


@pytest.fixture
def world():
    return Ending()


def test_the_turn_is_kept_for_the_first_replica(world):
    assert world.turn(1) == "wait"
    assert world.turn(0) == "write"


def test_the_wait_for_the_first_replica_begins_anew_after_a_rollback(world):
    assert world.turn(1) == "wait"
    world.now += 2 * world.policy.outage_timeout
    world.saves.observe(Event(world.now, Kind.ROLLED_BACK, None, {}))
    assert world.turn(1) == "wait"


def test_a_replica_whose_write_has_failed_waits_for_the_peer_that_writes_in_its_place(world):
    world.report(Kind.CHECKPOINT_ENDED, 0, complete=False, error="disk full")
    assert world.turn(0) == "wait"  # the peer's report may be on its way

    world.report(Kind.CHECKPOINT_STARTED, 1)
    world.wait(2 * REPORT_LAG)
    assert world.turn(0) == "wait"

    world.report(Kind.CHECKPOINT_ENDED, 1, complete=True)
    assert world.turn(0) == "write"


def test_a_replica_that_has_left_its_loop_waits_for_a_peer_whose_last_commit_is_on_its_way(world):
    left = {"step": 11, "is_implied": True}
    world.commit(0, 10)
    assert world.turn(0, is_first=True, **left) == "wait"

    world.commit(1, 10)
    world.wait(2 * REPORT_LAG)
    assert world.turn(0, is_first=True, **left) == "wait"

    assert world.turn(1, **left) == "wait"
    assert world.turn(0, is_first=True, **left) == "write"

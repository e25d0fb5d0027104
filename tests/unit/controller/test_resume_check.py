"""Which of a replica's reports shows whether it has resumed."""

from unittest import mock

import pytest

from slurm_ft.core.state import Replica, RunState, State
from tests.unit.controller.fake_server import FakeServer, make_controller


@pytest.mark.parametrize(("member", "is_checked"), [(None, True), ("replica_0:a", False)])
def test_step_of_a_torchft_replica_counts_only_with_its_commit(tmp_path, member, is_checked):
    """A late replica reports its warm-up step before it heals."""
    controller = make_controller(tmp_path, FakeServer())
    controller.supervisor.state = RunState((Replica(0, ("h0",), state=State.TRAINING, attempt=1, step=1, pid=1),))
    training = controller.training
    training.resume = mock.Mock(**{"check_start.return_value": None})
    if member:
        training.progress.joined(0, {"attempt": 1, "id": member, "timeouts": {}})
    training.on_progress(0, {"attempt": 1, "step": 1}, 0.0)
    assert training.resume.check_start.called is is_checked

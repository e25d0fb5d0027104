"""The way of a rank's batch digests to the response. tests/processes/train/test_batch_digests.py has their source."""

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.controller.agents import AgentRecord
from slurm_ft.core.state import Replica, RunState, State
from tests.unit.controller.fake_server import FakeServer, make_controller


def controller_after(tmp_path, *packets, **state):
    """Each packet is a replica, its attempt, a digest and whether that is conclusive."""
    controller = make_controller(tmp_path, FakeServer())
    replicas = [Replica(n, (f"h{n}",), state=State.TRAINING, attempt=2, step=1, pid=1) for n in range(2)]
    controller.supervisor.state = RunState(tuple(replicas), **state)
    for replica, attempt, digest, is_conclusive in packets:
        reports = []
        aggregator = ReportAggregator(attempt, reports.append, print)
        aggregator.handle_packet(0, {"type": "batch_digest", "digest": digest, "is_conclusive": is_conclusive})
        controller.dispatcher._on_report(AgentRecord(replica, 1, 0, f"h{replica}", 0.0), *reports)
    return controller


@pytest.mark.parametrize(
    ("replica", "attempt", "digest", "stops"),
    [(0, 2, "a", True), (0, 2, "b", False), (1, 2, "a", False), (0, 1, "a", False)],
    ids=["same batches", "other batches", "ranks of one replica", "lost work is repeated"],
)
def test_only_live_replicas_with_equal_digests_end_the_run(tmp_path, replica, attempt, digest, stops):
    controller = controller_after(tmp_path, (replica, attempt, digest, True), (1, 2, "a", True))
    state = controller.supervisor.state
    assert ("replicas 0 and 1 train the same batches" in state.stop) == stops
    assert state.stop_code == (93 if stops else 0)
    assert not controller.training.progress.warnings


@pytest.mark.parametrize(
    ("is_conclusive", "state"),
    [(False, {}), (True, {"trained_earlier": True}), (True, {"is_mesh": True})],
    ids=["labels or a later join", "a resume", "a process mesh"],
)
def test_other_matches_only_get_a_warning(tmp_path, is_conclusive, state):
    controller = controller_after(tmp_path, (0, 2, "a", is_conclusive), (1, 2, "a", is_conclusive), **state)
    assert not controller.supervisor.state.stop
    assert "replicas 0 and 1 train the same batches" in controller.training.progress.warnings["same_batches"]

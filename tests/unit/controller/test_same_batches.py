"""The way of a rank's batch digests to the warning. tests/processes/train/test_batch_digests.py has their source."""

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.controller.agents import Peer
from slurm_ft.core.state import Replica, RunState, State
from tests.unit.controller.fake_server import FakeServer, make_controller


@pytest.mark.parametrize(
    ("replica", "attempt", "digest", "warns"),
    [(0, 2, "a", True), (0, 2, "b", False), (1, 2, "a", False), (0, 1, "a", False)],
    ids=["same batches", "other batches", "ranks of one replica", "lost work is repeated"],
)
def test_only_live_replicas_with_equal_digests_get_a_warning(tmp_path, replica, attempt, digest, warns):
    controller = make_controller(tmp_path, FakeServer())
    replicas = [Replica(n, (f"h{n}",), state=State.TRAINING, attempt=2, step=1, pid=1) for n in range(2)]
    controller.supervisor.state = RunState(tuple(replicas))

    def send(replica, attempt, digest):
        reports = []
        aggregator = ReportAggregator(attempt, reports.append, print)
        aggregator.handle_packet(0, {"type": "batch_digest", "digest": digest})
        controller.dispatcher._on_report(Peer(replica, 1, 0, f"h{replica}", 0.0), *reports)

    send(replica, attempt, digest)
    send(1, 2, "a")
    warning = controller.training.progress.warnings.get("same_batches", "")
    assert ("replicas 0 and 1 train the same batches" in warning) == warns

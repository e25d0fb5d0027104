"""Real replicas lose their links through the fault `link`.

tests/simulations/stories/test_failed_links.py has the variants.
"""

import pytest

from slurm_ft.core.events import Kind
from tests.processes.local import replicated

pytest.importorskip("torchft")
pytestmark = pytest.mark.compares


def commits(run, replica, attempt=1):
    votes = run.events(Kind.COMMIT, replica)
    return [vote for vote in votes if vote.data["committed"] and vote.data["attempt"] == attempt]


def assert_all_work_is_saved(run, replicas):
    save = run.events(Kind.SAVE_ENDED)[-1].data
    assert save["complete"]
    failed = [vote.data["step"] for r in replicas for vote in run.events(Kind.COMMIT, r) if not vote.data["committed"]]
    assert save["step"] >= max(failed)
    replicated.assert_trained(save["path"], save["step"])


def test_a_replica_with_a_dead_link_moves_to_the_spare_and_heals(run):
    replicated.start(run, "--replicas=3", "--min-replicas=2", "--spares=1")
    run.wait_until(lambda: all(commits(run, replica) for replica in range(3)))
    run.inject(0, "link")
    run.wait_until(lambda: commits(run, 0, attempt=2))
    run.call("stop", str(run.paths.root))
    assert run.ended()[0] == 143
    (failure,) = run.events(Kind.RANK_FAILED)
    assert failure.replica == 0 and failure.data["link"] and failure.data["injected"]
    assert [event.data["bad"] for event in run.events(Kind.HOST_REPLACED)] == [failure.data["host"]]
    assert_all_work_is_saved(run, [1, 2])


def test_a_dead_link_of_a_required_replica_ends_the_run_with_a_checkpoint(run):
    replicated.start(run, "--replicas=2", "--min-replicas=2", "--ranks-per-node=2", "--outage-timeout=3s")
    run.wait_until(lambda: all(commits(run, replica) for replica in range(2)))
    run.inject(1, "link")
    code, log = run.ended()
    assert code == 75 and "Network is down" in log
    assert len(run.events(Kind.RANKS_STARTED)) == 2
    assert_all_work_is_saved(run, [0])

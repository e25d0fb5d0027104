"""Which node is blamed for non-finite gradients, with the real Supervisor."""

import pytest

from slurm_ft.agent.aggregator import ReportAggregator
from slurm_ft.core import nonfinite
from slurm_ft.core.events import Kind
from slurm_ft.observe import report
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from tests.simulations.stories.restarts import recover, training


def check(world):
    for kind, replica, data in nonfinite.check(world.supervisor.state, world.now):
        world.take(kind, replica, **data)
        if kind is Kind.RANK_FAILED:
            recover(world, replica)
            world.progress(replica)


def bad_steps(world, count, *nodes, seconds=10.0):
    """`nodes` are pairs of a replica and an index into its nodes."""
    for step in range(count):
        for replica, index in nodes:
            world.take(Kind.NONFINITE, replica, rank=index, host=world.replica(replica).hosts[index], step=step + 4)
            check(world)
        world.wait(seconds)
        check(world)


def test_a_node_is_named_at_once_and_replaced_when_it_repeats():
    world = training(3, hosts=2, spares=2)
    bad_steps(world, 2, (1, 1))
    assert "replica 1 on node3 has a non-finite gradient at step 5" in EventFormatter().line(world.recorded[-1])
    notes = report.compute(Ledger(world.recorded)).status.notes
    assert notes == ("replica 1 on node3 had 2 non-finite gradients, the last at step 5",)
    world.restart()
    bad_steps(world, 1, (1, 1))
    assert world.replica(1).hosts == ("node2", "spare0")
    assert world.supervisor.state.bad_hosts == {"node3"}
    result = report.compute(Ledger(world.recorded))
    assert not result.status.notes and [incident.cause for incident in result.incidents] == ["non-finite"]
    assert "replica 1 on node3 had 3 non-finite gradients, the last at step 4" in report.lines(result)
    assert report.to_json(result)["nonfinite"] == [{"replica": 1, "host": "node3", "count": 3, "step": 4}]


@pytest.mark.parametrize(
    ("replicas", "spares", "nodes", "seconds"),
    [
        pytest.param(3, 0, [(1, 0)], 10, id="no spare"),
        pytest.param(1, 1, [(0, 0)], 10, id="no peer"),
        pytest.param(3, 1, [(0, 0), (1, 0), (2, 1)], 10, id="all replicas"),
        pytest.param(3, 1, [(1, 0), (1, 1)], 10, id="all nodes of a replica"),
        pytest.param(3, 1, [(1, 0)], nonfinite.WINDOW / 2, id="rarely"),
    ],
)
def test_nothing_is_restarted_unless_a_spare_can_help(replicas, spares, nodes, seconds):
    world = training(replicas, hosts=2, spares=spares)
    effects = list(world.effects)
    bad_steps(world, 10, *nodes, seconds=seconds)
    assert world.effects == effects


@pytest.mark.parametrize(("peers", "blamed"), [([], {"node1"}), ([(0, 0), (2, 0)], set())], ids=["alone", "all"])
def test_a_node_is_not_blamed_before_its_peers_can_report_the_same_steps(peers, blamed):
    world = training(3, spares=1)
    bad_steps(world, nonfinite.REPEATS, (1, 0), seconds=0)
    world.wait(nonfinite.REPORT_DELAY / 2)
    check(world)
    assert not world.supervisor.state.bad_hosts

    bad_steps(world, nonfinite.REPEATS, *peers, seconds=0)
    world.wait(nonfinite.REPORT_DELAY)
    check(world)
    assert world.supervisor.state.bad_hosts == blamed


def test_two_faulty_nodes_do_not_hide_each_other():
    world = training(5, spares=2)
    bad_steps(world, 3, (1, 0), (3, 0))
    check(world)
    assert world.supervisor.state.bad_hosts == {"node1", "node3"}


def test_bad_data_in_one_replica_costs_no_spare():
    world = training(3, spares=2)
    bad_steps(world, 20, (1, 0))
    state = world.supervisor.state
    assert (world.replica(1).attempt, state.spares, state.bad_hosts) == (2, ("spare1", "node1"), set())


def test_mismatches_in_a_replay_count_like_non_finite_gradients():
    world = training(3, spares=1)
    sent = []
    ReportAggregator(1, sent.append, lambda *_: None).handle_packet(
        0, {"type": "nonfinite", "step": 4, "mismatch": True}
    )
    for _ in range(2):
        world.take(Kind.NONFINITE, 1, rank=0, host="node1", step=4, mismatch=sent[0]["mismatch"])
    assert "replica 1 on node1 has a non-reproducible gradient at step 4" in EventFormatter().line(world.recorded[-1])
    notes = report.compute(Ledger(world.recorded)).status.notes
    assert notes == ("replica 1 on node1 had 2 non-reproducible gradients, the last at step 4",)

    bad_steps(world, 1, (1, 0))
    assert world.supervisor.state.bad_hosts == {"node1"}
    assert "had 3 non-finite or non-reproducible gradients" in world.supervisor.state.nonfinite["node1"].description


def test_a_mismatch_names_all_nodes_of_its_replica():
    world = training(2, hosts=2)
    world.take(Kind.NONFINITE, 1, rank=0, host="node2", step=4, mismatch=True)
    formatter = EventFormatter()
    lines = [formatter.line(event) for event in world.recorded]
    assert "replica 1 on node2 or node3 has a non-reproducible gradient" in lines[-1]


def test_the_ranks_of_a_node_count_once_and_a_retried_step_counts_again():
    sent = []
    aggregator = ReportAggregator(1, sent.append, lambda *_: None)
    for rank, step in [(0, 4), (1, 4), (1, 4), (0, 4), (0, 5), (0, 6), (1, 5), (1, 6)]:
        aggregator.handle_packet(rank, {"type": "nonfinite", "step": step})
    assert [message["step"] for message in sent] == [4, 4, 5, 6]

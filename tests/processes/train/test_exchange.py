"""Each rank's small state goes to a constant number of partners."""

import collections

import exchange_workers as workers
import pytest


@pytest.fixture
def partners_of():
    from slurm_ft.train.single_replica.jit.exchange import partners_of

    return partners_of


@pytest.mark.parametrize("nodes", [1, 2, 3, 4, 5, 16, 128])
@pytest.mark.parametrize("per_node", [1, 2, 8])
def test_each_rank_sends_and_receives_two_payloads_on_other_nodes(partners_of, nodes, per_node):
    size = nodes * per_node
    count = min(2, size - 1)
    received = collections.Counter()
    for rank in range(size):
        partners = partners_of(rank, size, per_node)
        received.update(partners)
        assert len(set(partners) - {rank}) == len(partners) == count
        other_nodes = {partner // per_node for partner in partners} - {rank // per_node}
        assert len(other_nodes) == min(2, nodes - 1)
    assert [received[rank] for rank in range(size)] == [count] * size


def test_partners_are_far_apart_and_have_the_same_local_rank(partners_of):
    assert partners_of(3, 16 * 8, 8) == [5 * 8 + 3, 10 * 8 + 3]


def test_partners_hold_the_last_payloads_whatever_their_size(start_run):
    run = start_run(1)
    assert run.join(run.start(workers.exchanges, replica=0, ranks=6)) == [0] * 6, run.log(0)


def test_checkpoint_of_rank_0_restores_the_rng_states_of_ranks_that_are_not_its_partners(start_run, tmp_path):
    run = start_run(1)
    for resumes in (0, 3, 2):
        processes = run.start(workers.saves_alone, tmp_path, resumes, replica=0, ranks=4)
        assert run.join(processes) == [0] * 4, run.log(0)

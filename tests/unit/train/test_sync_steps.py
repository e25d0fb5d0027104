"""One rank's side of ReplicatedOptimizer, DiLoCo and LocalSGD, on a mock of the Manager.

tests/processes/train has real peers.
"""

import contextlib
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, call

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.errors import UsageError
from slurm_ft.train.replicas.local_sgd import MAX_TRIES, DiLoCo, LocalSGD
from slurm_ft.train.replicas.manager import Manager
from slurm_ft.train.replicas.optimizer import gradients
from slurm_ft.train.replicas.optimizer.ddp import DataParallelRanks
from slurm_ft.train.replicas.optimizer.gradients import GradientReducer
from slurm_ft.train.replicas.optimizer.loop import Loop
from slurm_ft.train.replicas.optimizer.missed_end import MissedEnd
from slurm_ft.train.replicas.optimizer.replicated import ReplicatedOptimizer
from slurm_ft.train.replicas.optimizer.state import ReplicatedState
from slurm_ft.train.replicas.optimizer.sync_step import SyncStep
from slurm_ft.train.replicas.watchdog import StallLimit
from slurm_ft.train.runtime.stopping import pause


@pytest.fixture
def manager():
    """The only member of its quorum, so an all-reduce changes nothing."""
    manager = MagicMock(syncs=0, contributes=True, joining=False, _group_world_size=1, _use_async_quorum=False)
    manager.__class__ = Manager
    manager.last_quorum = SimpleNamespace(quorum_id=1, replica_rank=0, replica_world_size=1)
    manager.errored.return_value = None
    manager._pg.errored.return_value = None
    return manager


@pytest.fixture
def model():
    return torch.nn.Linear(2, 2)


def sgd(model):
    return torch.optim.SGD(model.parameters(), lr=0.1)


def test_two_ranks_must_share_their_gradients(model, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(UsageError, match="the 2 ranks of this replica do not share gradients"):
        ReplicatedOptimizer(model, sgd(model))


def test_a_replicated_optimizer_cannot_be_the_inner_optimizer(manager, model):
    inner = sgd(model)
    optimizer = ReplicatedOptimizer(model, inner, manager=manager)
    manager.interval = None
    manager.train_in_intervals = lambda interval: setattr(manager, "interval", interval)
    with LocalSGD(manager, model, inner, 5), pytest.raises(UsageError, match="cannot share its Manager with DiLoCo"):
        optimizer.step()


@pytest.mark.parametrize(("committed", "expected_average"), [(True, 2.0), (False, 1.0)])
def test_a_failed_step_rolls_back_a_weight_average_but_not_a_counter(model, committed, expected_average):
    average = torch.nn.Module()
    average.register_buffer("value", torch.tensor(1.0))
    counter = torch.nn.Module()
    counter.register_buffer("value", torch.tensor(1))
    state = ReplicatedState(model, [sgd(model)], {"average": average, "counter": counter})

    state.end_step(committed)
    average.value += 1
    counter.value += 1
    state.roll_back()

    assert average.value == expected_average
    assert counter.value == 2


@pytest.mark.parametrize(("error", "positions"), [(None, [b"position"]), (RuntimeError("lost a peer"), [])])
def test_stream_positions_are_exchanged_unless_the_step_has_failed(manager, model, error, positions):
    step = SyncStep(manager, ReplicatedState(model, [sgd(model)], {}), MissedEnd(manager, pytest.fail))
    manager.errored.return_value = error

    step._reduce(batches=1, flags=None, position=b"position")

    assert [message.position for message in step._messages] == positions


def test_a_reduction_on_an_accelerator_starts_and_ends_on_its_own_stream(manager, monkeypatch):
    streams = ["default"]
    used = []

    @contextlib.contextmanager
    def use_stream(stream):
        streams.append(stream)
        yield
        streams.pop()

    def allreduce(tensor, **options):
        used.append(streams[-1])
        return Mock(wait=lambda: used.append(streams[-1]))

    own_stream = Mock()
    runtime = Mock(Stream=lambda device, priority: own_stream, stream=use_stream)
    monkeypatch.setattr(torch, "get_device_module", lambda device: runtime)
    manager.allreduce = allreduce
    device = torch.device("meta")
    model = torch.nn.Linear(2, 2, device=device)
    reducer = GradientReducer(manager, DataParallelRanks(model), device)
    reducer.track(list(model.parameters()), reset=True)

    reducer.finish()

    assert used == [own_stream, own_stream]


class Quorum:
    def may_launch(self, needed):
        return True


QUORUM = Quorum()  # a reducer holds it weakly


def test_a_backward_pass_looks_up_each_parameter_only_a_few_times(manager, monkeypatch):
    parameters = [torch.zeros(1, requires_grad=True) for _ in range(200)]
    unused = torch.zeros(1, requires_grad=True)
    reducer = GradientReducer(manager, DataParallelRanks(torch.nn.Module()), torch.device("cpu"))
    reducer.track([unused, *parameters], reset=True)
    lookups = []
    monkeypatch.setattr(torch.Tensor, "__hash__", lambda tensor: lookups.append(None) or id(tensor))

    for early_reductions in (0, 1, 1):
        lookups.clear()
        manager.allreduce.reset_mock()
        reducer.watch(QUORUM.may_launch)
        for parameter in reversed(parameters):
            assert not manager.allreduce.called
            parameter.sum().backward()
        assert manager.allreduce.call_count == early_reductions
        assert len(lookups) < 20 * len(parameters)
        reducer.stop_watching()
        reducer.discard()


def watched_reducer(manager, monkeypatch, parameters):
    """Returns a reducer with a bucket for each parameter, after a step in which only the last two had a gradient."""
    monkeypatch.setattr(gradients, "MIN_BUCKET_BYTES", 1)
    reducer = GradientReducer(manager, DataParallelRanks(torch.nn.Module()), torch.device("cpu"))
    reducer.track(parameters, reset=True)
    reducer.watch(QUORUM.may_launch)
    sum(parameters[-2:]).backward()
    reducer.stop_watching()
    reducer.reorder(reducer.arrivals())
    reducer.watch(QUORUM.may_launch)
    return reducer


def test_a_bucket_without_gradients_crosses_during_the_pass(manager, monkeypatch):
    parameters = [torch.zeros(1, requires_grad=True) for _ in range(3)]
    reducer = watched_reducer(manager, monkeypatch, parameters)

    sum(parameters[-2:]).backward()

    assert manager.allreduce.call_count == len(reducer.arrivals()) == 3


def test_a_bucket_whose_copy_ran_out_of_memory_is_still_reduced(manager, monkeypatch):
    parameters = [torch.zeros(1, requires_grad=True) for _ in range(2)]
    reducer = watched_reducer(manager, monkeypatch, parameters)
    with monkeypatch.context() as patch, pytest.raises(torch.OutOfMemoryError):
        patch.setattr(gradients, "flatten", Mock(side_effect=torch.OutOfMemoryError))
        sum(parameters).backward()

    sum(parameters).backward()
    reducer.stop_watching()
    reducer.finish()

    assert manager.allreduce.call_count == 2


def test_diloco_fragments_may_share_only_frozen_parameters(manager):
    first = torch.nn.Linear(2, 2)
    second = torch.nn.Linear(2, 2)
    second.weight = first.weight
    inner = sgd(torch.nn.Sequential(first, second))

    def make_diloco():
        return DiLoCo(manager, [first, second], inner, [sgd(first), sgd(second)], sync_every=2)

    with pytest.raises(UsageError, match="`weight` of fragment 0 is also `weight` of fragment 1"):
        make_diloco()

    first.weight.requires_grad = False
    make_diloco()
    manager.train_in_intervals.assert_called_once()


def test_local_sgd_refuses_a_manager_of_another_class(model):
    with pytest.raises(TypeError, match=r"LocalSGD needs a slurm_ft\.train\.ft\.Manager"):
        LocalSGD(Mock(_group_world_size=1), model, sgd(model), sync_every=1)


@pytest.mark.parametrize(("link_failed", "votes"), [(False, MAX_TRIES), (True, 2 * MAX_TRIES)])
def test_local_sgd_retries_beyond_its_limit_only_for_a_failed_link(manager, model, link_failed, votes):
    def vote():
        manager.syncs += 1
        manager.committed = manager.syncs == 2 * MAX_TRIES
        return manager.committed

    manager.should_commit = vote
    manager.link_failed = link_failed
    optimizer = sgd(model)

    with LocalSGD(manager, model, optimizer, sync_every=1):
        optimizer.step()

    assert manager.syncs == votes


@pytest.mark.parametrize(("rank", "committed", "pauses"), [(0, True, [call("move", 7)]), (0, False, []), (1, True, [])])
def test_only_rank_0_pauses_for_a_move_and_only_after_a_commit(manager, monkeypatch, rank, committed, pauses):
    monkeypatch.setattr(pause, "_command", {"id": "move", "method": pause.PEERS})
    monkeypatch.setattr(pause, "hold", Mock())
    manager._view.rank = rank
    manager.committed = committed
    manager.current_step.return_value = 8

    Manager._hold_if_requested(manager)

    assert pause.hold.mock_calls == pauses


def test_the_loop_of_steps_can_pause_before_each_iteration_but_not_after_the_last():
    loop = Mock(_total=2, _seed=None)
    sync = loop._optimizer.sync
    sync.is_skipped = False
    sync.current_step.side_effect = lambda: sync.begin_iteration.call_count

    assert [sync.begin_iteration.call_count for _ in Loop._remaining_steps(loop, Mock())] == [1, 2]
    assert sync.begin_iteration.call_count == 2


def test_only_a_stall_that_exceeds_the_limit_raises_it():
    limit = StallLimit(60)
    limit.on_vote(committed=True)

    assert not limit.is_exceeded(50, step_seconds=1)
    assert limit.seconds(step_seconds=1) == 60

    assert limit.is_exceeded(70, step_seconds=1)
    assert limit.seconds(step_seconds=1) == 140

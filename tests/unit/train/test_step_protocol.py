"""The exchange, the tally and the division of a batch, between threads."""

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.train import signing
from slurm_ft.train.replicas.batch_division import Ability, MemberStatus
from slurm_ft.train.replicas.exchange import MAX_SLOT_BYTES, Exchange
from slurm_ft.train.replicas.step_protocol import StepProtocol, divide_batch
from tests.support.waiting import STARTUP

CPU = torch.device("cpu")


def in_quorum(size, work, healing=(), corrupt=lambda total: None):
    """Returns the result of `work(index, manager)` for each member."""
    barrier = threading.Barrier(size, timeout=STARTUP)
    terms = {}

    def member(index):
        def allreduce(tensor, reduce_op):
            terms[index] = torch.zeros_like(tensor) if index in healing else tensor.clone()
            barrier.wait()
            tensor.copy_(sum(terms.values()))
            corrupt(tensor)
            barrier.wait()
            return Mock()

        def report_error(error):
            manager.errored.return_value = error

        manager = Mock(contributes=True, allreduce=Mock(side_effect=allreduce), report_error=report_error)
        manager.last_quorum = SimpleNamespace(
            quorum_id=1, replica_rank=index, replica_world_size=size, max_world_size=size - len(healing)
        )
        manager.errored.return_value = manager._pg.errored.return_value = None
        return work(index, manager)

    with ThreadPoolExecutor(size) as threads:
        return list(threads.map(member, range(size)))


def send(exchange, message):
    exchange.attach(message)
    return exchange.run()


@pytest.mark.parametrize(("earlier", "all_reduces"), [(0, 2), (14, 2), (16, 1), (400, 1)])
def test_messages_arrive_whole_in_their_slots_or_afterward(earlier, all_reduces):
    messages = [bytes(range(256)), b"\xff" * 5, b"", b"\0"]
    assert signing.SIGNATURE_BYTES + 256 == 288

    def work(index, manager):
        exchange = Exchange(manager, CPU)
        send(exchange, b"x" * earlier)
        manager.allreduce.reset_mock()
        exchange.attach(messages[index])
        received = exchange.run([index, torch.tensor(index > 1)], [1.0], torch.tensor([index]))
        assert exchange.messages == messages
        assert received == ([[0, 0], [1, 0], [2, 1], [3, 1]], [4, 6])
        assert manager.allreduce.call_count == all_reduces

    in_quorum(4, work)


@pytest.mark.parametrize(("size", "all_reduces"), [(0, 1), (1, 1), (5001, 1), (MAX_SLOT_BYTES, 2)])
def test_next_slots_fit_a_message_that_has_doubled_unless_it_is_large(size, all_reduces):
    def work(index, manager):
        exchange = Exchange(manager, CPU)
        send(exchange, b"x" * size)
        exchange.run([1.0])  # without an attachment, so it does not count
        manager.allreduce.reset_mock()
        send(exchange, b"x" * 2 * size)
        return manager.allreduce.call_count

    assert in_quorum(1, work) == [all_reduces]


def test_restarted_member_and_its_peer_agree_on_the_slots():
    def work(index, manager):
        exchange = Exchange(manager, CPU)
        send(exchange, b"earlier")
        manager.last_quorum.quorum_id += 1
        if index == 1:
            exchange = Exchange(manager, CPU)
        send(exchange, b"%d" % index)
        return exchange.messages

    assert in_quorum(2, work) == [[b"0", b"1"]] * 2


def test_buffers_get_the_average_of_those_that_have_trained_only_when_asked():
    def work(index, manager):
        manager.contributes = index > 0
        buffer = torch.full([2], float(index))
        exchange = Exchange(manager, CPU)
        exchange.attach(b"x", [buffer])
        exchange.run()
        assert buffer.tolist() == [index] * 2
        exchange.assign_buffers()
        assert buffer.tolist() == [1.5] * 2

    in_quorum(3, work)


def test_corrupt_slot_fails_the_step():
    def corrupt(total):
        has_slots = total.dtype is torch.float64 and len(total) > 4
        if has_slots:
            total[3].add_(1)

    def work(index, manager):
        exchange = Exchange(manager, CPU)
        assert send(exchange, b"a") is not None
        assert send(exchange, b"b") is None
        assert exchange.messages == []
        assert isinstance(manager.errored(), signing.NotSigned)

    in_quorum(2, work, corrupt=corrupt)


def test_all_members_get_the_same_tally_and_order_of_buckets():
    def work(index, manager):
        reducer = Mock(is_outdated=torch.tensor(index == 1))
        reducer.used.return_value = [True, index == 0, False]
        reducer.arrivals.return_value = [index, 5]
        protocol = StepProtocol(manager, reducer, Exchange(manager, CPU))
        tally = protocol.tally(index + 1, index == 0, [10 * index], flags=torch.tensor([True]))
        reducer.reorder.assert_called_once_with([1, 10])
        return tally

    first, *others = in_quorum(3, work, healing={2})
    assert others == [first, first]
    assert (first.weights, first.weight, first.nonfinite) == ([1, 2, 0], 3, [True, False, False])
    assert (first.details, first.users, first.flags) == ([[0], [10], [0]], [2, 1, 0], [2])
    assert first.is_outdated


def test_quorum_is_steady_only_after_its_own_commit_and_without_a_heal():
    def work(index, manager):
        protocol = StepProtocol(manager, Mock(), Mock())

        def take_step(quorum_id, commits=True, up_to_date=1):
            manager.last_quorum.quorum_id = quorum_id
            manager.last_quorum.max_world_size = up_to_date
            manager.should_commit.return_value = commits
            protocol.begin()
            protocol.vote()
            return protocol.steady_steps

        assert [take_step(1), take_step(1), take_step(1, commits=False), take_step(1)] == [0, 1, 2, 0]
        assert [take_step(2), take_step(2), take_step(2, up_to_date=0)] == [0, 1, 0]

    in_quorum(1, work)


def test_members_divide_what_nobody_holds():
    def work(index, manager):
        own = MemberStatus(Ability.ABLE, frozenset({3} if index == 0 else ()))
        return divide_batch(manager, Mock(any=bool), CPU, own, count=4, rejections=index)

    assert in_quorum(3, work, healing={2}) == [({1, 3}, 1), ({0, 2}, 1), (set(), 1)]

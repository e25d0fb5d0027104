"""The all-reduce before a vote of `titan`, between threads."""

import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.train import signing
from slurm_ft.train.titan import exchange
from tests.support.waiting import STARTUP

REPLICAS = 4


def run(messages, slot_bytes, idle=(), corrupt=lambda total: None):
    """Returns for each replica in `messages` its Manager, its exchange, its sums and its buffer."""
    barrier = threading.Barrier(len(messages), timeout=STARTUP)
    terms = {}

    def member(replica):
        def allreduce(tensor, reduce_op):
            terms[replica] = tensor.clone()
            barrier.wait()
            tensor.copy_(sum(terms.values()))
            corrupt(tensor)
            barrier.wait()
            return Mock()

        manager = Mock(contributes=replica not in idle, allreduce=Mock(side_effect=allreduce))
        manager.errored.return_value = manager._pg.errored.return_value = None
        buffer = torch.full([2], float(replica))
        sizes = {"replica": replica, "replicas": REPLICAS, "slot_bytes": slot_bytes}
        own = exchange.Exchange(manager, [buffer], messages[replica], **sizes, device=torch.device("cpu"))
        return manager, own, own.run(torch.tensor([1.0, replica])), buffer

    with ThreadPoolExecutor(len(messages)) as threads:
        return list(threads.map(member, messages))


@pytest.mark.parametrize(("slot_bytes", "all_reduces"), [(0, 2), (284, 2), (288, 1), (1000, 1)])
def test_messages_arrive_whole_in_their_slots_or_afterward(slot_bytes, all_reduces):
    messages = {0: bytes(range(256)), 1: b"\xff" * 5, 3: b"\0"}
    assert signing.SIGNATURE_BYTES + 256 == 288
    for manager, own, sums, _ in run(messages, slot_bytes):
        assert own.messages == messages
        assert sums == [3, 4]
        assert manager.allreduce.call_count == all_reduces


def test_buffers_get_the_average_of_those_that_have_trained_only_when_asked():
    for replica, (_, own, _, buffer) in enumerate(run(dict.fromkeys(range(3), b"x"), 64, idle={0})):
        assert buffer.tolist() == [replica] * 2
        own.assign_buffers()
        assert buffer.tolist() == [1.5] * 2


def test_corrupt_slot_fails_the_step():
    for manager, own, _, _ in run({0: b"a", 1: b"b"}, 64, corrupt=lambda total: total[3].add_(1)):
        assert own.messages == {}
        assert isinstance(manager.report_error.call_args.args[0], signing.NotSigned)


@pytest.mark.parametrize(("size", "all_reduces"), [(1, 1), (5001, 1), (exchange.MAX_SLOT_BYTES, 2)])
def test_next_slots_fit_a_message_that_has_doubled_unless_it_is_large(size, all_reduces):
    [(_, first, _, _)] = run({0: b"x" * size}, 0)
    [(manager, _, _, _)] = run({0: b"x" * 2 * size}, first.next_slot_bytes())
    assert manager.allreduce.call_count == all_reduces

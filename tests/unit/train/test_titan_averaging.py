"""One member's all-reduces of gradients in per-step mode. Its only peer has gradients of ones."""

import itertools
from unittest.mock import Mock

import pytest

pytest.importorskip("torchft")

import torch

from slurm_ft.train.titan import averaging
from slurm_ft.train.titan.averaging import GradientAverager

SIZES = {"first": [1, 2], "middle": [3, 4], "last": [5, 6]}
BACKWARD = ("last", "middle", "first")


class Member:
    """`log` has the name of each unit that is reduced, and "end" for the end of each pass."""

    def __init__(self, padding=0):
        self.padding = padding
        self.units = {name: [torch.zeros(size, requires_grad=True) for size in sizes] for name, sizes in SIZES.items()}
        self.unsharded = torch.zeros(20, requires_grad=True)
        self.parameters = [*itertools.chain(*self.units.values()), self.unsharded]
        self.averager = GradientAverager(self, torch.device("cpu"), self.parameters, self.units.values())

    def allreduce(self, flat):
        names = {sum(sizes): name for name, sizes in SIZES.items()} | {20: "unsharded"}
        self.log.append(names[len(flat)])
        self.sent.append(flat)
        flat.add_(1).div_(2)
        return Mock()

    def add_gradient(self, unit):
        """Adds 3 to each element, as FSDP does after its reduce-scatter."""
        parameters = self.units[unit]
        padded = [len(parameter) + self.padding for parameter in parameters]
        for parameter, part in zip(parameters, torch.full([sum(padded)], 3.0).split(padded), strict=True):
            if parameter.grad is None:
                parameter.grad = part[: len(parameter)]
            else:
                parameter.grad += part[: len(parameter)]
            for hook in parameter._post_accumulate_grad_hooks.values():
                hook(parameter)

    def step(self, *passes, overlaps=True):
        self.log = []
        self.sent = []
        for parameter in self.parameters:
            parameter.grad = None
        self.averager.begin(len(passes) if overlaps else 0)
        for units in passes:
            for unit in units:
                self.add_gradient(unit)
            self.log.append("end")
        self.averager.finish()
        self.averager.reorder(self.averager.arrivals())
        return self.log

    def gradient(self, unit):
        return set(torch.cat([parameter.grad for parameter in self.units[unit]]).tolist())


@pytest.mark.parametrize("padding", [0, 1])
@pytest.mark.parametrize("passes", [1, 2, 3])
def test_each_unit_is_averaged_once_in_the_last_pass(passes, padding):
    member = Member(padding)
    member.step(*[BACKWARD] * passes)
    assert member.step(*[BACKWARD] * passes) == [*["end"] * (passes - 1), *BACKWARD, "end", "unsharded"]
    assert [member.gradient(unit) for unit in BACKWARD] == [{(3 * passes + 1) / 2}] * 3
    assert member.averager.own_norms[0] == pytest.approx(3 * passes * 11**0.5)
    assert not member.averager.is_outdated


def test_adjacent_shards_are_not_copied():
    member = Member()
    member.step(BACKWARD)
    assert member.sent[0].data_ptr() == member.units["first"][0].grad.data_ptr()


def test_copies_share_one_buffer():
    member = Member(padding=1)
    member.step(BACKWARD)
    member.step(BACKWARD)
    assert len({flat.data_ptr() for flat in member.sent[:3]}) == 1


def test_step_without_overlap_starts_nothing_during_the_pass():
    member = Member()
    member.step(BACKWARD)
    member.step(BACKWARD, overlaps=False)
    assert member.step(BACKWARD, overlaps=False) == ["end", *BACKWARD, "unsharded"]


def test_member_that_skips_a_unit_launches_the_same_all_reduces():
    member = Member()
    member.step(BACKWARD)
    assert member.step(("last", "first")) == ["last", "end", "middle", "first", "unsharded"]
    assert member.gradient("middle") == {0.5}
    assert member.averager.used() == [True, True, False, False, True, True, False]
    member.averager.drop_unused([2, 2, 1, 1, 2, 2, 0])
    assert [parameter.grad is None for parameter in member.parameters] == [False] * 6 + [True]


def test_late_gradient_is_noticed_and_does_not_recur():
    member = Member()
    without_middle = ("last", "first")
    member.step(BACKWARD, without_middle)
    member.averager.reorder([3, 1, 2, 4])
    member.step(BACKWARD, BACKWARD)
    assert member.averager.is_outdated
    assert member.step(BACKWARD, BACKWARD) == ["end", "last", "first", "end", "middle", "unsharded"]
    assert not member.averager.is_outdated
    assert member.gradient("middle") == {3.5}


def sent_by_one_step(parameters):
    sent = []
    manager = Mock(allreduce=lambda flat: sent.append(flat.add_(1).clone()) or Mock())
    GradientAverager(manager, torch.device("cpu"), parameters, []).finish()
    return sent


def test_empty_shard_gets_a_gradient_like_those_of_the_other_ranks():
    parameters = [torch.zeros(0, 4, requires_grad=True), torch.zeros(2, requires_grad=True)]
    assert [len(flat) for flat in sent_by_one_step(parameters)] == [2]
    assert [parameter.grad.shape for parameter in parameters] == [(0, 4), (2,)]


def test_bfloat16_is_summed_in_float32():
    parameter = torch.zeros(2, dtype=torch.bfloat16, requires_grad=True)
    assert [flat.dtype for flat in sent_by_one_step([parameter])] == [torch.float32]
    assert parameter.grad.tolist() == [1, 1]


def test_large_shard_crosses_in_pieces(monkeypatch):
    monkeypatch.setattr(averaging, "MAX_ELEMENTS", 9)
    parameters = [torch.zeros(5, 4, requires_grad=True), torch.zeros((), requires_grad=True)]
    assert [len(flat) for flat in sent_by_one_step(parameters)] == [8, 8, 5]
    assert all(parameter.grad.eq(1).all() for parameter in parameters)

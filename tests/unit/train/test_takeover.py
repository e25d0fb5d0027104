"""How a quorum divides a global batch."""

import pytest

from slurm_ft.train.replicas.optimizer.takeover import ABLE, LAST_RESORT, UNABLE, Member, assign


@pytest.mark.parametrize(
    ("members", "shares"),
    [
        ([(ABLE, {0, 3}), (ABLE, {2, 5})], [{0, 1, 3}, {2, 4, 5}]),
        ([(ABLE, {0, 2, 4}), (ABLE, {1, 4})], [{0, 2, 3, 4}, {1, 5}]),
        ([(UNABLE, ()), (LAST_RESORT, ()), (ABLE, {1})], [set(), set(), set(range(6))]),
        ([(UNABLE, ()), (LAST_RESORT, ())], [set(), set(range(6))]),
        ([(UNABLE, ())], None),
    ],
)
def test_each_slot_goes_to_one_member(members, shares):
    assert assign([Member(ability, frozenset(held)) for ability, held in members], 6) == shares

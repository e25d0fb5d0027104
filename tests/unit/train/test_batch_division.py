"""How a quorum divides a global batch."""

import pytest

from slurm_ft.train.replicas.batch_division import Ability, MemberStatus, assign


@pytest.mark.parametrize(
    ("members", "shares"),
    [
        ([(Ability.ABLE, {0, 3}), (Ability.ABLE, {2, 5})], [{0, 1, 3}, {2, 4, 5}]),
        ([(Ability.ABLE, {0, 2, 4}), (Ability.ABLE, {1, 4})], [{0, 2, 3, 4}, {1, 5}]),
        ([(Ability.UNABLE, ()), (Ability.LAST_RESORT, ()), (Ability.ABLE, {1})], [set(), set(), set(range(6))]),
        ([(Ability.UNABLE, ()), (Ability.LAST_RESORT, ())], [set(), set(range(6))]),
        ([(Ability.UNABLE, ())], None),
    ],
)
def test_each_micro_batch_goes_to_one_member(members, shares):
    assert assign([MemberStatus(ability, frozenset(held)) for ability, held in members], 6) == shares

"""Heals between two network namespaces with a front-end link and four fast ones. See card_workers.py."""

import pytest

from slurm_ft.testing import devcluster_network
from tests.support.networks import bare_network

SCENARIOS = [
    "each_rank_has_its_own_card",
    "single_rank_uses_all_fast_cards",
    "settings_decide",
    "unreachable_cards_are_avoided",
    "card_fails_during_the_transfer",
    "cards_that_drop_large_packets_are_left",
    "busy_donor_keeps_its_card",
    "dead_donor_blames_no_card",
    "every_card_needs_the_key",
]


def _scenario(name, network, subnet):
    import card_workers  # in the forked process: this one has no torch

    getattr(card_workers, name)(card_workers.Nodes(network, subnet))


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_heal_over_cards(in_fork, scenario, tmp_path):
    if why := devcluster_network.unavailable_reason():
        pytest.skip(why)
    with bare_network(tmp_path, ("donor", "receiver"), fast_links=4) as (network, subnet):
        in_fork(_scenario, scenario, network, subnet)

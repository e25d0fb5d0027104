"""Which network cards a rank heals over."""

import pytest

from slurm_ft.node.interfaces import Interface

pytest.importorskip("torchft")

from slurm_ft.train.replicas.healing.transport import TransportError, cards, routes


def node(**speeds):
    return [Interface(name, f"10.{number}.0.1", speed, 16) for number, (name, speed) in enumerate(speeds.items())]


@pytest.mark.parametrize(
    ("interfaces", "expected"),
    [
        pytest.param(node(eno1=25e3, a=4e5, b=4e5, c=4e5, d=4e5), ["a b", "c d"], id="more cards than ranks"),
        pytest.param(node(eno1=25e3, a=2e5, b=2e5), ["a", "b", "a", "b"], id="more ranks than cards"),
        pytest.param(node(bond0=2e5, a=1e5, b=1e5, c=1e5), ["a", "b", "c"], id="the sum counts"),
        pytest.param(node(eno1=1e5, a=1e5, b=1e5), ["a", "b"], id="equally fast front end"),
        pytest.param(node(eno1=1e3, a=0), ["a"], id="unknown speed"),
        pytest.param(node(eno1=1e3, docker0=1e4, wg0=0), ["eno1"], id="virtual"),
        pytest.param(node(**{"br-ex": 1e5, "eno1": 1e3}), ["br-ex"], id="front end on a bridge"),
        pytest.param(node(ipv6=1e5, eno1=1e3, eno2=1e3)[1:], [""], id="unknown front end"),
        pytest.param(node(eno1=1e3), [""], id="no choice"),
    ],
)
def test_ranks_divide_the_fast_cards(interfaces, expected):
    allowed = cards.allowed_cards({"MASTER_ADDR": "10.0.0.1", "NCCL_SOCKET_IFNAME": "eno1"}, interfaces)
    shares = [cards.divide(allowed, rank, len(expected))[0] for rank in range(len(expected))]
    assert [" ".join(card.name for card in share) for share in shares] == expected


@pytest.mark.parametrize(
    ("far", "expected"),
    [
        pytest.param("ib0=10.1.0.8/16&ib1=10.1.0.9/16", ["10.1.0.9"], id="one subnet"),
        pytest.param("ib1=10.2.0.8/16&ib0=10.1.0.9/16", ["10.1.0.9"], id="other names"),
        pytest.param("ib0=10.7.0.8/31&ib1=10.8.0.9/31", ["10.8.0.9"], id="routed"),
        pytest.param("eno1=10.9.0.8/16", [], id="no such card"),
        pytest.param("ib1=10.1.0.1/16", [], id="this node"),
    ],
)
def test_card_is_paired_with_the_one_on_its_rail(far, expected):
    peer = cards.PeerAddresses.parse(f"slurm-ft://node2:4000?{far}")
    assert [route.host for route in routes.routes_over([Interface("ib1", "10.1.0.1", 4e5, 16)], peer)] == expected


def test_cards_of_one_subnet_with_other_names_are_paired_in_order():
    peer = cards.PeerAddresses.parse("slurm-ft://node2:4000?ibp14=10.1.0.8/16&ibp24=10.1.0.9/16")
    own = [Interface("ibp22", "10.1.0.2", 4e5, 16), Interface("ibp12", "10.1.0.1", 4e5, 16)]
    assert [route.host for route in routes.routes_over(own, peer)] == ["10.1.0.9", "10.1.0.8"]


@pytest.mark.parametrize("url", ["slurm-ft://node1:80", "slurm-ft://[fd00::1]:80?ib0.8001=10.1.0.1/16&a=10.2.0.1/31"])
def test_address_survives_parsing(url):
    assert cards.PeerAddresses.parse(url).url() == url


def test_malformed_card_is_a_transport_error():
    with pytest.raises(TransportError, match="malformed"):
        cards.PeerAddresses.parse("slurm-ft://node1:80?ib0=node1")

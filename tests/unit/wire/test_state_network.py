"""The choice of the interface for state transfers."""

import pytest

from slurm_ft.env import DEFAULT_GLOO, STATE_ADDRESS, STATE_INTERFACE
from slurm_ft.node.interfaces import GLOO, SOCKET, Interface
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.wire.state_network import StateNetwork, preferred_interface, select_network

SPEEDS = {"docker0": 10_000, "eno1": 1000, "eth0": 1000, "hsn0": 200_000, "hsn1": 200_000, "ib0": 100_000}
NODE = [Interface(name, f"address of {name}", speed) for name, speed in SPEEDS.items()]


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({}, "hsn0"),
        ({SOCKET: "hsn1,hsn0"}, "hsn1"),
        ({SOCKET: "eth,ib"}, "ib0"),
        ({SOCKET: "=ib"}, None),
        ({SOCKET: "^=hsn0"}, "hsn1"),
        ({SOCKET: "^hsn,ib"}, "eth0"),
        ({SOCKET: "hsn", GLOO: "ib0"}, "ib0"),
        ({GLOO: "ib0", STATE_INTERFACE: "eno"}, "eno1"),
    ],
)
def test_preferred_interface(environ, expected):
    interface = preferred_interface(environ, NODE, "address of eth0")
    assert (interface and interface.name) == expected


def test_ranks_can_tell_our_choice_for_gloo_from_the_users():
    network = StateNetwork("hsn0", "10.1.0.2")
    assert network.variables({}) == {STATE_ADDRESS: "10.1.0.2", GLOO: "hsn0", DEFAULT_GLOO: "hsn0"}
    assert network.variables({GLOO: "hsn0"}) == {STATE_ADDRESS: "10.1.0.2"}


def test_unknown_interface_falls_back_with_a_warning(tmp_path):
    network = select_network(RunPaths(tmp_path), {STATE_INTERFACE: "missing7"}, "node1", "agent", "127.0.0.1", 2)
    assert not network.address and "missing7 matches no interface" in network.warning

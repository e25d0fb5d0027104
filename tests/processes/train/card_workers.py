"""Scenarios for test_cards.py. A forked process is both nodes: a thread inherits its creator's network namespace."""

import ctypes
import itertools
import json
import logging
import os
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from logging.handlers import BufferingHandler

from transport_workers import KEY, OTHER_KEY, big_state, expect, same

from slurm_ft.train import notices
from slurm_ft.train.replicas.healing.transport import PeerGone, PeerTransport, routes, wire
from slurm_ft.train.replicas.healing.transport.cards import PeerAddresses
from slurm_ft.train.replicas.healing.transport.receiver import IncomingState

FAST = {"hsn0", "hsn1", "hsn2", "hsn3"}
NEVER = timedelta(hours=1)
"""Longer than a test may take, so no scenario can rely on a stall."""
BYTES = 4_000_000
STATE = big_state(1, BYTES // 4)


class Nodes:
    """A donor that serves STATE, and the node of its receivers."""

    def __init__(self, network, subnet):
        self.network = network
        self.subnet = subnet
        os.environ["PATH"] += ":/usr/sbin"
        self.machine = ThreadPoolExecutor(1)
        self.machine.submit(int).result()  # its thread must start in the machine's namespace
        self.log = BufferingHandler(1000)
        logging.getLogger(routes.__name__).addHandler(self.log)
        for name in ("GLOO_SOCKET_IFNAME", "LOCAL_RANK", "LOCAL_WORLD_SIZE"):
            os.environ.pop(name, None)
        os.environ["NCCL_SOCKET_IFNAME"] = "eth0"
        wire.HANDSHAKE_SECONDS = NEVER.total_seconds()
        self.donor = self.new_donor()

    def transport(self, node, default="eth0", key=KEY):
        with open(f"/run/netns/{self.network.namespace(node)}") as namespace:
            assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
        os.environ["MASTER_ADDR"] = self.network.address(self.subnet, node)
        host = self.network.address(self.subnet, node, default)
        return PeerTransport(NEVER, host, key, connections=2, stall=NEVER.total_seconds(), chunk_bytes=20_000)

    def new_donor(self, default="eth0"):
        donor = self.transport("donor", default)
        donor.send_checkpoint([1], 1, STATE, NEVER)
        return donor

    def rank(self, number, of=4):
        os.environ.update(LOCAL_RANK=str(number), LOCAL_WORLD_SIZE=str(of))
        return self.transport("receiver")

    def cut(self, *cards):
        for card in cards:
            self.machine.submit(self.network.cut, "donor", card).result()

    def ip(self, *arguments):
        return self.machine.submit(subprocess.check_output, ["ip", *arguments]).result()

    def counters(self):
        links = json.loads(self.ip("-n", self.network.namespace("receiver"), "-json", "-stats", "link"))
        return {link["ifname"]: link["stats64"]["rx"]["bytes"] for link in links}

    def heal(self, receiver):
        """Returns the interfaces on which the kernel has counted at least a chunk."""
        before = self.counters()
        assert same(receiver.recv_checkpoint(0, self.donor.metadata(), 1, NEVER), STATE)
        assert receiver.bytes_received == BYTES + 4 * 77
        return {name for name, count in self.counters().items() if count - before[name] >= 20_000}

    def warnings(self):
        return "\n".join(record.getMessage() for record in self.log.buffer)


def before_each_chunk(action):
    take = IncomingState.take_chunk
    IncomingState.take_chunk = lambda state, connection, *rest: (action(connection), take(state, connection, *rest))


def at_chunk(number, action):
    taken = itertools.count()
    before_each_chunk(lambda _: next(taken) == number and action())


def each_rank_has_its_own_card(nodes):
    for number in range(4):
        receiver = nodes.rank(number)
        assert nodes.heal(receiver) == receiver.cards == {f"hsn{number}"}
    assert not nodes.warnings()


def single_rank_uses_all_fast_cards(nodes):
    connections = set()

    def wait_for_all(connection):  # or the first one might fetch everything
        connections.add(connection)
        while len(connections) < 4:
            time.sleep(0.01)

    before_each_chunk(wait_for_all)
    assert nodes.heal(nodes.rank(0, of=1)) == FAST


def settings_decide(nodes):
    for name, value, expected in [
        ("NCCL_SOCKET_IFNAME", "^hsn0", "hsn1"),
        ("GLOO_SOCKET_IFNAME", "hsn2", "hsn2"),
        ("SLURM_FT_DEFAULT_GLOO", "hsn2", "hsn1"),
        ("SLURM_FT_STATE_INTERFACE", "hsn3", "hsn3"),
        ("SLURM_FT_STATE_INTERFACE", "none", "eth0"),
    ]:
        os.environ[name] = value
        assert nodes.heal(nodes.rank(0)) == {expected}, name


def unreachable_cards_are_avoided(nodes):
    receiver = nodes.rank(1)
    nodes.cut("hsn1", "hsn2")
    assert nodes.heal(receiver) == {"hsn3"}
    assert "over hsn" in nodes.warnings() and "using hsn3" in nodes.warnings()
    assert "no connection over hsn1, hsn2" in notices._warnings["heal-cards"]
    nodes.cut("hsn0", "hsn3")
    assert nodes.heal(receiver) == {"eth0"}
    nodes.machine.submit(nodes.network.heal, "donor").result()
    assert nodes.heal(receiver) == {"eth0"}, "the failures are remembered"
    nodes.ip("-n", nodes.network.namespace("receiver"), "neigh", "flush", "all")
    for route in receiver._avoided:
        receiver._avoided[route] -= routes.AVOID_SECONDS
    assert nodes.heal(receiver) == {"hsn1"}


def card_fails_during_the_transfer(nodes):
    """It also has the donor's default address."""
    nodes.donor = nodes.new_donor(default="hsn0")
    nodes.donor.answer_queries(lambda request: request)
    receiver = nodes.rank(0)
    receiver._connections = 1  # a second one could fetch the rest before the cut
    at_chunk(20, lambda: nodes.cut("hsn0"))
    assert nodes.heal(receiver) == {"hsn0", "hsn1"}
    nodes.donor.disallow_checkpoint()  # returns only once the donor has dropped the dead connection
    assert nodes.rank(0).query(nodes.donor.metadata(), {"a": 1}) == {"a": 1}


def cards_that_drop_large_packets_are_left(nodes):
    """Their connections and handshakes work, as with a wrong MTU in the switches."""
    for card in FAST:
        limit = ["tbf", "rate", "1gbit", "burst", "600", "limit", "100000"]
        command = ["tc", "qdisc", "add", "dev", nodes.network.link("receiver", card), "root", *limit]
        nodes.machine.submit(subprocess.check_call, command).result()
    assert nodes.heal(nodes.rank(0)) == {"eth0"}
    assert "using the default route" in nodes.warnings()


def busy_donor_keeps_its_card(nodes):
    """It closes the first connection, as it does when too many arrive at once."""
    handshake = wire.server_handshake
    calls = itertools.count()
    wire.server_handshake = lambda connection, key: handshake(connection, key) if next(calls) else connection.close()
    assert nodes.heal(nodes.rank(2)) == {"hsn2"}


def dead_donor_blames_no_card(nodes):
    nodes.donor.shutdown()
    with expect(PeerGone, "cannot be reached"):
        nodes.heal(nodes.rank(0))
    assert not nodes.warnings()


def every_card_needs_the_key(nodes):
    peer = PeerAddresses.parse(nodes.donor.metadata())
    assert {card.name for card in peer.cards} == FAST | {"eth0"}
    with expect(PeerGone, "secret"):
        nodes.heal(nodes.transport("receiver", key=OTHER_KEY))
    for card in peer.cards:
        with socket.create_connection((card.address, peer.port)) as stream, expect(PeerGone, "secret"):
            wire.client_handshake(wire.Connection(stream, time.monotonic() + 60, 60), OTHER_KEY)

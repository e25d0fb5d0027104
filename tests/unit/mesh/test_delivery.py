import random
from collections import deque

import pytest

from slurm_ft.mesh.transport.delivery import Delivery


@pytest.mark.parametrize("seed", range(20))
def test_messages_arrive_once_and_in_order_despite_broken_connections(seed):
    chance = random.Random(seed)
    wires = [deque(), deque()]
    ends = [Delivery(lambda header, _, wire=wire: wire.append(header)) for wire in wires]
    sent = [[], []]
    received = [[], []]

    def deliver(side):
        header = wires[side].popleft()
        if ends[1 - side].accepts(header):
            received[side].append(header["i"])

    for number in range(500):
        side = chance.randrange(2)
        action = chance.choices(["send", "beat", "deliver", "break"], [3, 2, 10, 1])[0]
        if action == "send":
            sent[side].append(number)
            ends[side].send({"k": "call", "i": number})
        elif action == "beat":
            ends[side].beat()
        elif action == "break":
            wires[side].clear()
        elif wires[side]:
            deliver(side)
    for end in ends * 3:
        end.beat()
        while any(wires):
            deliver(0 if wires[0] else 1)
    assert received == sent
    assert not any(end._unacknowledged for end in ends)

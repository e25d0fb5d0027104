"""One rank of a timed heal: `python -m slurm_ft.health.heals.rank cpu|cuda`. Those of the first node are the donors.

Each line of the standard input calls a method of `Rank`, and gets one line in response (see timing.py).
"""

from __future__ import annotations

import contextlib
import json
import logging.handlers
import os
import socket
import sys
import time
from datetime import timedelta
from typing import Any

import torch

from slurm_ft import env
from slurm_ft.agent.network import reachable_address
from slurm_ft.health.pair_task import other_nodes
from slurm_ft.node.gpu_visibility import shared_vni, unset_duplicate_masks
from slurm_ft.node.interfaces import GLOO, SOCKET, usable_interfaces
from slurm_ft.train.replicas.healing.transport.cards import allowed_cards, divide
from slurm_ft.train.replicas.healing.transport.fabric import expose_memory
from slurm_ft.train.replicas.healing.transport.peer import PeerTransport
from slurm_ft.train.replicas.healing.transport.wire import TransportError
from slurm_ft.train.state.chunks import CHUNK_BYTES, ChunkedTensors
from slurm_ft.util.capacity import available_memory
from slurm_ft.wire.state_network import preferred_interface

WAIT = timedelta(seconds=10)
MAX_BYTES = {"cpu": 256 << 20, "cuda": 1 << 30}
MEMORY_FRACTION = 0.25
WORD_BYTES = 8
MIN_CHUNKS = 64
MIN_CHUNK_BYTES = 64 << 10
TEXT_CHARS = 300
"""Slurm splits lines of over 1024 bytes."""


class Rank:
    def __init__(self, device: str) -> None:
        self.number = int(os.environ["LOCAL_RANK"])
        self._is_donor = os.environ["SLURM_NODEID"] == "0"
        self._device = device if torch.cuda.is_available() else "cpu"
        self._configured_interface = os.environ.get(env.STATE_INTERFACE, "")
        self._state = torch.empty(0)
        self._first_word = 0
        self._transport: PeerTransport[Any]

    def describe(self) -> dict[str, Any]:
        """Returns the largest state that fits, and the values of --state-interface that would select other cards."""
        free = available_memory() // int(os.environ["LOCAL_WORLD_SIZE"])
        if self._device == "cuda":
            torch.cuda.set_device(self.number)
            free = torch.cuda.mem_get_info()[0]
        limit = min(MAX_BYTES[self._device], int(MEMORY_FRACTION * free))
        interfaces = usable_interfaces()
        configured, _ = divide(allowed_cards(os.environ, interfaces), 0, 1)
        fastest, _ = divide(allowed_cards({SOCKET: os.environ.get(SOCKET, "")}, interfaces), 0, 1)
        others = ["none"] if configured else []
        if fastest and set(fastest) != set(configured):
            others.append("=" + ",".join(card.name for card in fastest))
        return {"device": self._device, "limit": limit, "interfaces": others}

    def open(self, transport: str, interface: str, key: str, working_cards: list[str]) -> dict[str, Any]:
        os.environ[env.STATE_INTERFACE] = interface or self._configured_interface
        host = _state_address(working_cards)
        self._transport = PeerTransport(WAIT, host, bytes.fromhex(key), into=lambda: [self._state], backend=transport)
        provider = ""
        sample = ChunkedTensors([torch.zeros(1, device=self._device)], CHUNK_BYTES)
        if exposed := expose_memory(transport, host, sample):
            with contextlib.closing(exposed):
                provider = exposed.provider
        return {"address": self._transport.metadata(), "provider": provider}

    def prepare(self, size: int, seed: int) -> dict[str, Any]:
        """The state is a sequence of numbers, which the receiver can verify without the transport's checksums."""
        self._transport.disallow_checkpoint()
        self._state = torch.empty(0)  # frees the previous state first
        self._first_word = seed + self.number
        words = size // WORD_BYTES
        if self._is_donor:
            self._state = self._expected(0, words)
            # The small state for a slow link must spread over the cards as a real one does.
            self._transport.chunk_bytes = min(max(size // MIN_CHUNKS, MIN_CHUNK_BYTES), CHUNK_BYTES)
            self._transport.send_checkpoint([], 0, [self._state], WAIT)
        else:
            self._state = torch.zeros(words, dtype=torch.int64, device=self._device)
        if self._device == "cuda":
            torch.cuda.synchronize()
        return {}

    def fetch(self, donors: list[str]) -> dict[str, Any]:
        if self._is_donor:
            return {}
        transport = self._transport
        began = time.monotonic()
        [self._state] = transport.recv_checkpoint(0, donors[self.number], 0, WAIT)
        return {
            "began": began,
            "ended": time.monotonic(),
            "used_tcp": transport.bytes_put < transport.bytes_received,
            "cards": sorted(transport.cards),
            "failed_cards": transport.failed_cards,
        }

    def verify(self) -> dict[str, Any]:
        words = CHUNK_BYTES // WORD_BYTES
        for number, part in enumerate(self._state.split(words)):
            if not torch.equal(part, self._expected(number * words, len(part))):
                raise TransportError("the state has arrived damaged")
        return {}

    def close(self) -> dict[str, Any]:
        self._transport.shutdown()
        return {}

    def _expected(self, offset: int, words: int) -> torch.Tensor:
        first = self._first_word + offset
        return torch.arange(first, first + words, device=self._device)


def _state_address(working_cards: list[str]) -> str:
    """Chooses as an agent does, which takes an interface only if the user has named it or a peer answers there."""
    route = reachable_address(socket.gethostname(), other_nodes(os.environ))
    chosen = os.environ[env.STATE_INTERFACE]
    card = preferred_interface(os.environ, usable_interfaces(), route)
    if chosen == "none" or card is None:
        return route
    return card.address if chosen or os.environ.get(GLOO) or card.name in working_cards else route


def main() -> None:
    unset_duplicate_masks()
    os.environ.update(shared_vni(os.environ), LOCAL_RANK=os.environ["SLURM_LOCALID"])
    torch.set_num_threads(1)
    log = logging.handlers.BufferingHandler(sys.maxsize)  # only its warnings tell why a transport has fallen back
    log.setLevel(logging.WARNING)
    logging.getLogger("slurm_ft").addHandler(log)
    rank = Rank(sys.argv[1])
    sender = {"host": os.environ["SLURMD_NODENAME"], "gpu": rank.number, "task": int(os.environ["SLURM_PROCID"])}
    for line in sys.stdin:
        method, arguments = json.loads(line)
        try:
            response = getattr(rank, method)(**arguments)
        except Exception as error:
            response = {"error": (str(error) or repr(error)).partition("\n")[0][:TEXT_CHARS]}
        warnings = [record.getMessage() for record in log.buffer]
        log.flush()
        fallback = next((text for text in warnings if "over TCP" in text), "")
        print(json.dumps({**sender, **response, "fallback": fallback[:TEXT_CHARS]}), flush=True)


if __name__ == "__main__":
    main()

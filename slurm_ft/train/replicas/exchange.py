"""Puts what the members of a quorum tell each other before a vote into one all-reduce: numbers, messages and buffers.

The all-reduce is a sum in float64. Each member has a row in it, to which the others add zeros, and a slot in that row
for its message. If a message does not fit, all messages follow in a second all-reduce. torchft zeroes whatever a member
sends while an asynchronous quorum heals it, so that member has a row of zeros and no message.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import torch

from slurm_ft.train import signing
from slurm_ft.train.replicas import collectives
from slurm_ft.train.replicas.manager import Manager

WORD_BYTES = 4
"""The bytes of a message in each element. float64 holds them exactly."""
MAX_SLOT_BYTES = 16 << 10
"""Slots take about four times the bytes of their messages. For a larger message, a second all-reduce is cheaper."""
SPARE_BYTES = 256
HEADER = 2
"""A row begins with whether its member contributes, and with the size of its message."""

Number: TypeAlias = float | torch.Tensor
"""It may be a scalar on the device, for which the host then need not wait."""


class Received(NamedTuple):
    """The numbers of an exchange: each member's row, in the order of the quorum, and the sums of their terms."""

    rows: list[list[float]]
    sums: list[float]


class Exchange:
    """This rank's exchanges with the same rank of the other members. All of them must make the same calls.

    Attributes:
        messages: Each member's message in the last exchange that had an attachment, in the order of the quorum.
    """

    def __init__(self, manager: Manager, device: torch.device) -> None:
        self._manager = manager
        self._device = device
        self._message: bytes | None = None  # from `attach` until `run`
        self._buffers: Sequence[torch.Tensor] = ()
        self._buffer_average: torch.Tensor | None = None
        self._messages_quorum: int | None = None  # the quorum that has sent `messages`
        self.messages: list[bytes] = []

    def attach(self, message: bytes, buffers: Sequence[torch.Tensor] = ()) -> None:
        """Adds a message, which may be empty, to the next `run`, and buffers that it is to average."""
        self._message = message
        self._buffers = buffers
        self._buffer_average = None

    @property
    def has_attachment(self) -> bool:
        """Whether the next `run` sends what `attach` has been given."""
        return self._message is not None

    def run(
        self, row: Sequence[Number] = (), terms: Sequence[float] = (), device_terms: torch.Tensor | None = None
    ) -> Received | None:
        """Gathers `row`, and sums the vectors `terms` and `device_terms`. Returns None if the sync step has failed."""
        manager = self._manager
        message = self._message
        self._message = None
        if manager.errored() is not None:  # there may be no quorum
            return None
        table = self._own_table(row, message)
        head = torch.cat([table.view(-1), torch.tensor(terms, dtype=torch.float64)])
        numbers = [head] if device_terms is None else [head, device_terms]
        buffers = () if message is None else self._buffers
        total = torch.cat([part.detach().reshape(-1).to(self._device, torch.float64) for part in (*numbers, *buffers)])
        own_row = total[manager.last_quorum.replica_rank * table.shape[1] + HEADER :]
        for index, number in enumerate(row):
            if isinstance(number, torch.Tensor):
                own_row[index].fill_(number)
        count = sum(map(len, numbers))
        if buffers and not manager.contributes:
            total[count:].zero_()

        collectives.sum_across(manager, total)
        manager.fail_step_if_peer_aborted()  # before garbage is taken for the members' rows
        if collectives.has_failed(manager):
            return None

        cells, sums = total[:count].cpu().split([table.numel(), count - table.numel()])
        contributes, sizes, rows, slots = cells.view(table.shape).tensor_split([1, HEADER, HEADER + len(row)], dim=1)
        if buffers and (contributors := float(contributes.sum())):
            self._buffer_average = total[count:].div_(contributors)  # exact for equal values
        if message is not None:
            self.messages = self._read_messages(message, sizes.view(-1).int().tolist(), slots)
            self._messages_quorum = manager.last_quorum.quorum_id
        return Received(rows.tolist(), sums.tolist()) if manager.errored() is None else None

    def assign_buffers(self) -> None:
        """Gives the attached buffers their average over the members that have contributed. Call it after a commit."""
        if self._buffer_average is not None:
            collectives.unflatten_into(self._buffer_average, self._buffers)
        self._buffer_average = None

    def _own_table(self, row: Sequence[Number], message: bytes | None) -> torch.Tensor:
        """Returns a row for each member, with zeros for the others and for the numbers that are on the device."""
        quorum = self._manager.last_quorum
        slot_bytes = 0 if message is None else self._slot_bytes()
        on_host = [0.0 if isinstance(number, torch.Tensor) else number for number in row]
        cells = [self._manager.contributes, len(message or b""), *on_host]
        table = torch.zeros(quorum.replica_world_size, len(cells) + slot_bytes // WORD_BYTES, dtype=torch.float64)
        table[quorum.replica_rank, : len(cells)] = torch.tensor(cells, dtype=torch.float64)
        if message and _fits(len(message), slot_bytes):
            slot = bytearray(signing.sign(collectives.POSITION, message).ljust(slot_bytes, b"\0"))
            table[quorum.replica_rank, len(cells) :] = torch.frombuffer(slot, dtype=torch.int32)
        return table

    def _slot_bytes(self) -> int:
        """Returns a size with room for the last messages to grow, if all members of this quorum know those.

        A restart or a failed vote in any member changes the quorum ID.
        """
        is_known_to_all = self._messages_quorum == self._manager.last_quorum.quorum_id
        if not is_known_to_all or not any(self.messages):
            return 0
        size = 2 * max(map(len, self.messages)) + SPARE_BYTES
        return size - size % WORD_BYTES if size <= MAX_SLOT_BYTES else 0

    def _read_messages(self, own: bytes, sizes: list[int], slots: torch.Tensor) -> list[bytes]:
        """Returns each member's message. If one is not signed, the sync step fails."""
        manager = self._manager
        if not any(sizes):
            return [b""] * len(sizes)
        if not _fits(max(sizes), slots.shape[1] * WORD_BYTES):
            return collectives.gather_bytes(manager, own, manager.last_quorum.replica_rank, sizes, self._device)
        signed = [
            slot.tobytes()[: signing.SIGNATURE_BYTES + size] if size else b""
            for slot, size in zip(slots.to(torch.int32).numpy(), sizes, strict=True)
        ]
        return collectives.verified(manager, signed)


def _fits(size: int, slot_bytes: int) -> bool:
    return signing.SIGNATURE_BYTES + size <= slot_bytes

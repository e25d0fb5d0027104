"""Puts what `titan` replicas tell each other before a vote into one all-reduce: numbers, buffers and messages.

The all-reduce is a sum in float64. Each replica has a slot in it for its message, to which the others add zeros. If a
message does not fit, all messages follow in a second all-reduce.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch

from slurm_ft.train import signing
from slurm_ft.train.replicas import collectives
from slurm_ft.train.replicas.manager import Manager

WORD_BYTES = 4
"""The bytes of a message in each element. float64 holds them exactly."""
MAX_SLOT_BYTES = 16 << 10
"""Slots take about four times the bytes of their messages. For a larger message, a second all-reduce is cheaper."""
SPARE_BYTES = 256


class Exchange:
    """The exchange of one sync step. `slot_bytes` must be equal in all members.

    Attributes:
        has_run: Whether `run` has been called.
        messages: The message of each member, by its replica number.
    """

    def __init__(
        self,
        manager: Manager,
        buffers: Sequence[torch.Tensor],
        message: bytes,
        *,
        replica: int,
        replicas: int,
        slot_bytes: int,
        device: torch.device,
    ) -> None:
        self._manager = manager
        self._buffers = buffers
        self._message = message
        self._replica = replica
        self._device = device
        self._slot_bytes = slot_bytes
        # A row has whether the replica contributes, the size of its message, and its slot.
        self._table = torch.zeros(replicas, 2 + slot_bytes // WORD_BYTES, dtype=torch.float64)
        self._table[replica, 1] = len(message)
        if self._fits(len(message)):
            slot = bytearray(signing.sign(collectives.POSITION, message).ljust(slot_bytes, b"\0"))
            self._table[replica, 2:] = torch.frombuffer(slot, dtype=torch.int32)
        self._buffer_average: torch.Tensor | None = None
        self.has_run = False
        self.messages: dict[int, bytes] = {}

    def _fits(self, size: int) -> bool:
        return signing.SIGNATURE_BYTES + size <= self._slot_bytes

    def run(self, numbers: torch.Tensor | None = None) -> list[float] | None:
        """Returns the sum of all members' `numbers`, or None if the sync step has failed in this rank."""
        self.has_run = True
        manager = self._manager
        self._table[self._replica, 0] = manager.contributes
        parts = [self._table, torch.zeros(0) if numbers is None else numbers, *self._buffers]
        total = torch.cat([part.detach().reshape(-1).to(self._device, torch.float64) for part in parts])
        head_size = parts[0].numel() + parts[1].numel()
        buffer_sum = total[head_size:]
        if not manager.contributes:
            buffer_sum.zero_()
        collectives.sum_across(manager, total)
        manager.fail_step_if_peer_aborted()  # before garbage is taken for sizes
        if collectives.has_failed(manager):
            return None
        table, sums = total[:head_size].cpu().split([parts[0].numel(), parts[1].numel()])
        table = table.view(self._table.shape)
        contributors = float(table[:, 0].sum())
        if contributors and self._buffers:
            self._buffer_average = buffer_sum.div_(contributors)  # exact for equal values
        self.messages = {replica: part for replica, part in enumerate(self._read_messages(table)) if part}
        return list(sums.tolist())

    def _read_messages(self, table: torch.Tensor) -> list[bytes]:
        sizes = [int(size) for size in table[:, 1].tolist()]
        if not self._fits(max(sizes)):
            return collectives.gather_bytes(self._manager, self._message, self._replica, sizes, self._device)
        slots = table[:, 2:].to(torch.int32).numpy()
        signed = [
            slot.tobytes()[: signing.SIGNATURE_BYTES + size] if size else b""
            for slot, size in zip(slots, sizes, strict=True)
        ]
        return collectives.verified(self._manager, signed)

    def assign_buffers(self) -> None:
        """Gives the buffers their average over the replicas that have trained. Call it after a commit."""
        if self._buffer_average is not None:
            collectives.unflatten_into(self._buffer_average, self._buffers)

    def next_slot_bytes(self) -> int:
        """Returns a size for the slots of the next sync step, with room for the messages to grow."""
        largest = max(map(len, self.messages.values()), default=0)
        size = 2 * largest + SPARE_BYTES
        return size - size % WORD_BYTES if size <= MAX_SLOT_BYTES else 0

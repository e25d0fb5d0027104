"""One entry in the keeper, which holds live state or a snapshot."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Mapping
from typing import Any

from slurm_ft.keeper.client import KeeperClient
from slurm_ft.keeper.protocol import close_all
from slurm_ft.train.recovery.candidate import Candidate

CLAIM_TIMEOUT = 30.0
"""Seconds to wait for the previous process to exit. Normally it has exited before the agent starts a rank."""
RECORD_HEADROOM = 64 * 1024
"""Extra bytes reserved so that a record can grow."""


class StateStore:
    """One named entry in the keeper. `reasons` collects explanations of why it cannot be restored."""

    def __init__(self, client: KeeperClient, name: str, kind: str, meta: dict[str, Any], reasons: list[str]) -> None:
        self._kind = kind
        self.client = client
        self.name = name
        self.reasons = reasons
        self._meta = meta

    def claim(self) -> list[int]:
        """Takes over the entry and returns its file descriptors. Returns none if it is missing, or incompatible and
        dropped.

        Raises KeeperRefused if the previous owner is still running, and OSError if the keeper is unreachable.
        """
        entry = self.client.get(self.name, claim=True, wait=CLAIM_TIMEOUT)
        if entry is None:
            return []
        wait_for_gpu_teardown(entry.owner)
        if entry.meta == self._meta:
            return entry.descriptors
        close_all(entry.descriptors)
        self.reasons.append(f"the kept {self._kind} state belongs to another model or another version of slurm-ft")
        self.drop()
        return []

    def put(self, descriptors: Iterable[int]) -> None:
        self.client.put(self.name, self._meta, list(descriptors))

    def drop(self) -> None:
        self.client.drop(self.name)


def candidate_of(source: str, record: Mapping[str, Any]) -> Candidate:
    return Candidate(source, int(record["step"]), str(record["mark"]), str(record.get("path", "")))


def wait_for_gpu_teardown(pid: int, timeout: float = 10.0) -> None:
    """Waits until ROCm has removed the GPU queues of an exited process, which may write until then. Untested on a
    GPU."""
    deadline = time.monotonic() + timeout
    while os.path.exists(f"/sys/class/kfd/kfd/proc/{pid}") and time.monotonic() < deadline:
        time.sleep(0.01)

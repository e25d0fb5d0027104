"""Estimates the GPU and host memory of a sharded model that trains with AdamW in float32, as `titan` does by default.

Activations, gathered layers and data loaders come on top, so each estimate is a lower bound.
"""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.errors import UsageError

COPY_BYTES = 4
"""Bytes per parameter in one float32 copy of the model."""
STATE_COPIES = 3
"""The weights and AdamW's two moments."""
MODES = ("diloco", "local-sgd", "per-step")


@dataclass(frozen=True)
class MemoryEstimate:
    """Peak bytes by purpose, and the options that would lower them."""

    parts: dict[str, float]
    remedies: tuple[str, ...]

    @property
    def total(self) -> float:
        return sum(self.parts.values())

    @property
    def breakdown(self) -> str:
        return ", ".join(f"{name} {gigabytes(size)}" for name, size in self.parts.items())

    @property
    def hint(self) -> str:
        return f"use {' or '.join(self.remedies)}"


@dataclass(frozen=True)
class Workload:
    """The options that determine a replica's memory. The model is sharded over `nodes` nodes with `gpus` GPUs each."""

    parameters: float
    mode: str = "diloco"
    nodes: int = 1
    gpus: int = 8
    fragments: int = 1
    keeper: str = "off"
    copies: int = 1

    def __post_init__(self) -> None:
        if self.copies > 1 and self.keeper not in ("snapshot", "both"):
            raise UsageError(f"--copies is {self.copies} with --keeper {self.keeper}", "use --keeper snapshot or both")

    @property
    def device(self) -> MemoryEstimate:
        """The peak on each GPU."""
        diloco = self.mode == "diloco"
        state = STATE_COPIES + diloco  # with the outer momentum
        # A sync step of DiLoCo holds one fragment's pseudo-gradients and local weights. LocalSGD averages a copy.
        sync = 2 / self.fragments if diloco else float(self.mode == "local-sgd")
        if self.keeper in ("live", "both") and state > 1 + sync:
            # A rank builds its model and optimizer before it moves them to the keeper's memory.
            return self._estimate({"state": state, "live copy at startup": state}, self.gpus, "--keeper snapshot")
        remedies = ["more --fragments"] if diloco else []
        return self._estimate({"state": state, "gradients": 1, "sync step": sync}, self.gpus, *remedies)

    @property
    def host(self) -> MemoryEstimate:
        """The peak on each node."""
        diloco = self.mode == "diloco"
        snapshots = self.keeper in ("snapshot", "both")
        state = STATE_COPIES + 2 * diloco  # with the outer momentum and the shared weights
        copies = {
            "shared weights": diloco * (2 if self.keeper in ("live", "both") else 1),
            "checkpoint or heal": state,
            "snapshots": 2 * state * self.copies * snapshots,
        }
        remedies = ["--copies 1" if self.copies > 1 else "--keeper off"] if snapshots else []
        return self._estimate(dict(copies), 1, *remedies)

    def _estimate(self, copies: dict[str, float], shares: int, *remedies: str) -> MemoryEstimate:
        size = self.parameters * COPY_BYTES / self.nodes / shares
        parts = {name: count * size for name, count in copies.items() if count}
        return MemoryEstimate(parts, ("more --nodes-per-replica", *remedies))

    def shortages(self, gpu_memory: float | None, host_memory: float | None) -> list[str]:
        """Returns a message for each kind of memory that is too small. None means that its size is unknown."""
        kinds = ("GPU", self.device, gpu_memory), ("node", self.host, host_memory)
        return [
            f"the run cannot fit: it needs {gigabytes(needed.total)} of memory per {unit} ({needed.breakdown}), but "
            f"{gigabytes(available)} are available; {needed.hint}"
            for unit, needed, available in kinds
            if available is not None and needed.total > available
        ]

    def to_json(self) -> dict[str, int]:
        return {"per_gpu": round(self.device.total), "per_node": round(self.host.total)}


def gigabytes(size: float) -> str:
    return f"{size / 1e9:.0f} GB" if size >= 1e10 else f"{size / 1e9:.2g} GB"

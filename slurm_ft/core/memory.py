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
class MemoryWorkload:
    """The options that determine a replica's memory. The model is sharded over `nodes` nodes with `gpus` GPUs each."""

    parameters: float
    mode: str = "diloco"
    nodes: int = 1
    gpus: int = 8
    fragments: int = 1
    keeper: str = "off"
    copies: int = 1

    def __post_init__(self) -> None:
        if self.copies > 1 and not self._takes_snapshots:
            raise UsageError(f"--copies is {self.copies} with --keeper {self.keeper}", "use --keeper snapshot or both")

    @property
    def _keeps_live(self) -> bool:
        return self.keeper in ("live", "both")

    @property
    def _takes_snapshots(self) -> bool:
        return self.keeper in ("snapshot", "both")

    @property
    def device(self) -> MemoryEstimate:
        """The peak on each GPU. `state` and `sync` count copies of the model."""
        state = STATE_COPIES
        sync = 0.0
        remedies = []
        if self.mode == "diloco":
            state += 1  # the outer momentum
            sync = 2 / self.fragments  # one fragment's pseudo-gradients and local weights
            remedies.append("more --fragments")
        elif self.mode == "local-sgd":
            sync = 1.0  # the copy that is averaged
        if self._keeps_live and state > 1 + sync:
            # A rank builds its model and optimizer before it moves them to the keeper's memory.
            return self._estimate({"state": state, "live copy at startup": state}, self.gpus, "--keeper snapshot")
        return self._estimate({"state": state, "gradients": 1, "sync step": sync}, self.gpus, *remedies)

    @property
    def host(self) -> MemoryEstimate:
        """The peak on each node."""
        state = STATE_COPIES
        copies: dict[str, float] = {}
        remedies = []
        if self.mode == "diloco":
            state += 2  # the outer momentum and the shared weights
            copies["shared weights"] = 2 if self._keeps_live else 1
        copies["checkpoint or heal"] = state
        if self._takes_snapshots:
            copies["snapshots"] = 2 * state * self.copies  # two buffers for each copy
            remedies.append("--copies 1" if self.copies > 1 else "--keeper off")
        return self._estimate(copies, 1, *remedies)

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

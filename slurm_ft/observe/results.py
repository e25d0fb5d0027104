"""Formats the output of a run: its final model, or else its latest checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from slurm_ft.core.checkpoints import SHARED, Checkpoint
from slurm_ft.observe import text
from slurm_ft.observe.ledger import Ledger

MAX_LINES = 8


def lines(results: Mapping[int, Checkpoint]) -> list[str]:
    output = []
    for owner, checkpoint in results.items():
        kind = "final model" if checkpoint.final else "last checkpoint"
        suffix = "" if owner == SHARED else f" of replica {owner}"
        path = checkpoint.model or checkpoint.path or "the program did not report a path"
        output.append(text.clean(f"{kind}{suffix} (training step {checkpoint.step}): {path}"))
    omitted = len(output) - MAX_LINES
    return output if omitted <= 0 else [*output[:MAX_LINES], f"... and {omitted} more; see `slurm-ft report --json`"]


def jit_lines(ledger: Ledger) -> list[str]:
    """Lists the just-in-time checkpoints from which the run would resume."""
    several = len(ledger.state.replicas) > 1
    return [
        f"just-in-time checkpoint{f' of replica {replica}' if several else ''} (training step {event.data['step']}): "
        "to resume from it, use the same --run-dir"
        for replica, event in ledger.jit.current.items()
    ][:MAX_LINES]


def stop_lines(ledger: Ledger) -> list[str]:
    """Says what a run that was stopped can resume from, and whether the stop failed to save a checkpoint."""
    checkpoints = lines(ledger.checkpoints.results()) + jit_lines(ledger)
    save = ledger.last_save
    if save is None or save.data.get("complete") or ledger.state.writes.final_writer:
        return checkpoints
    if any(r.jit.complete and r.jit.attempt == r.attempt for r in ledger.state.replicas):
        return checkpoints
    why = text.clean(str(save.data.get("why", "")))
    if save.data.get("unconfirmed"):
        return [why, *checkpoints]
    if any(checkpoint.t > save.t for checkpoint in ledger.checkpoints.results().values()):  # it completed late
        return checkpoints
    return [f"nothing was saved at this stop: {why}", *(checkpoints or ["the run has reported no earlier checkpoint"])]


def to_json(results: Mapping[int, Checkpoint]) -> list[dict[str, Any]]:
    return [
        {"replica": None if owner == SHARED else owner, "step": c.step, "path": c.path, "model": c.model or None}
        for owner, c in results.items()
    ]

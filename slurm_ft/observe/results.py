"""Formats the output of a run: its final model, or else its latest checkpoint, and its just-in-time checkpoints."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from slurm_ft.core.checkpoints import SHARED, Checkpoint
from slurm_ft.core.events import Event, get_int, get_number
from slurm_ft.core.jit import is_in_storage
from slurm_ft.core.state import Replica
from slurm_ft.observe import text
from slurm_ft.observe.event_text import describe_jit, jit_caveat
from slurm_ft.observe.ledger import Ledger

MAX_LINES = 8
MAX_JIT_LINES = 50


def lines(results: Mapping[int, Checkpoint]) -> list[str]:
    output = []
    for owner, checkpoint in results.items():
        kind = "final model" if checkpoint.final else "last checkpoint"
        suffix = "" if owner == SHARED else f" of replica {owner}"
        path = checkpoint.model or checkpoint.path or "the program did not report a path"
        output.append(text.clean(f"{kind}{suffix} (training step {checkpoint.step}): {path}"))
    omitted = len(output) - MAX_LINES
    if omitted > 0:
        return [*output[:MAX_LINES], f"... and {omitted} more; see `slurm-ft report --json`"]
    return output


def jit_lines(ledger: Ledger) -> list[str]:
    """Lists the just-in-time checkpoints from which the run would resume."""
    several = len(ledger.state.replicas) > 1
    output = []
    for replica, event in ledger.jit.current.items():
        owner = f" of replica {replica}" if several else ""
        output.append(
            f"just-in-time checkpoint{owner} (training step {event.data['step']}): "
            f"to resume from it, use the same --run-dir{jit_caveat(event.data)}"
        )
    return output[:MAX_LINES]


def stop_lines(ledger: Ledger) -> list[str]:
    """Says what a run that was stopped can resume from, and whether the stop failed to save a checkpoint."""
    checkpoints = lines(ledger.checkpoints.results()) + jit_lines(ledger)
    save = ledger.last_save
    if save is None or save.data.get("complete") or ledger.state.writes.final_writer:
        return checkpoints
    unstored = _unstored(ledger)
    losses = [text.clean(describe_jit(event.data)) for event in unstored.values()][:MAX_LINES]
    if any(_has_last_state(ledger, replica) for replica in ledger.state.replicas if replica.id not in unstored):
        return [*losses, *checkpoints]
    why = "; ".join(losses) or text.clean(str(save.data.get("why", "")))
    if save.data.get("unconfirmed"):
        return [why, *checkpoints]
    if any(checkpoint.t > save.t for checkpoint in ledger.checkpoints.results().values()):  # it completed late
        return checkpoints
    earlier = [f"from before this stop: {line}" for line in checkpoints]
    if not earlier:
        earlier = ["the run has reported no earlier checkpoint"]
    return [f"nothing was saved at this stop: {why}", *earlier]


def _has_last_state(ledger: Ledger, replica: Replica) -> bool:
    """Returns whether storage has the state that the stop took or, during a restart, the one to be resumed."""
    stored = ledger.jit.current.get(replica.id)
    if stored is None:
        return False
    number = get_int(stored.data, "attempt") or 0
    if number == replica.attempt:
        return replica.jit.complete and replica.jit.attempt == number
    attempts = (attempt for session in ledger.sessions for attempt in session.attempts.values())
    later = (attempt for attempt in attempts if attempt.replica == replica.id and attempt.number > number)
    return all(attempt.first is None for attempt in later)


def _unstored(ledger: Ledger) -> dict[int | None, Event]:
    """Returns the event of each replica's last state, if that has ended with the keepers of this job."""
    last = {event.replica: event for event in ledger.jit.all if event.t >= ledger.state.started}
    lost = {replica: e for replica, e in last.items() if e.data.get("lost") and not e.data.get("released")}
    return lost | ledger.jit.held


def to_json(results: Mapping[int, Checkpoint]) -> list[dict[str, Any]]:
    return [
        {"replica": None if owner == SHARED else owner, "step": c.step, "path": c.path, "model": c.model or None}
        for owner, c in results.items()
    ]


def jit_checkpoint_line(event: Event, names_replica: bool) -> str:
    replica = f"replica {event.replica}, " if names_replica else ""
    return text.clean(f"{replica}attempt {event.data.get('attempt', '?')}: {describe_jit(event.data)}")


def jit_checkpoint_lines(events: Sequence[Event], names_replica: bool) -> list[str]:
    """Returns the report's section, with the latest checkpoints."""
    if not events:
        return []
    complete = sum(is_in_storage(event.data) for event in events)
    heading = f"just-in-time checkpoints: {complete} of {len(events)} complete"
    return [heading, *(f"  {jit_checkpoint_line(event, names_replica)}" for event in events[-MAX_JIT_LINES:])]


def jit_checkpoint_json(event: Event) -> dict[str, Any]:
    return {
        "replica": event.replica,
        "ended": text.iso(event.t),
        "complete": is_in_storage(event.data),
        "in_memory": bool(event.data.get("in_memory")),
        **{name: get_int(event.data, name) for name in ("attempt", "step", "bytes")},
        "seconds": text.rounded(get_number(event.data, "seconds")),
        "error": str(event.data.get("error", "")),
    }

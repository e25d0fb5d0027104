"""Formats the results of just-in-time checkpoints."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from slurm_ft.core.events import Event, get_int, get_number
from slurm_ft.core.jit import is_in_storage
from slurm_ft.observe import text
from slurm_ft.observe.event_text import describe_jit

MAX_LINES = 50


def line(event: Event, names_replica: bool) -> str:
    replica = f"replica {event.replica}, " if names_replica else ""
    return text.clean(f"{replica}attempt {event.data.get('attempt', '?')}: {describe_jit(event.data)}")


def lines(events: Sequence[Event], names_replica: bool) -> list[str]:
    """Returns the report's section, with the latest checkpoints."""
    if not events:
        return []
    complete = sum(is_in_storage(event.data) for event in events)
    heading = f"just-in-time checkpoints: {complete} of {len(events)} complete"
    return [heading, *(f"  {line(event, names_replica)}" for event in events[-MAX_LINES:])]


def to_json(event: Event) -> dict[str, Any]:
    return {
        "replica": event.replica,
        "ended": text.iso(event.t),
        "complete": is_in_storage(event.data),
        "in_memory": bool(event.data.get("in_memory")),
        **{name: get_int(event.data, name) for name in ("attempt", "step", "bytes")},
        "seconds": text.rounded(get_number(event.data, "seconds")),
        "error": str(event.data.get("error", "")),
    }

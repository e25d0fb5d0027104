"""Describes rollbacks, in the job log and in the report."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.rollback_state import Rollback, describe_steps
from slurm_ft.errors import RunFolderError
from slurm_ft.observe import text
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.run_folder.rollback_files import read_request

Data = Mapping[str, Any]


def describe_result(data: Data) -> str:
    """Takes the data of a ROLLED_BACK event."""
    rollback = Rollback.of(data)
    line = f"rolled back from step {rollback.reached} {rollback.description}"
    return f"{line}; the later checkpoints are in {', '.join(data['folders'])}" if data["folders"] else line


FORMATTERS: dict[Kind, Callable[[Data], str | None]] = {
    Kind.LOSS_ROSE: lambda data: f"warning: {data.get('what')}; see `slurm-ft docs rollback`",
    Kind.LOSS_SETTLED: lambda data: str(data.get("what")),
    Kind.ROLLBACK_STARTED: lambda data: f"rolling back to step {data.get('step')}",
    Kind.ROLLBACK_REFUSED: lambda data: f"the rollback is refused: {data.get('why')}",
    Kind.ROLLED_BACK: lambda data: describe_result(data) if "folders" in data else None,
}


def pending_warning(paths: RunPaths) -> str:
    """Returns the description of a request that has yet to take effect, or ''."""
    with contextlib.suppress(OSError, RunFolderError, KeyError, TypeError):
        request = read_request(paths)
        if request is not None and request.rollback is not None:
            return f"a rollback is pending, {request.rollback.description}; `slurm-ft rollback --dismiss` withdraws it"
    return ""


def lines(events: Sequence[Event]) -> list[str]:
    """Returns the report's section on the ROLLED_BACK events, if there are any."""
    output = [f"rollbacks: {len(events)}"] if events else []
    for event in events:
        rollback = Rollback.of(event.data)
        cause = "by --max-rollbacks" if rollback.is_automatic else "on request"
        lost = text.plural(rollback.reached - rollback.step, "step")
        output.append(f"  from step {rollback.reached} to step {rollback.step} {cause}: {lost} of lost work")
        if rollback.skip:
            output.append(f"      skipped data: that of {describe_steps(rollback.skipped)}")
        output += [f"      abandoned checkpoints: {text.clean(folder)}" for folder in event.data["folders"]]
    return output


def to_json(event: Event) -> dict[str, Any]:
    rollback = Rollback.of(event.data)
    return {
        "time": text.iso(event.t),
        "from_step": rollback.reached,
        "to_step": rollback.step,
        "skipped_steps": [rollback.skipped[0], rollback.skipped[-1]] if rollback.skip else None,
        "automatic": rollback.is_automatic,
        "abandoned": list(event.data["folders"]),
    }

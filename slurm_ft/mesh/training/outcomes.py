"""Chooses the exit code of a training mesh. All functions are pure.

When the program closes the mesh, `outcome_of_work` and then `outcome_to_request` choose what the run is asked to end
with. When the run has ended, for any reason, `outcome_to_report` chooses what the program is told, unless the end
`was_intended`.
"""

from __future__ import annotations

import signal
from dataclasses import dataclass
from typing import NamedTuple

from slurm_ft.core.state import RunState
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN
from slurm_ft.mesh.errors import MeshFailure

CLOSED = "the program has closed the mesh"
CLOSED_EARLY = "the program has closed the mesh before its work was done"


class Outcome(NamedTuple):
    """An exit code and its reason, which may be empty."""

    code: int
    why: str


@dataclass(frozen=True)
class Work:
    """The state of a mesh's work when its program closes it without an exception.

    Attributes:
        is_unfinished: Whether a replica has begun a training that has not finished.
        first_given_up: The failure of the first replica that was given up, if any.
        cut_short: The outcome, if a failure that the program has not handled has cut the training short.
        has_calls_in_flight: Whether a process has yet to answer a call.
    """

    is_unfinished: bool
    first_given_up: MeshFailure | None
    cut_short: Outcome | None
    has_calls_in_flight: bool


def outcome_of_work(work: Work, requested: Outcome) -> Outcome:
    """Returns the outcome of a mesh that is closed before its work is done, or else `requested`."""
    if work.is_unfinished and work.first_given_up is not None:
        return Outcome(EXIT_FAILED, f"a replica was given up: {work.first_given_up.cause}")
    if work.cut_short is not None:
        return work.cut_short
    if work.is_unfinished or work.has_calls_in_flight:
        return Outcome(128 + signal.SIGTERM, CLOSED_EARLY)
    return requested


def outcome_to_request(outcome: Outcome, run: RunState) -> Outcome:
    """Returns what the run is asked to end with. One that falls short while it lacks nodes asks for another job."""
    lacks_nodes = bool(run.parked) and not run.training_is_finished
    falls_short = outcome.code == EXIT_FAILED or outcome.why == CLOSED_EARLY
    if lacks_nodes and falls_short:
        return Outcome(EXIT_TRY_AGAIN, "a replica has lost a node, and no spare node is left")
    return Outcome(outcome.code, outcome.why or CLOSED)


def outcome_to_report(end: Outcome, run: RunState, requested: Outcome | None) -> Outcome:
    """Returns the outcome of a mesh whose run has ended with `end`. `requested` is None if the mesh was still open."""
    if run.ended == EXIT_DONE and run.stop and requested is None:  # the training is over, but not the program
        return Outcome(run.stop_code, run.stop)
    return end


def was_intended(end: Outcome, requested: Outcome | None) -> bool:
    """Returns whether the run has ended as the program asked for when it closed the mesh."""
    if requested is None:
        return False
    return end.code == EXIT_DONE or end.why in (CLOSED_EARLY, requested.why)

"""The summary of the user's training, with which all views of a run begin."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

from slurm_ft.core.protection import lines_of
from slurm_ft.core.state import State
from slurm_ft.observe import text
from slurm_ft.observe.event_text import describe_progress
from slurm_ft.observe.incidents import NOT_RESUMED
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.lost_updates import LostUpdates
from slurm_ft.observe.status import ReplicaRow, RunStatus
from slurm_ft.observe.work import Work


@dataclass(frozen=True)
class Training:
    """The progress of a run's training. Unknown values are None.

    Attributes:
        step: The highest training step of any replica.
        total_steps: The step at which the training ends.
        loss: The mean loss of the replicas that have one for `loss_step`.
        eta: The seconds of training that remain at the recent pace. None if the run has ended or is stalled.
        lost: The updates that restarts have undone.
        has_failed: Whether the run has had a failure. If not, views show no cost of failures.
        protection: The latest statement of protection (core/protection.py).
        loss_step: The highest training step with a loss.
        has_roles: Whether the run is a Monarch job. Only its program knows what a failure has undone.
        work: What has reached the model, of what was planned.
    """

    step: int | None = None
    total_steps: int | None = None
    loss: float | None = None
    eta: float | None = None
    lost: LostUpdates = field(default_factory=LostUpdates)
    has_failed: bool = False
    protection: dict[str, Any] | None = None
    loss_step: int | None = None
    has_roles: bool = False
    work: Work = field(default_factory=Work)


def summarize(ledger: Ledger, status: RunStatus, alive: bool | None = None) -> Training:
    """Combines the history in `ledger` with the latest values in `status`. See `RunStatus.state` for `alive`."""
    step = None if _counts_from_restart(ledger, status) else status.step
    total_steps = ledger.pace.total_steps
    eta = None
    if status.ended is None and not status.stalls:
        eta = ledger.pace.seconds_left(step, total_steps)
    loss, loss_step = _newest_loss(status)
    training = Training(
        step=step,
        total_steps=total_steps,
        loss=loss,
        eta=eta,
        lost=_lost_updates(ledger, status),
        has_failed=ledger.has_failed,
        protection=ledger.protection,
        loss_step=loss_step,
        has_roles=bool(status.roles),
        work=ledger.work,
    )
    return of_dead_run(training) if status.state(alive) == "DEAD" else training


def _newest_loss(status: RunStatus) -> tuple[float | None, int | None]:
    """Returns the mean loss at the highest step that has one, and that step. Active replicas are preferred."""
    rows = [row for row in status.replicas if row.loss is not None]
    if not rows:
        return None, None
    if active := [row for row in rows if row.state not in (State.FAILED, State.PARKED)]:
        rows = active
    newest = max(rows, key=_step_of_loss)
    step = _step_of_loss(newest)
    losses = [row.loss for row in rows if row.loss is not None and _step_of_loss(row) == step]
    return sum(losses) / len(losses), newest.loss_step


def _lost_updates(ledger: Ledger, status: RunStatus) -> LostUpdates:
    """Returns the ledger's count of lost updates, as far as it holds for this kind of run."""
    lost = ledger.lost_updates.total
    if status.roles:
        return LostUpdates(exact=not ledger.has_failed and not lost.at_least)
    if ledger.state.is_mesh and lost.at_least:  # it does not learn which checkpoint a restart has loaded
        return LostUpdates(exact=False)
    if _awaits_resume(ledger):
        return lost._replace(exact=False)
    return lost


def _step_of_loss(row: ReplicaRow) -> int:
    return row.loss_step or row.step or 0  # earlier releases did not record it


def of_dead_run(training: Training) -> Training:
    """Returns the summary for a run that has lost its job. What that costs shows only when it resumes."""
    return replace(training, eta=None, lost=training.lost._replace(exact=False), has_failed=True)


def _counts_from_restart(ledger: Ledger, status: RunStatus) -> bool:
    """Returns whether the status's step is only a count of the optimizer steps since a restart."""
    reports_steps = any(progress.reports for progress in ledger.training.replicas.values())
    has_restarted = bool(status.restarts or ledger.moves) or len(ledger.sessions) > 1
    return has_restarted and not reports_steps


def _awaits_resume(ledger: Ledger) -> bool:
    """Returns whether the run has a failure after which no replica has shown where the training continues.

    Only the last job that has trained counts, because a later one had no update to lose.
    """
    if not ledger.sessions:
        return False
    trained = [session for session in ledger.sessions if session.last_progress is not None]
    job = trained[-1] if trained else ledger.sessions[-1]
    until = math.inf if job.ended is None else job.ended  # a lost job has recorded no failure of its own
    return any(
        incident.replica >= 0
        and job.started <= incident.failed <= until
        and incident.outcome in NOT_RESUMED
        and not incident.survivor_commits
        for incident in ledger.incidents.all
    )


def lines(training: Training) -> list[str]:
    """Returns the leading block of `status`, `report`, `top` and the report page.

    With torchft, failures cost batches. "updates lost: 0" would seem to contradict that count, and is left out.
    """
    counts_batches = training.work.planned_batches and training.lost.is_none
    may_have_lost = training.has_failed or training.lost.at_least  # a stop loses the steps after its checkpoint
    shows_lost = may_have_lost and not training.has_roles and not counts_batches
    lost = training.lost if shows_lost else None
    progress = describe_progress(
        training.step, training.total_steps, training.eta, training.loss, lost, training.loss_step
    )
    output = [progress] if progress else []
    if training.has_failed:
        output += training.work.lines()
    return output


def protection_lines(training: Training) -> list[str]:
    """Returns the statement of protection. It rarely changes, so views show it after the news."""
    return [text.clean(line) for line in lines_of(training.protection or {})]


def to_json(training: Training) -> dict[str, Any]:
    """Returns the `training` key of `status --json` and `report --json`."""
    return {
        "step": training.step,
        "total_steps": training.total_steps,
        "eta": text.rounded(training.eta),
        "loss": text.finite(training.loss),
        "loss_step": training.loss_step,
        "updates_lost": training.lost.at_least if training.lost.exact else None,
        "updates_lost_at_least": training.lost.at_least,
        **vars(training.work),
        "protection": training.protection,
    }

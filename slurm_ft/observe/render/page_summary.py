"""The cards at the top of the report page: health, the last failure, and what failures and planned restarts cost."""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.core.roles import with_role
from slurm_ft.errors import EXIT_TRY_AGAIN, STOP_CODES
from slurm_ft.observe import story, text
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import STALE_SECONDS, describe_missed, describe_next_jobs, describe_queue
from slurm_ft.observe.text import span, utc_time

MAX_HEADLINE_WIDTH = 300


@dataclass(frozen=True)
class Answer:
    """One card. `level` selects its color: `good`, `warn`, `bad` or empty."""

    question: str
    headline: str
    detail: str = ""
    level: str = ""


def health(data: Report, alive: bool | None, now: float, job_state: str = "") -> Answer:
    """Returns the card on the run's health. `job_state` describes the Slurm job of a run that has not started."""

    def answer(level: str, headline: str, detail: str = "") -> Answer:
        return Answer("Is the run healthy?", headline, detail, level)

    status = data.status
    why = data.end_reason
    state = status.state(alive).partition(":")[0]
    rows = status.replicas
    if status.queued:
        return answer("warn", "It is waiting for its job", "; ".join(describe_next_jobs(status)))
    if status.missed:
        return answer("bad", "No, its next job has not resumed it", describe_missed(status))
    if state == "WAITING":
        return answer("warn", "It has not started", job_state or describe_queue(status))
    if state == "DEAD":
        return answer("bad", "No, its controller is gone", f"no update since {utc_time(status.t)}")
    if status.bad_loss and not status.ended:
        return answer("bad", "No, its loss is not a number", status.bad_loss[0])
    if status.ended is not None:
        detail = "; ".join(story.outcome_lines(status, why))
        if status.ended == 0 and data.has_diverged:
            return answer("bad", "No, its replicas ended with different weights", status.notes[0])
        if status.ended == 0:
            return answer("good", "It was stopped gracefully" if status.stop else "Yes, it finished successfully", why)
        if status.ended == EXIT_TRY_AGAIN:
            return answer(
                "warn", "It has ended unfinished" if status.roles else "It has ended and can be resumed", detail
            )
        if state == "STOPPED" or status.ended in STOP_CODES:
            return answer("", "It was stopped", detail)
        return answer("bad", "No, it has failed", detail)
    if status.stalls:
        return answer("bad", "No, it is stalled", status.stalls[0])
    if data.out_of_sync:
        return answer("bad", "No, its replicas are out of sync", status.notes[0])
    if state == "STOPPING":
        return answer("warn", "It is being stopped", status.stop)
    age = status.age(now) or 0.0
    if age > 3 * STALE_SECONDS:
        return answer("warn", f"No update for {span(age)}", "check that the head node can write to the run folder")
    active = "running" if status.roles else "training"  # a Monarch program need not report steps
    down = [row for row in rows if row.state not in (active.upper(), "TRAINING", "DONE", "FINISHED")]
    if not down and status.notes:
        return answer("warn", "It is training, but slowed by a straggler", status.notes[0])
    if not down:
        return answer("good", f"Yes, {'it is' if len(rows) == 1 else f'all {len(rows)} replicas are'} {active}")
    first = with_role(down[0].id, down[0].role)
    reason = (f"replica {first}: " if len(rows) > 1 else "") + (down[0].reason or down[0].state)
    if len(down) < len(rows):
        return answer("warn", f"{len(rows) - len(down)} of {len(rows)} replicas are {active}", reason)
    starting = not data.incidents and all(row.state != "FAILED" for row in rows)
    if starting:
        return answer("warn", "It is starting", reason)
    return answer("bad", "No replica is training" if len(rows) > 1 else "No, it is not training", reason)


def last_failure(data: Report, alive: bool | None) -> Answer:
    question = "What failed last?"
    if data.status.state(alive) == "DEAD":
        return Answer(
            question, "The run's controller", "it was killed or lost its node, and no other node took over", "bad"
        )
    last = story.last(data.incidents)
    if last is None:
        return Answer(question, "An earlier job", "it ended without a record of its end")
    names_replica = last.replica >= 0 and len(data.status.replicas) > 1
    prefix = f"Replica {with_role(last.replica, last.role)}: " if names_replica else ""
    detail = "; ".join(filter(None, (f"{utc_time(last.failed)}: {story.outcome(last)}", story.consequence(last))))
    level = {"healed": "", "finished": "", "open": "warn"}.get(last.outcome, "warn" if last.needs_job else "bad")
    return Answer(question, text.fit(prefix + story.cause(last), MAX_HEADLINE_WIDTH), detail, level)


def failure_cost(data: Report) -> Answer:
    question = "What did failures cost?"
    goodput = data.goodput
    if data.status.roles:
        return Answer(question, "Not measured", "only the Monarch program knows which work was lost")
    if goodput.percent is None:
        return Answer(question, "Not known yet", "training has not started")
    lost = {name: getattr(goodput, name) for name in ("lost", "away")}
    total = sum(lost.values())
    largest = max(lost, key=lost.__getitem__)
    return _cost(question, data, total, f"most of it: {PARTS[largest]}")


def planned_cost(data: Report) -> Answer:
    return _cost("What did planned restarts cost?", data, data.goodput.planned, PARTS["planned"])


def _cost(question: str, data: Report, seconds: float, cause: str) -> Answer:
    percent = 100 * seconds / data.goodput.possible
    headline = f"{percent:.1f} % of the training time" if percent >= 0.05 else "Almost nothing"
    summed = ", summed over all replicas" if len(data.status.replicas) > 1 else ""
    detail = f"{span(seconds)}{summed}; {cause}" if seconds >= 0.001 else ""
    return Answer(question, headline, detail)


PARTS = {
    "useful": "training steps that were kept",
    "waiting": "slow steps, such as those with a checkpoint",
    "lost": "training steps that were lost, repeated or held up by a failure",
    "finished": "replicas that had finished and waited for the others",
    "away": "restarts after failures",
    "planned": "stops, time limits, preemptions and moves",
}

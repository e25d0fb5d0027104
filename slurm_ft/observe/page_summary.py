"""Part of a split module."""

from __future__ import annotations

from dataclasses import dataclass

from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.observe import report, text
from slurm_ft.observe.incidents import OUTCOMES, Incident
from slurm_ft.observe.report import Report
from slurm_ft.observe.status import STALE_SECONDS
from slurm_ft.observe.text import span, utc_time


@dataclass(frozen=True)
class Answer:
    """`level` is good, warn, bad or ''."""

    question: str
    words: str
    more: str = ""
    level: str = ""


def is_it_well(found: Report, alive: bool | None, now: float, waits: str = "") -> Answer:
    """`waits` says for what a run waits that has not started."""

    def answer(level: str, words: str, more: str = "") -> Answer:
        return Answer("Is the run well?", words, more, level)

    snapshot, why = found.snapshot, found.end_reason
    state, rows = snapshot.state(alive).partition(":")[0], snapshot.replicas
    if state == "WAITING":
        return answer("warn", "It has not started", waits)
    if state == "DEAD":
        return answer("bad", "No, its controller is gone", f"nothing was heard of it since {utc_time(snapshot.t)}")
    if snapshot.bad_loss and not snapshot.ended:
        return answer("bad", "No, its loss is not a number", snapshot.bad_loss[0])
    if snapshot.ended is not None:
        more = f"exit code {snapshot.ended}, {text.exit_meaning(snapshot.ended)}" + (f": {why}" if why else "")
        if snapshot.ended == 0:
            return answer("good", "It was stopped in order" if snapshot.stop else "Yes, it has ended well", why)
        if snapshot.ended == EXIT_TRY_AGAIN:
            return answer("warn", "It has ended and can go on", more)
        return answer("bad", "No, it has failed", more)
    if snapshot.stalls:
        return answer("bad", "No, it is stalled", snapshot.stalls[0])
    if snapshot.notes:
        return answer("bad", "No, its replicas do not train as one", snapshot.notes[0])
    if state == "STOPPING":
        return answer("warn", "It is being stopped", snapshot.stop)
    age = snapshot.age(now) or 0.0
    if age > 3 * STALE_SECONDS:
        return answer("warn", f"No news for {span(age)}", "does its head host still write to the run folder?")
    away = [row for row in rows if row.state not in ("TRAINING", "DONE", "FINISHED")]
    if not away:
        return answer("good", f"Yes, {'it trains' if len(rows) == 1 else f'all {len(rows)} replicas train'}")
    reason = f"replica {away[0].id}: {away[0].reason or away[0].state}"
    if len(away) < len(rows):
        return answer("warn", f"{len(rows) - len(away)} of {len(rows)} replicas train", reason)
    starts = not found.incidents and all(row.state != "FAILED" for row in rows)
    return answer("warn" if starts else "bad", "It is starting" if starts else "No replica trains", reason)


def what_broke(found: Report, alive: bool | None) -> Answer:
    question = "What broke last?"
    if found.snapshot.state(alive) == "DEAD":
        return Answer(
            question, "The run's controller", "it was killed, or its host was lost, with nobody to follow", "bad"
        )
    if not found.incidents:
        return Answer(question, "Nothing", "no replica has failed" if found.snapshot.replicas else "", "")
    last = max(found.incidents, key=lambda incident: incident.failed)
    who = "" if last.replica < 0 else f"Replica {last.replica}: "
    where = f"on {last.host}, " if last.host and last.host not in last.what else ""
    asked = ", injected as a test" if last.injected else ""
    more = f"{where}{utc_time(last.failed)}{asked}: {_outcome(last)}"
    level = {"healed": "", "finished": "", "open": "warn"}.get(last.outcome, "bad")
    return Answer(question, (who or "") + last.what, more, level)


def _outcome(incident: Incident) -> str:
    took = incident.repaired_after
    if incident.outcome == "healed" and took is not None:
        return f"repaired within {span(took)}"
    return OUTCOMES[incident.outcome]


def what_it_cost(found: Report) -> Answer:
    question, goodput = "What did failures cost?", found.goodput
    if goodput.percent is None:
        return Answer(question, "Not known yet", "it has not trained")
    each = goodput.possible / max(1, len(found.snapshot.replicas))
    if found.snapshot.ended is None and not found.incidents and each < FIRST_SECONDS:
        return Answer(question, "Not known yet", "it has just begun to train")
    lost = {name: getattr(goodput, name) for name in report.SHARES if name != "useful"}
    cost, total, most = 100 - goodput.percent, sum(lost.values()), max(lost, key=lost.__getitem__)
    words = f"{cost:.1f} % of the training time" if cost >= 0.05 else "Next to nothing"
    more = (
        f"{span(total)}, summed over all replicas; most of it: {PARTS[most]}" if total >= 0.001 else "goodput is 100 %"
    )
    return Answer(question, words, more)


FIRST_SECONDS = 60.0
"""So early in a run one replica's slower start is most of what there is."""
PARTS = {
    "useful": "steps that last",
    "waiting": "healthy replicas that waited",
    "lost": "steps that were lost or done again",
    "finished": "replicas that had finished and waited for the others",
    "away": "replicas that were being restarted",
}

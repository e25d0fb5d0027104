"""Derives the cause of each failure, for the restart policy and for all views.

The first report of an attempt is often only a symptom: when a rank dies, its peers get a connection error at once,
while a lost node is noticed after a timeout, and a training behind a wrapper when that exits. So `revise` replaces the
cause until the replica restarts. All versions of one failure have the same `Failure.number` and the same time.

If a rank has lost contact and another rank has failed, even behind a wrapper that still runs, the other rank becomes
the cause. A lost node or agent replaces a lost contact, a kill or a hang, unless that was due to a GPU error or lack of
memory. Job steps that then fail to start on the node belong to the same failure. A hang is attributed to the ranks that
hang_suspects.py names. SIGTERM or the end of a job step is no failure if the run is stopped, cancelled or preempted
within STOP_WINDOW.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from slurm_ft.core import known_errors
from slurm_ft.core.events import Event, Kind
from slurm_ft.core.srun_errors import AGENT_DIED, NODE_FAILURE
from slurm_ft.core.state import RANKS_RUN, Failure, Replica, State

EVICTED = "evicted"
NODE_LOST = "host lost"
OUT_OF_MEMORY = "out of memory"
REFUSED = "refused"
TERMINATIONS = frozenset({"SIGTERM", "exit 143", "step ended", "agent lost"})
"""The categories of the failures that Slurm's own SIGTERM causes when it ends a job."""
UNEXPLAINED = TERMINATIONS | {"SIGABRT", "failed"}
"""The categories of ranks that may have been ended because of another failure. NCCL's watchdog aborts its rank."""
STOP_WINDOW = 10.0
"""Seconds by which Slurm's signal may reach the job steps before it reaches the head."""


def failure_of(event: Event, launch: bool) -> Failure:
    """Returns the failure that an event reports. `launch` says that the job step has not started."""
    data = event.data
    return Failure(
        t=event.t - float(data.get("age", 0.0)),
        what=str(data.get("what", "the replica exited")),
        host=str(data.get("host", died_on(event) or "")),
        rank=data.get("rank"),
        attempt=int(data.get("attempt", 0)),
        log=str(data.get("log", "")),
        traceback=str(data.get("traceback", "")),
        launch=launch,
        hung=data.get("hung") is True,
        nonfinite=data.get("nonfinite") is True,
        link=data.get("link") is True,
        diverged=data.get("parted") is True,
        refused=data.get("refused") is True,
        requested=data.get("requested") is True,
        cause=known_errors.classify(data) if event.kind is Kind.RANK_FAILED else known_errors.UNCLASSIFIED,
        category=_category(event),
        symptom=_symptom(event) or "",
        lost_node=_lost_node(event) or "",
    )


def died_on(event: Event) -> str | None:
    """Returns the node that srun blames for the exit of a job step, if any."""
    return _named_by_srun(event, AGENT_DIED)


def _named_by_srun(event: Event, pattern: re.Pattern[str]) -> str | None:
    """Returns the node that `pattern` finds in srun's message on the exit of a job step, if any."""
    if event.kind is not Kind.STEP_EXITED:
        return None
    named = pattern.search(str(event.data.get("what", "")))
    return named[1] if named else None


def _category(event: Event) -> str:
    """Returns the name of the failure's kind. The values appear in JSON and metric labels, and must not change."""
    data = event.data
    if event.kind is Kind.AGENT_LOST:
        return EVICTED if data.get("evicted") else "agent lost"
    if event.kind is Kind.STEP_EXITED:
        return EVICTED if data.get("evicted") else "step ended"
    if data.get("refused"):
        return REFUSED
    if data.get("hung"):
        return "hang"
    if data.get("nonfinite"):
        return "non-finite"
    if data.get("link"):
        return "link"
    if data.get("parted"):
        return "other weights"
    if data.get("oom"):
        return OUT_OF_MEMORY
    if data.get("signal"):
        return str(data["signal"])
    return "failed" if data.get("code") is None else f"exit {data['code']}"


def _symptom(event: Event) -> str | None:
    """Describes the failure of a rank that has only lost contact with another one. Returns None for any other."""
    if event.kind is not Kind.RANK_FAILED:
        return None
    error = known_errors.lost_contact(event.data)
    if error is None:
        return None
    return f"rank {event.data.get('rank', '?')} lost contact with another rank ({error})"


def _lost_node(event: Event) -> str | None:
    """Returns the node that the event reports as lost, if any."""
    if event.kind is Kind.AGENT_LOST and not event.data.get("exited"):
        return event.data.get("host")
    if event.kind is Kind.PARKED:
        hosts = event.data.get("hosts")
        return str(hosts[0]) if hosts else None
    return _named_by_srun(event, NODE_FAILURE)


def revise(before: Replica, after: Replica, event: Event, unhealthy: Collection[str]) -> Failure | None:
    """Returns the replica's failure in the light of an event, or None if that adds nothing.

    `before` and `after` are the replica before and after its state machine has seen the event. The `unhealthy`
    nodes have failed a health check, so a replica may wait for one that is not lost.
    """
    known = before.failure
    if known is None or after.failure is None:
        return None
    if before.state in RANKS_RUN:  # it has recovered from that failure
        return None
    if after.failure.number != known.number:
        return _failed_launch(known, after.failure, after)
    if known.launch or _has_restarted_since(known, before):
        return None

    if event.kind is Kind.RANK_FAILED:
        return _other_rank_failed(known, failure_of(event, launch=False))
    if event.kind is Kind.HANG_LOCATED and known.hung:
        return _hang_located(known, event.data)
    if event.kind is Kind.HANG_EXPLAINED:
        return replace(known, explanation=str(event.data["what"]))
    awaits_repair = event.kind is Kind.PARKED and _lost_node(event) in unhealthy
    if _may_follow_node(known) and not awaits_repair:
        return _node_failed(known, before, event)
    return None


def _has_restarted_since(failure: Failure, replica: Replica) -> bool:
    if failure.attempt:
        return failure.attempt != replica.attempt
    return replica.streak == 0  # the failure of a job step or an agent names no attempt


def _hang_located(known: Failure, data: Mapping[str, Any]) -> Failure:
    return replace(
        known,
        what=f"{known.what}; {data['what']}",
        rank=data.get("rank"),
        host=data.get("host", known.host),
        log=data.get("log", known.log),
    )


def _failed_launch(known: Failure, new: Failure, replica: Replica) -> Failure | None:
    """Merges a job step that cannot start on a lost node with the loss, because it is no further incident."""
    failed_to_start = new.launch and not new.unhealthy
    if not failed_to_start or known.lost_node not in replica.suspects:
        return None
    return replace(new, what=known.what, category=known.category, lost_node=known.lost_node, number=known.number)


def _other_rank_failed(known: Failure, other: Failure) -> Failure | None:
    """Revises a failure after a further rank of the attempt has failed."""
    if other.cause == known_errors.GPU and _may_follow_gpu(known):
        return _superseded(known, other)
    if other.symptom:
        if known.symptom or known.consequence:
            return None
        return replace(known, consequence=other.symptom)

    if not known.symptom or other.rank == known.rank:
        return None
    is_unexplained = other.category in UNEXPLAINED and not other.cause
    if is_unexplained and known.cause in known_errors.TRANSIENT:  # both may follow from an outage
        return None
    return _superseded(known, other)


def _may_follow_gpu(failure: Failure) -> bool:
    """Returns whether another rank's GPU error may have caused the failure.

    The peers of a broken GPU fail in many ways that look like their own fault, and they may exit sooner.
    """
    if failure.rank is None or _has_verdict(failure):
        return False
    return failure.cause != known_errors.GPU


def _has_verdict(failure: Failure) -> bool:
    """Returns whether slurm-ft itself has ended the attempt, for a reason that it knows."""
    return failure.refused or failure.nonfinite or failure.diverged or failure.link


def _may_follow_node(failure: Failure) -> bool:
    """Returns whether it is a failure of the ranks, and has no explanation of its own."""
    is_of_ranks = failure.rank is not None or failure.hung
    if not is_of_ranks or _has_verdict(failure):
        return False
    if failure.cause == known_errors.GPU or failure.category == OUT_OF_MEMORY:
        return False
    if failure.symptom or failure.cause in known_errors.TRANSIENT:
        return True
    has_own_exit_code = failure.category.startswith("exit ") and failure.category not in TERMINATIONS
    return not has_own_exit_code


def _node_failed(known: Failure, replica: Replica, event: Event) -> Failure | None:
    """Makes the loss of a node, an agent or the job step the cause of a failure, if the event reports one."""
    if not _reports_loss(event) and not _step_has_died(known, replica, event):
        return None
    # The restart policy has started an outage for a network error, and still needs to know of it.
    cause = replace(failure_of(event, launch=False), cause=known.cause)
    if cause.lost_node and not event.data.get("evicted"):
        cause = replace(cause, what=f"{cause.lost_node} was lost", host=cause.lost_node, category=NODE_LOST)
    return _superseded(known, cause)


def _reports_loss(event: Event) -> bool:
    """Returns whether the event reports a lost agent, pod or node."""
    if event.kind is Kind.AGENT_LOST or event.data.get("evicted"):
        return True
    return bool(_lost_node(event))


def _step_has_died(known: Failure, replica: Replica, event: Event) -> bool:
    """Returns whether the job step has exited unexpectedly, after its ranks had lost contact."""
    if event.kind is not Kind.STEP_EXITED or not known.symptom:
        return False
    return replica.state in (State.BROKEN, State.CLEARING)  # later on, its agents are meant to exit


def _superseded(known: Failure, cause: Failure) -> Failure:
    """Returns `cause` as a new version of the failure `known`."""
    return replace(
        cause,
        t=known.t,
        attempt=known.attempt,
        number=known.number,
        consequence=known.symptom or known.consequence,
        excused=known.excused,
    )


def may_follow_stop(failure: Failure) -> bool:
    """Returns whether the failure looks like an effect of scancel, a preemption or the time limit."""
    if failure.lost_node:
        return False
    return bool(failure.symptom) or failure.category in TERMINATIONS


def follows_own_stop(replica: Replica, report: Mapping[str, Any]) -> bool:
    """Returns whether a rank has only lost a sibling that we have stopped, which reaches the nodes one by one."""
    is_being_stopped = replica.state is State.ENDING and replica.current_failure is None
    return is_being_stopped and known_errors.lost_contact(report) is not None

"""Suggests how to avoid a run's failures or reduce their cost."""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Iterable, Sequence

from slurm_ft.core import job_decisions, replenish
from slurm_ft.core.known_errors import lacks_memory
from slurm_ft.core.root_cause import OUT_OF_MEMORY, REFUSED
from slurm_ft.core.srun_errors import STEP_OUT_OF_MEMORY
from slurm_ft.errors import EXIT_PERMANENT, EXIT_TRY_AGAIN, STOP_CODES
from slurm_ft.launch.clusters import backend_of
from slurm_ft.observe import story
from slurm_ft.observe.goodput import Goodput
from slurm_ft.observe.incidents import ACTOR_FAILURE, LOSS, VOTES, Incident
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.status import MissedJob, RunStatus
from slurm_ft.run_folder.preserved import STARTED_OVER

TARGET_GOODPUT = 95.0
MAX_ADVICE = 3
SUBMITIT_REQUEUE = (
    "unless the job is in the queue again, submit it again. At a time limit, submitit requeues only a function with a "
    "`checkpoint` method, up to max_num_timeout times: see `slurm-ft docs submitit`"
)
HOW_TO_RESUME = "to resume the run, submit it again with the same --run-dir"
HOW_TO_KEEP_STEPS = (
    "a restart has begun the training from scratch: make the program save checkpoints and load the latest at each "
    "start, or call slurm_ft.train.keep"
)


def advise(ledger: Ledger, goodput: Goodput, status: RunStatus) -> list[str]:
    """Returns a few suggestions, the most useful first."""
    if ledger.state.is_mesh:  # they name options of `slurm-ft run`
        return []
    incidents = ledger.incidents.all
    if ledger.state.roles:
        return _present([_same_host(incidents, status), _slot_given_up(ledger)])
    started_over = _started_over(ledger)
    given_up = _given_up(ledger)
    suggestions = [
        _high_loss(ledger),
        started_over,
        story.mpi_hint(ledger) if given_up else None,
        _same_host(incidents, status),
        given_up,
        _how_to_regrow(ledger),
        _how_to_resume(ledger, status),
        _slow_imports(incidents),
    ]
    if started_over is None and given_up is None:
        is_unexplained = _has_unexplained_failures(incidents)
        if is_unexplained:
            suggestions.append(_frequent_errors(incidents))
        if _lacks_resume(ledger):
            suggestions.append(HOW_TO_KEEP_STEPS)
        elif is_unexplained:
            suggestions.append(_cost_of_failures(ledger, goodput, status))
    return _present(suggestions)[:MAX_ADVICE]


def _high_loss(ledger: Ledger) -> str | None:
    state = ledger.state
    rise = state.loss_rise
    if rise is None or state.rollback is not None:
        return None
    folder = shlex.quote(str(ledger.run_info.get("folder", "RUN")))
    remedy = f"resume from a checkpoint before step {rise.first}"
    if state.can_roll_back:
        remedy = f"`slurm-ft rollback {folder} --skip {rise.last - rise.first + 1}` goes back, and skips that data"
    return f"the loss is high: {remedy}. If that is expected, use `slurm-ft rollback {folder} --dismiss`"


def _present(suggestions: Iterable[str | None]) -> list[str]:
    return [suggestion for suggestion in suggestions if suggestion]


def _has_unexplained_failures(incidents: Sequence[Incident]) -> bool:
    """Returns False if all faults were injected, or if one of the incidents has named its own remedy."""
    if any(incident.replica in (VOTES, LOSS) or incident.cause == REFUSED for incident in incidents):
        return False
    return any(not incident.injected for incident in incidents)


def _started_over(ledger: Ledger) -> str | None:
    """Returns the first warning that a training has started over."""
    for key, text in ledger.training.warnings.items():
        if key.startswith(STARTED_OVER):
            return text
    return None


def _lacks_resume(ledger: Ledger) -> bool:
    """Returns whether a training has started over, and nothing is known to prevent that the next time."""
    is_unprotected = ledger.protection is not None and not ledger.protection.get("protected")
    attempts = (attempt for session in ledger.sessions for attempt in session.attempts.values())
    return is_unprotected and any(attempt.starts_over for attempt in attempts)


def _frequent_errors(incidents: Sequence[Incident]) -> str | None:
    errors = [each for each in incidents if each.cause.startswith("exit ") and not each.injected]
    if len(errors) < 3:
        return None
    return f"the program has failed {len(errors)} times: see `slurm-ft logs {errors[-1].replica}`"


def _cost_of_failures(ledger: Ledger, goodput: Goodput, status: RunStatus) -> str | None:
    hosts = max((len(row.hosts) for row in status.replicas), default=1)
    paused = sum(transfer.paused for transfer in ledger.transfers.all) * (len(status.replicas) - 1)
    undone = sum(steps * len(vote.replicas) for vote, steps in ledger.counter.undone.items())
    # Without a rollback, a failure discards about one sync interval of one replica.
    return _low_goodput(goodput, hosts, paused, is_mostly_rollback=undone > len(ledger.incidents.all))


def same_run_dir(ledger: Ledger) -> str:
    """Returns the words that follow "submit it again". Each submitit job has a run folder of its own."""
    return "" if ledger.run_info.get("submitit") else " with the same --run-dir"


def after_missed_job(job: MissedJob, ledger: Ledger) -> str:
    """Returns what to do about a job that has ended without starting the run."""
    resume = f"to resume the run, submit it again{same_run_dir(ledger)}"
    if job.state is None:
        return f"see `sacct --duplicates -j {job.job_id}` and the log of that job; {resume}"
    has_script_exited = job.state.name in ("FAILED", "COMPLETED")
    if not has_script_exited:
        return resume
    when = " after a requeue" if job.was_requeued else ""
    return f"see the log of job {job.job_id}, and check how its script gets to `slurm-ft run`{when}; {resume}"


def _how_to_regrow(ledger: Ledger) -> str | None:
    state = ledger.state
    goes_on = state.ended is None and not state.stop and not state.training_is_finished
    if not goes_on or not any(map(job_decisions.is_absent, state.replicas)):
        return None
    return replenish.advice(state, ledger.run_info.get("folder", "RUN"))


def _how_to_resume(ledger: Ledger, status: RunStatus) -> str | None:
    if status.queued:
        return None
    if status.missed:
        return after_missed_job(status.missed, ledger)
    if ledger.run_info.get("submitit"):
        return SUBMITIT_REQUEUE if status.ended == EXIT_TRY_AGAIN else None
    if status.is_shared and status.ended == EXIT_TRY_AGAIN:  # its jobs requeue themselves after that
        return HOW_TO_RESUME if status.is_deserted else None
    limit = ledger.run_info.get("max_requeues", -1)
    if status.ended == EXIT_TRY_AGAIN and 0 <= limit <= ledger.sessions[-1].requeues:
        return f"the job has reached --max-requeues={limit}: to resume the run, submit it again with the same --run-dir"
    if status.ended == EXIT_TRY_AGAIN:
        return "the run can be resumed: unless it is in the queue again, submit it again with the same --run-dir"
    if status.ended in STOP_CODES:
        return HOW_TO_RESUME
    return None


def _same_host(incidents: Sequence[Incident], status: RunStatus) -> str | None:
    backend = backend_of(status.cluster)
    if backend.is_one_machine or len({host for row in status.replicas for host in row.hosts}) < 2:
        return None  # no other node to compare with
    hosts = Counter(incident.host for incident in incidents if _may_be_due_to_node(incident))
    if len(incidents) < 3 or not hosts:
        return None
    host, count = hosts.most_common(1)[0]
    if count < 3 or count * 2 <= len(incidents):
        return None
    return f"{count} of {len(incidents)} incidents were on {host}: avoid this node with {backend.exclude_hint(host)}"


def _may_be_due_to_node(incident: Incident) -> bool:
    """Returns whether an incident counts against its node.

    An exception is more likely the program's, also if only one rank raises it, unless it is of a known kind.
    """
    is_oom_kill = incident.cause == OUT_OF_MEMORY or STEP_OUT_OF_MEMORY.search(incident.what)
    if is_oom_kill or lacks_memory({"traceback": incident.traceback}):
        return False
    is_known_error = incident.failure is not None and bool(incident.failure.cause)
    is_exception = incident.cause.startswith(("exit ", ACTOR_FAILURE)) and not is_known_error
    return bool(incident.host) and not incident.injected and not is_exception


def _last_fatal(ledger: Ledger) -> Incident | None:
    """Returns the last incident that has ended a replica for good."""
    for incident in reversed(ledger.incidents.all):
        if incident.outcome == "given up" or incident.lacked_nodes:
            return incident
    if ledger.state.ended == EXIT_PERMANENT:  # a crash loop stops all replicas
        return story.last([incident for incident in ledger.incidents.of_job if incident.outcome == "stopped"])
    return None


def _has_failed_alike(last: Incident, incidents: Sequence[Incident]) -> bool:
    """Returns whether the replica of the incident `last` has failed in the same way each time."""
    if last.outcome == "stopped":
        return True
    own = [incident for incident in incidents if incident.replica == last.replica]
    if len({incident.cause for incident in own}) != 1:
        return False
    is_program_error = last.cause.startswith("exit ")  # even if it made progress between the failures
    return is_program_error or not any(incident.outcome == "healed" for incident in own)


def _given_up(ledger: Ledger) -> str | None:
    """Returns the remedy for the cause that has ended a replica, in the last job in which one was given up."""
    lost = _last_fatal(ledger)
    if lost is None or lost.cause == REFUSED:  # a refusal has its own hint
        return None
    has_several = len(ledger.state.replicas) > 1
    subject = f"replica {lost.replica}" if has_several else "the run"
    if lost.lacked_nodes and ledger.state.array:  # the run's next job brings other nodes
        return None
    if lost.lacked_nodes:
        spares = "more --spares" if ledger.run_info.get("spares") else "--spares"
        return f"{subject} lacked a node: with {spares}, it would have continued in the same job"
    if lost.cause == OUT_OF_MEMORY:
        return f"{subject} ran out of memory: request more with --mem, or make the program use less"
    if _has_failed_alike(lost, ledger.incidents.all):
        target = ""
        if lost.rank:
            target = f" {lost.replica}/{lost.rank}"
        elif has_several:
            target = f" {lost.replica}"
        remedy = f"After a fix, submit again{same_run_dir(ledger)}"
        return f"{subject} failed in the same way each time: see `slurm-ft logs{target}`. {remedy}"
    return f"{subject} was given up: raise --restarts-in-place or --restarts-by-step to retry more"


def _slot_given_up(ledger: Ledger) -> str | None:
    """Like `_given_up`, for a Monarch job, which the options of `slurm-ft run` do not apply to."""
    for incident in reversed(ledger.incidents.of_job):
        if incident.lacked_nodes:
            return f"replica {incident.label} lacked a node: raise `spares` of SlurmFTJob"
        if incident.outcome == "given up":
            return f"replica {incident.label} was given up: see `slurm-ft logs {incident.replica}`"
    return None


def _slow_imports(incidents: Sequence[Incident]) -> str | None:
    """Returns a suggestion if Python imports took at least half of any recovery."""
    shares = []
    for incident in incidents:
        end = incident.recovery_seconds
        imported = incident.stages.get("imported")
        launched = incident.stages.get("relaunched")
        if end and imported is not None and launched is not None:
            shares.append((imported - launched) / end)
    if not shares or max(shares) < 0.5:
        return None
    return (
        f"imports took up to {100 * max(shares):.0f} % of a recovery: copy the environment to node-local disks "
        "with --stage"
    )


def _low_goodput(goodput: Goodput, hosts: int, paused: float, is_mostly_rollback: bool) -> str | None:
    """Returns a suggestion about the largest cost of failures.

    `hosts` is the number of nodes per replica, and `paused` the replica-seconds spent waiting for state transfers.
    """
    if goodput.away + goodput.lost <= goodput.possible * (1 - TARGET_GOODPUT / 100):
        return None
    largest = max(goodput.away, goodput.stalled, goodput.lost - goodput.stalled)
    share = f"{100.0 * largest / goodput.possible:.0f} % of the time"
    if largest == goodput.away:
        smaller = "with a lower --nodes-per-replica, each failure idles fewer nodes"
        can_split = hosts > 1 and goodput.basis == "commits"  # without torchft, more replicas train separate models
        return f"replicas were down {share}: {smaller}" if can_split else None
    if largest == goodput.stalled and paused > largest / 2:
        return (
            f"healthy replicas waited {share}, mostly for state transfers: select a faster network with "
            "--state-interface, or synchronize less often"
        )
    if largest == goodput.stalled:
        return f"healthy replicas waited {share}: see `slurm-ft explain --policy` for the timeouts"
    if goodput.basis == "time":  # a program that reports no steps may have saved all of its work unseen
        return None
    remedy = "save checkpoints more often"
    if goodput.basis == "commits" and not is_mostly_rollback:
        remedy = "commit more often (with DiLoCo, a smaller sync_steps)"
    return f"{share} was spent on work that was lost: {remedy}"

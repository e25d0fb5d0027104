"""Decides when a run ends, and with which exit code. head/requeue.py decides from that code whether a job follows.

All replicas of a torchft run train one model, so the training is complete when one finishes and there is a result
(results.py). Independent replicas must all finish.

A script that exits with code 0 during a stop counts as stopped, unless it had shut its Manager down before.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from slurm_ft.core import blame, holders, job_decisions, missing_nodes, network_faults, replenish, results
from slurm_ft.core.actions import EndRun
from slurm_ft.core.reasons import WRONG_TRAINING, Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import FINAL, RANKS_RUN, Replica, RunState, State
from slurm_ft.core.timeouts import heartbeat_interval
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_LAUNCH, EXIT_PERMANENT, EXIT_TRY_AGAIN

PEERS_FINISHED = "other replicas finished the training"
FIRST_UNFINISHED = "warning: replica 0 has not finished, so files that only it writes after the training may be missing"
FIRST_FOLLOWS = "the training has finished without replica 0, which now starts to write its files"
CANNOT_GROW = "some replicas have no nodes, and only those of a torchft program can join later: lower --replicas"
CANNOT_SHARE = "--jobs needs a program whose replicas train one model with torchft; see `slurm-ft docs replicas`"
OTHER_NODES_MAY_HELP = "only one job was running, so the run is tried on other nodes"
MAX_NAMED_NODES = 4


def why_run_must_end(now: float, state: RunState, policy: Policy) -> str | None:
    """Returns why the run must end before its training does, or None if it can continue."""
    if state.stop:
        return state.stop
    if persistent := blame.persistent_failure(now, state, policy):
        last_failed = state.replicas[state.failures[-1].replica]
        if not network_faults.needs_test(last_failed, state):
            return persistent
    if state.uses_torchft and state.min_replica_size > len(state.replicas):
        return _describe_unreachable_minimum(state)
    if state.separate and (why := _why_torchft_is_needed(state)):
        return why
    return _why_too_few_are_left(state, policy)


def _why_torchft_is_needed(state: RunState) -> str | None:
    if state.array:
        return CANNOT_SHARE
    return CANNOT_GROW if any(replica.is_vacant for replica in state.replicas) else None


def _why_too_few_are_left(state: RunState, policy: Policy) -> str | None:
    total = len(state.replicas)
    left = sum(not replica.is_given_up for replica in state.replicas) - job_decisions.without_nodes(state)
    if left == total or left >= state.required_replicas(policy.min_replicas):
        return None
    if refusal := _final_refusal(state):
        return refusal
    if total == 1 and state.replicas[0].why:
        return state.replicas[0].why
    return f"only {left} of {total} replicas are left and {state.describe_minimum(policy.min_replicas)}"


def _describe_unreachable_minimum(state: RunState) -> str:
    return (
        f"the script's min_replica_size is {state.min_replica_size}, so a run with --replicas {len(state.replicas)} "
        "cannot commit a step; lower it, or add replicas"
    )


def how_to_regrow(leaving: Replica, state: RunState, policy: Policy, run_dir: str) -> str | None:
    """Returns how to get back a replica that is out for the rest of the job, or None if no way is known.

    No restart cures a refusal. Peers run the same program, so they are likely to refuse too, which ends the run.
    """
    is_up_to_program = bool(state.roles)
    has_refusal = any(replica.refusal for replica in state.replicas)
    if is_up_to_program or has_refusal or _may_be_crash_loop(leaving, state):
        return None
    if state.array or not _continues_without(leaving, state, policy):  # a shared run's jobs come back by themselves
        return None
    if with_other_jobs := replenish.advice(state, run_dir):
        return with_other_jobs
    folder = shlex.quote(run_dir)
    return (
        f"to continue at full size, save and end the run with `slurm-ft stop {folder}`, "
        f"then submit it again with `--run-dir {folder}`"
    )


def _may_be_crash_loop(leaving: Replica, state: RunState) -> bool:
    """Returns whether the program has failed, and no replica of this job has shown that it can train."""
    if missing_nodes.lacking(leaving, state) or leaving.state is State.PARKED:
        return False
    return not any(replica.ever_joined for replica in state.replicas)


def _continues_without(leaving: Replica, state: RunState, policy: Policy) -> bool:
    if state.stop or state.training_is_finished:
        return False
    others = [other for other in state.replicas if other.id != leaving.id and not other.is_given_up]
    left = [other for other in others if other.state is not State.PARKED]
    are_enough = len(left) >= state.required_replicas(policy.min_replicas)
    return are_enough and any(other.state not in FINAL for other in left)


def why_left_behind(now: float, replica: Replica, state: RunState, policy: Policy) -> str | None:
    """Returns why the replica should be stopped now that a torchft peer has finished, or None if it may go on.

    A replica that took part in the last sync step exits by itself, and a checkpoint that is being written is awaited. A
    replica that is restarting or has not caught up is stopped at once. A replica that missed the last sync step gets
    `agent_timeout`, unless it may have to write a result or complete the writer's quorum, and enough replicas remain. A
    first attempt without a commit gets `finish_grace`. Both count from when a replica last left the training.

    A replica 0 that is to load its peers' final model gets `outage_timeout`, and at least `finish_grace`, from when the
    first peer finished.
    """
    if not state.uses_torchft or state.first_done is None:
        return None
    if state.is_saving(replica):
        return None
    if replica.state not in RANKS_RUN:  # it would find no peer to heal from, and would train from scratch
        return PEERS_FINISHED
    if len(replica.done_ranks) == replica.ranks:  # they have exited after their job's SIGTERM, which is no finish
        return PEERS_FINISHED

    if holders.final_model_for(replica, state):
        limit = max(policy.outage_timeout, policy.finish_grace)
        if now - state.first_done < limit:
            return None
        return f"{PEERS_FINISHED} {limit:g} s ago; --outage-timeout sets this limit"
    if _has_final_weights(replica, state) or _is_needed_for_result(replica, state, policy):
        return None

    departure = state.departure_of(replica)
    if departure is not None and now >= departure.due:  # its job has no time for the grace period
        return PEERS_FINISHED

    # Replicas may train on after the first has finished, and any of them may overtake the report of this one's commit.
    ago = now - max(state.first_done, state.last_departure)
    return _why_overdue(ago, replica, state, policy)


def _has_final_weights(replica: Replica, state: RunState) -> bool:
    if results.has_loaded_final_model(replica, state):
        return True
    return replica.committed is not None and results.missed_steps(replica, state) < 1


def _is_near_end(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica has committed all of its peers' sync steps, except perhaps the last."""
    return replica.committed is not None and results.missed_steps(replica, state) <= 1


def _is_needed_for_result(replica: Replica, state: RunState, policy: Policy) -> bool:
    """Returns whether the replica may have to write the result or complete the writer's quorum, and still can."""
    required = state.required_replicas(policy.min_replicas)
    members = sum(not state.replicas[number].has_left for number in state.running)
    if members < required:
        return False
    if _may_repeat_last_step(replica, state) or holders.may_finish_alone(replica, state):
        return True
    return required > 1 and holders.may_join_first(replica, state)


def _may_repeat_last_step(replica: Replica, state: RunState) -> bool:
    # Without a final save, the script may leave its result to this replica, and need not report that as a phase.
    if state.writes.final_ids:
        return False
    may_be_writer = replica.id == 0 or not replica.phases
    return may_be_writer and _is_near_end(replica, state)


def _why_overdue(ago: float, replica: Replica, state: RunState, policy: Policy) -> str | None:
    """Returns why to stop a replica that has not caught up `ago` seconds after its last peer left, or None to wait."""
    message_delay = heartbeat_interval(len(state.replicas) * replica.size)
    is_still_healing = replica.attempt > 1 and not _is_near_end(replica, state)
    if is_still_healing:
        report_is_overdue = ago > 1.0 + message_delay
        if report_is_overdue or not _may_have_committed(replica, state):
            return PEERS_FINISHED

    grace = policy.finish_grace
    if replica.committed is not None:
        # A replica that missed the last sync step would wait forever for another. If it did take part, its commit
        # message arrives within the agent timeout.
        grace = policy.agent_timeout + message_delay - 1.0
    if ago < grace:
        return None
    why = f"{PEERS_FINISHED} {grace:g} s ago"
    if replica.id == 0 and state.writes.final_writer:
        why += "; warning: if the script has more to do in replica 0 after its final save, that has not run"
    return why


def _may_have_committed(replica: Replica, state: RunState) -> bool:
    """Returns whether to allow for a commit that the replica has made, but not reported yet."""
    if replica.committed is not None or replica.healed_steps > 0:
        return True
    # The peer's exit can overtake the report of a commit, and even that of the heal before it.
    return replica.id == 0 and not results.exists(state)


def verdict(now: float, state: RunState, policy: Policy) -> EndRun:
    """Returns the exit code and message of a run whose replicas are all in a final state."""
    if state.stop_reason in WRONG_TRAINING:
        return EndRun(state.stop_code, state.stop, state.stop_reason)
    done = [replica for replica in state.replicas if replica.state is State.DONE]
    if done:
        if needs_session_for_first(state):
            return EndRun(EXIT_TRY_AGAIN, FIRST_FOLLOWS)
        if missing := results.why_missing(state):
            code = state.stop_code if state.stop else EXIT_FAILED
            return EndRun(code, f"{_describe_finished(state, done)}, but {missing}")
        if _has_stop_interrupted_first(state):  # the next job lets it write its files, as after plain Slurm's TIMEOUT
            return EndRun(state.stop_code, f"{state.stop}; {FIRST_UNFINISHED}", state.stop_reason)
        if state.uses_torchft or len(done) == len(state.replicas):
            return EndRun(EXIT_DONE, _describe_finished(state, done))
    all_refused = all(replica.refusal for replica in state.replicas)  # then a requeued job would have nothing to do
    if state.stop and not all_refused:
        return EndRun(state.stop_code, state.stop, state.stop_reason)
    return failure_verdict(now, state, policy)


def needs_session_for_first(state: RunState) -> bool:
    """Returns whether a shared run has finished without replica 0, which may have the result or other files to write.

    It is the first to get nodes in the next session, so no third follows. Only `optimizer.steps` is known to resume
    from the final model. Another script would repeat steps, which is worth it only if there is no result.
    """
    if not state.array or state.stop or not state.training_is_finished:
        return False
    first = state.replicas[0]
    was_absent = first.state is State.STOPPED and not first.is_given_up
    has_trained = any(replica.state is State.DONE and replica.committed is not None for replica in state.replicas)
    lacks_result = results.why_missing(state) == results.NO_RESULT
    lacks_files = state.uses_steps and _may_lack_files_of_first(state)
    return was_absent and has_trained and (lacks_result or lacks_files)


def failure_verdict(now: float, state: RunState, policy: Policy) -> EndRun:
    """Returns the exit code and message of a failed run.

    EXIT_PERMANENT cancels the run's later jobs, so a known infrastructure error never gets it.

    EXIT_PERMANENT marks a rank's refusal to continue, or a crash loop: no failed replica has ever made progress, or
    most replicas kept failing in the same way.
    """
    if refusal := _final_refusal(state):
        return EndRun(EXIT_PERMANENT, refusal)
    if state.min_replica_size > len(state.replicas):
        return EndRun(EXIT_PERMANENT, _describe_unreachable_minimum(state))
    has_worked_alone = state.separate or (state.first_done is not None and not state.uses_torchft)
    if has_worked_alone and (why := _why_torchft_is_needed(state)):
        return EndRun(EXIT_PERMANENT, why)
    end = _verdict_on_failures(now, state, policy)
    # The only job's nodes may be at fault. In one large job, the other replicas would have trained on.
    has_untried_jobs = bool(state.array) and state.trained and len(state.joined_jobs) == 1
    if has_untried_jobs and end.code != EXIT_TRY_AGAIN:
        return EndRun(EXIT_TRY_AGAIN, f"{end.why}; {OTHER_NODES_MAY_HELP}", Reason.NODES_LOST)
    return end


def _verdict_on_failures(now: float, state: RunState, policy: Policy) -> EndRun:
    persistent = blame.persistent_failure(now, state, policy)
    decisive = state.failures[-1].replica if persistent else _given_up_last(state)
    if not persistent and (why := job_decisions.why_too_few_stay(state, policy)):
        return EndRun(EXIT_TRY_AGAIN, why, Reason.NODES_LOST)
    if lost := _nodes_to_blame(state, policy, decisive):
        return EndRun(EXIT_TRY_AGAIN, f"{_names(lost)} failed, and no spare node is left", Reason.NODES_LOST)
    if decisive is not None and network_faults.other_nodes_may_help(state.replicas[decisive], state):
        why = f"collectives keep failing among {_names(state.replicas[decisive].hosts)}, and no bad node was found"
        return EndRun(EXIT_TRY_AGAIN, why, Reason.NODES_LOST)
    if persistent:
        is_infrastructure = bool(state.failures[-1].cause)
        return EndRun(EXIT_FAILED if is_infrastructure else EXIT_PERMANENT, persistent)
    return _verdict_on_given_up(state)


def _verdict_on_given_up(state: RunState) -> EndRun:
    """Judges a run that has failed without a known cause by the replicas that were given up."""
    failed = [replica for replica in state.replicas if replica.is_given_up and not replica.is_vacant]
    if not failed:
        reasons = [replica.why for replica in state.replicas if replica.why]
        return EndRun(EXIT_FAILED, reasons[0] if reasons else "not all replicas finished")
    if any(map(_rules_out_crash_loop, failed)):
        if len(state.replicas) == 1 and failed[0].why:
            return EndRun(EXIT_FAILED, failed[0].why)
        return EndRun(EXIT_FAILED, f"{len(failed)} of {len(state.replicas)} replicas failed")
    if all(replica.launch_failed for replica in failed):
        return EndRun(EXIT_LAUNCH, "no job step could be launched")
    return EndRun(EXIT_PERMANENT, "crash loop: the program kept failing without making progress")


def _rules_out_crash_loop(replica: Replica) -> bool:
    """Returns whether the replica has made progress, or has failed for a known reason."""
    if replica.ever_joined or replica.outage or replica.refusal:
        return True
    return replica.failure is not None and bool(replica.failure.cause)


def _nodes_to_blame(state: RunState, policy: Policy, decisive: int | None) -> list[str]:
    """Returns the nodes that the replicas lack, if that is why the run ends. The program's own failures return none."""
    if _check_fails_everywhere(state):
        return []
    lacking = {}
    for replica in state.replicas:
        if hosts := missing_nodes.lacking(replica, state):
            lacking[replica.id] = hosts
    # Survivors that wait for a quorum may fail in any way, which says nothing about the program.
    present = sum(not replica.is_vacant for replica in state.replicas)
    leaves_too_few = present - len(lacking) < state.required_replicas(policy.min_replicas)
    if not leaves_too_few and decisive not in lacking:
        return []
    return [host for hosts in lacking.values() for host in hosts]


def _check_fails_everywhere(state: RunState) -> bool:
    """Returns whether none of a new run's several nodes has passed the health check, which is then at fault itself."""
    has_passed = state.trained or any(replica.addresses for replica in state.replicas)
    if has_passed or not state.unhealthy:
        return False
    return sum(len(replica.hosts) for replica in state.replicas) > 1


def _names(hosts: Sequence[str]) -> str:
    return ", ".join(hosts) if len(hosts) <= MAX_NAMED_NODES else f"{len(hosts)} nodes"


def _given_up_last(state: RunState) -> int | None:
    """Returns the number of the replica whose failure was the last of those that were given up."""
    failures = {replica.id: replica.failure.t for replica in state.replicas if replica.failure and replica.is_given_up}
    return max(failures, key=lambda number: (failures[number], number), default=None)


def _final_refusal(state: RunState) -> str | None:
    """Returns the refusal of the replica that was given up last, or None if that one failed for another reason."""
    number = _given_up_last(state)
    if number is None:
        return None
    refusal = state.replicas[number].refusal
    if refusal and len(state.replicas) > 1:
        return f"replica {number} {refusal}"
    return refusal


def _describe_finished(state: RunState, done: list[Replica]) -> str:
    if len(state.replicas) == 1:
        return "the program has finished"
    behind = [replica for replica in done if state.uses_torchft and results.missed_steps(replica, state) > 1]
    why = f"{len(done) - len(behind)} of {len(state.replicas)} replicas finished"
    for replica in behind:
        step = f"{replica.committed} of {results.finished_step(state)}"
        why += f"; replica {replica.id} exited at sync step {step} with different weights"
    for replica in done:
        if replica.repeated_steps and replica not in behind:
            why += f"; {holders.describe_repetition(replica.id, 'has trained', replica.repeated_steps)}"
    if _may_lack_files_of_first(state):
        why += f"; {FIRST_UNFINISHED}"
    if state.divergence and state.has_diverged:
        why += f"; warning: {state.divergence.what}"
    return why


def _has_stop_interrupted_first(state: RunState) -> bool:
    """Returns whether a stop has ended replica 0, which may have been writing its own files after the training."""
    first = state.replicas[0]
    was_left_behind = first.reason_code is Reason.PEERS_FINISHED
    was_stopped = bool(state.stop) and first.state is State.STOPPED and not was_left_behind
    return was_stopped and _may_lack_files_of_first(state)


def _may_lack_files_of_first(state: RunState) -> bool:
    """Returns whether a run with a result may lack the files that the script writes only in replica 0."""
    if not state.uses_torchft or state.replicas[0].state is State.DONE:
        return False
    may_have_own_files = state.final_model is not None or not state.writes.final_writer
    return may_have_own_files and results.why_missing(state) is None

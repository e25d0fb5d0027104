"""Every case in which judge.py accepts a violation. The search counts them by the names of these functions."""

import math

from slurm_ft.core import saves
from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_FAILED
from slurm_ft.train.replicas import fencing
from tests.simulations.virtual.kernel import UNIX_TIME

NODE_FAULTS = ("cut", "freeze node", "kill node")
SILENCING_FAULTS = ("cut", "freeze node", "freeze rank")
RECOVERY = 60.0
"""Seconds before the end of the only job with the state in which, as the manual says, a fault may cost its save."""

# A step has a second result. `older` holds the one of the earlier quorum.


def commit_in_flight(judge, older, newer):
    """An all-reduce has finished in only some members, which commit when the others have already begun to repeat the
    step. Only a round trip in every step could prevent that."""
    rival = newer.state.at(older.state.step)
    return _is_retry(older, newer) and older.committed_at.get(older.state, 0.0) > rival.quorum.at


def commit_unreported(judge, older, newer):
    """An all-reduce has finished in only some members, which are cut off before they can report their commit. The
    others repeat that one step. They could otherwise never go on without a silent node."""
    is_known = judge.cluster.events(Kind.COMMIT, older.replica, step=older.state.step - 1, committed=True)
    hosts = {*older.hosts, judge.cluster.heads()[-1]}
    is_silent = any(map(judge.cluster.was_just_isolated, hosts)) or any(each.stopped for each in older.processes)
    return _is_retry(older, newer) and is_silent and not is_known


def controller_silent(judge, older, newer):
    """A majority that has kept training goes on while the controller is down, and so may repeat that one step."""
    quorum = newer.state.at(older.state.step).quorum
    is_majority = 2 * len(quorum.requests) > judge.training.script.replicas
    has_waited = judge.committed_at[newer.state] - quorum.at >= fencing.MAJORITY_PATIENCE
    has_cause = any("controller" in fault.kind or fault.kind in NODE_FAULTS for fault in judge.faults)
    return _is_retry(older, newer) and is_majority and has_waited and has_cause


def _is_retry(older, newer):
    """Returns whether the two differ only in the last step of `older`."""
    return older.state.parent == newer.state.at(older.state.step).parent


def failed_holder(judge, older, newer):
    """The controller has given a silent holder up, as for `silent_holder`. Nobody could kill its ranks yet."""
    return _has_failed_by_fault(judge, older)


def outage_timeout(judge, older, newer):
    """A holder that cannot donate stops counting after the outage timeout."""
    steps = older.state.step - 1, older.state.step - 2  # it may be frozen before the report of its last commit
    # The event names only one of several holders.
    held = [event for event in judge.cluster.events(Kind.HELD_BACK) if event.data["step"] in steps]
    return bool(held) and judge.cluster.now - held[0].t >= judge.cluster.spec.policy.outage_timeout - 0.1


def own_writer_repeats(judge, older, newer):
    """The holders of a script with its own Manager have left the training, so replica 0 cannot heal from them. If one
    of them has written the model, only the last step may be repeated."""
    script = judge.training.script
    has_left = any(witness.has_left for witness in older.witnesses)
    is_bounded = judge.training.model is None or _is_retry_of_last_step(older, newer)
    return script.has_own_manager and older.state.step == script.steps and has_left and is_bounded


def _is_retry_of_last_step(older, newer):
    return newer.state.step == older.state.step and _is_retry(older, newer)


def loaded_from_disk(judge, older, newer):
    """All holders have died, and a restart has loaded their last checkpoint. A replica that was behind trains on."""
    others = [attempt for attempt in judge.living if older.state in attempt.committed_at]
    is_healed = judge.cluster.events(Kind.PHASE, older.replica, attempt=older.number, source="peer")
    return older.state in judge.training.disk.values() and not (older.committed_at or others or is_healed)


def finished_after_sigterm(judge, older, newer):
    """A script with its own Manager has exited with 0 after the SIGTERM of its job. It has declared no final save, so
    the controller cannot tell that from an early exit, and the run trains the last steps again."""
    return judge.training.script.has_own_manager and older.has_finished and bool(left_with_job_at(judge, older))


def job_is_over(judge, older, newer):
    """Slurm has ended the holder's job, and cannot kill its ranks while their node is frozen or cut off."""
    job = older.processes[0].job
    is_over = job.ended_at is not None and _is_joined(judge, job)
    return is_over and _has_silencing_fault(judge, older) and failure_of(judge, older) is not None


def _is_joined(judge, job):
    return job in judge.training.queue.started


SECOND_RESULT = (
    loaded_from_disk,
    commit_in_flight,
    commit_unreported,
    controller_silent,
    own_writer_repeats,  # before others that apply too, because `own_repeat_stopped` looks for it
    finished_after_sigterm,
    failed_holder,
    job_is_over,
    outage_timeout,
)

# The last holder of a state ends, although no fault has killed it. The best other copy is `lost_steps` behind.


def no_writer_left(judge, holder=None, *_):
    """Three writes have failed, or one has failed or hung in each replica that had the state and no other fault. A
    script with its own Manager has only one writer."""
    failed = judge.failed_writes
    if len(failed) > saves.MAX_REPEATS or (failed and judge.training.script.has_own_manager):
        return True
    if holder and not judge.hung_writers.isdisjoint(holder.processes):
        failed = [*failed, holder]
    if not failed:
        return False
    state = (holder if holder in failed else failed[-1]).state
    holders = (each for each in judge.attempts.values() if each.state.includes(state))
    tried = {each.replica for each in failed}  # a restart on the same node gets no second turn
    return all(each.replica in tried or each.was_killed or failure_of(judge, each) for each in holders)


def trained_after_stop(judge, holder, lost_steps):
    """The checkpoint of a stop has all that was committed before the stop, and the ranks train on until SIGTERM."""
    first_lost = holder.state.at(holder.state.step - lost_steps + 1)
    return 0 < _stopped_at(judge) < judge.committed_at[first_lost]


def own_result(judge, holder, lost_steps):
    """A script with its own Manager exits after the last step. slurm-ft has no call in which to keep it."""
    return judge.training.script.has_own_manager and holder.has_finished


def silent_holder(judge, holder, lost_steps):
    """The holder hung, or was frozen or cut off, until the controller gave it up. `_has_failed_by_fault` says when."""
    return _has_failed_by_fault(judge, holder)


def hung_at_stop(judge, holder, lost_steps):
    """The holder hangs for good, so it cannot write the checkpoint of a stop."""
    return has_hung(judge, holder) and 0 < _stopped_at(judge) <= holder.ended_at


def own_repeat_stopped(judge, holder, lost_steps):
    """A replica that has only repeated steps under `own_writer_repeats` is stopped without a checkpoint, because a
    peer has finished the training."""
    was_left_behind = judge.cluster.events(Kind.STEP_ENDING, holder.replica, reason_code="peers_finished")
    return "own_writer_repeats" in judge.exempted and bool(was_left_behind or _stopped_at(judge))


def cut_off_by_stop(judge, holder, lost_steps):
    """A stop has no time to examine a sync step that failed in only some members. One of those repeats it and saves."""
    return lost_steps <= 1 and any(holder.replica in e.data["replicas"] for e in judge.cluster.events(Kind.CUT_OFF))


def committed_as_link_failed(judge, holder, lost_steps):
    """An all-reduce has finished only behind the link that has failed. The others repeat that one step."""
    failure = failure_of(judge, holder)
    return lost_steps <= 1 and failure is not None and bool(failure.data.get("link"))


def peer_lost_as_it_left(judge, holder, lost_steps):
    """A fault has killed the peer with the same state, and the controller has learned that only after the leave."""
    left_at = left_with_job_at(judge, holder)
    peers = (peer for peer in judge.attempts.values() if peer.was_killed and peer.state.includes(holder.state))
    failures = (failure_of(judge, peer) for peer in peers)
    return bool(left_at) and any(failure is None or failure.t - UNIX_TIME >= left_at for failure in failures)


def head_lost_before_deadline(judge, holder, lost_steps):
    """The head, or the script that would have taken it, was lost too shortly before the holder's job had to end."""
    script = holder.processes[0].job.script
    scripts_loss = "kill node", script and script.host
    faults = [fault for fault in judge.faults if fault.strikes_head or (fault.kind, fault.host) == scripts_loss]
    return _overlaps_deadline(judge, holder, faults)


def isolated_at_deadline(judge, holder, lost_steps):
    """The holder's job has had to end while the holder was frozen, cut off or without a link, or right after that."""
    isolating = (fault for fault in judge.faults if fault.kind in SILENCING_FAULTS or "link" in fault.kind)
    own = [fault for fault in isolating if fault.host in holder.hosts or fault.kind.startswith("all")]
    return _overlaps_deadline(judge, holder, own)


def _overlaps_deadline(judge, holder, faults):
    """Returns whether the holder has lived until its joined job had to end, too soon after one of the faults."""
    job = holder.processes[0].job
    leaves = judge.cluster.events(Kind.JOB_LEAVING, job_id=job.task or job.id)
    due = [leave.t - UNIX_TIME + leave.data["within"] for leave in leaves if leave.t - UNIX_TIME >= job.started]
    deadline = min([*due, job.ended_at or math.inf])
    if not _is_joined(judge, job) or holder.ended_at < deadline:
        return False
    longest = judge.cluster.spec.policy.outage_timeout  # after which the run must have stopped by itself
    earlier = (fault for fault in faults if fault.at - UNIX_TIME < holder.ended_at)
    return any(deadline < _end_of(fault, longest) + RECOVERY for fault in earlier)


def _end_of(fault, longest):
    return fault.at - UNIX_TIME + (0.0 if fault.kind.startswith("kill") else min(fault.seconds, longest))


DROPPED_STATE = (
    silent_holder,
    hung_at_stop,
    no_writer_left,
    trained_after_stop,
    own_result,
    own_repeat_stopped,
    cut_off_by_stop,
    committed_as_link_failed,
    peer_lost_as_it_left,
    head_lost_before_deadline,
    isolated_at_deadline,
)

# A complete final model is replaced by another.


def model_unreported(judge, model, other):
    """No holder counts any more, and a fault has kept the writer from its report. So the run trains the last steps
    again, and a later write replaces the model as a whole."""
    holders = [attempt for attempt in judge.attempts.values() if attempt.state == model]
    is_known = judge.cluster.events(Kind.CHECKPOINT_ENDED, final=True, complete=True)
    lost = [holder for holder in holders if holder.was_killed or _has_failed_by_fault(judge, holder)]
    are_gone = all(holder.has_ended or holder in lost for holder in holders)
    are_known_rivals = any(model.includes(state) != other.includes(state) for state in judge.overruled)
    return bool(lost) and (are_gone or are_known_rivals) and not is_known


def own_model_undeclared(judge, *_):
    """A script with its own Manager has finished after its SIGTERM, or in an earlier session, without declaring its
    result. During a stop that looks like an early exit, so the run has trained the last steps again."""
    earlier = (attempt for attempt in judge.attempts.values() if attempt.session < judge.cluster.sessions[-1])
    was_taken_for_exit = any(attempt.has_finished for attempt in earlier) or "finished_after_sigterm" in judge.exempted
    return judge.training.script.has_own_manager and was_taken_for_exit


REPLACED_MODEL = model_unreported, own_model_undeclared

# A run without faults trains a step twice, although it has dropped no state.

REPEATED_STEPS = (own_model_undeclared,)

# A vote fails in a run without faults, in an attempt that has committed before. The step is repeated with its data.


def head_moved(judge, attempt, failed_votes):
    """A new head cannot confirm a quorum of the last one's Lighthouse. That costs at most one vote per move."""
    starts = (event.t - UNIX_TIME for event in judge.cluster.all_events(Kind.HEAD_STARTED))
    return failed_votes <= sum(attempt.started_at < at < attempt.ended_at for at in starts)


def peers_stopped_first(judge, attempt, failed_votes):
    """Its last vote has failed between the SIGTERM of its peers and its own."""
    return failed_votes == 1 and not attempt.witnesses[0].votes[-1] and judge.was_stopped(attempt)


FAILED_VOTES = head_moved, peers_stopped_first

# The run fails, although it has enough nodes and its writes succeed.


def own_last_write_lost(judge):
    """A script with its own Manager has lost the writer of a checkpoint at its end, which may have been its result."""
    why = judge.cluster.events(Kind.RUN_ENDED)[0].data["why"]
    names_writer = "did not finish writing the last checkpoint" in why or "fell behind while it wrote" in why
    return judge.training.script.has_own_manager and names_writer


def heals_keep_failing(judge):
    """A dead link has interrupted every heal for the outage timeout. The run ends as after any other network error."""
    failures = judge.cluster.events(Kind.RANK_FAILED)
    times = [event.t for event in failures if "its replica was healed to" in event.data.get("traceback", "")]
    has_lasted = bool(times) and times[-1] - times[0] >= judge.cluster.spec.policy.outage_timeout
    return has_lasted and bool(judge.training.links.dead) and judge.training.code == EXIT_FAILED


def repeated_kills(judge):
    """Most replicas were killed so often at one step that this cannot be told from a crash loop."""
    why = judge.cluster.events(Kind.RUN_ENDED)[0].data["why"]
    kills = sum(fault.kind in ("kill rank", "kill peers") for fault in judge.faults)
    return kills >= judge.cluster.spec.policy.same_failures and why.endswith("replicas: SIGKILL")


FAILED_RUN = own_last_write_lost, heals_keep_failing, repeated_kills


def _has_failed_by_fault(judge, attempt):
    """Returns whether the controller was right to give up an attempt that a fault has silenced.

    It is after the outage timeout, during a stop, or if a peer is left that is at most one reported step behind.
    """
    has_struck = _has_silencing_fault(judge, attempt) or has_hung(judge, attempt)
    failure = failure_of(judge, attempt)
    if failure is None or not (failure.kind is Kind.AGENT_LOST or failure.data.get("hung")):
        return False
    has_waited = failure.data.get("age", 0.0) >= judge.cluster.spec.policy.outage_timeout - 0.1
    if not has_struck:  # a transfer over a silent link can outlast the short outage timeout of these runs
        silent = {host for host, gives_errors in judge.training.links.dead if not gives_errors}
        return has_waited and not silent.isdisjoint(attempt.hosts)
    at = failure.t - UNIX_TIME
    commits = judge.cluster.events(Kind.COMMIT, attempt.replica, attempt=attempt.number, committed=True)
    reported = max((event.data["step"] + 1 for event in commits if event.t <= failure.t), default=0)
    peers = (peer for peer in judge.attempts.values() if peer is not attempt and peer.lived_at(at))
    has_peer = any(peer.steps_at(at) + 1 >= reported for peer in peers)
    return has_waited or has_peer or not reported or 0 < _stopped_at(judge) <= at


def _has_silencing_fault(judge, attempt):
    silencing = (fault for fault in judge.faults if fault.kind in SILENCING_FAULTS)
    return any(fault.host in attempt.hosts or fault.isolates_head for fault in silencing)


def has_hung(judge, attempt):
    """Returns whether the script has stalled in this attempt for longer than the hang timeout, without saying so."""
    delays = (delay for delay, ranks in judge.training.delayed.items() if judge.attempts.get(ranks) is attempt)
    return any(not delay.phase and delay.seconds > judge.cluster.spec.policy.hang_after for delay in delays)


def failure_of(judge, attempt):
    """Returns the event with which the controller has given the attempt up, or None."""
    events = judge.cluster.events
    started = events(Kind.RANKS_STARTED, attempt.replica, attempt=attempt.number)[:1]
    lost = [event for event in events(Kind.AGENT_LOST, attempt.replica) if all(event.t > each.t for each in started)]
    return next(iter(events(Kind.RANK_FAILED, attempt.replica, attempt=attempt.number) + lost), None)


def left_with_job_at(judge, attempt):
    """Returns when the controller has stopped the attempt because its job leaves, or 0."""
    events = judge.cluster.events
    starts = events(Kind.RANKS_STARTED, attempt.replica)
    for stop in events(Kind.STEP_ENDING, attempt.replica, reason_code="leave"):
        if [start.data["attempt"] for start in starts if start.t <= stop.t][-1:] == [attempt.number]:
            return stop.t - UNIX_TIME
    return 0.0


def _stopped_at(judge):
    return next((event.t - UNIX_TIME for event in judge.cluster.events(Kind.STOP_REQUESTED)), 0.0)

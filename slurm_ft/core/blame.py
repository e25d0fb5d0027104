"""Works out from the history of a run whether a node, an outage, a state or the program has caused a failure.

A node is bad if it is unreachable, fails its health check or the network test, or reports a GPU hardware error. It is
also bad if a job step fails to start or dies on it twice, or if its failures exceed `Policy.host` and far outnumber
those of other nodes. Running out of memory marks no node as bad. The mark lasts as long as the run folder, except that
a node which was merely missing is avoided for one job. A later job that gets a bad node anyway uses it as its last
spare, but not for a straggler or an outage.

A node is only suspected if the same failure occurs there `Policy.same_failures` times and nowhere else, or uses up the
budgets there. It becomes a spare again if the failure follows the replica, or was a lack of memory.

An outage ends only when the replica trains past the failure, or runs for ten minutes if it reports no steps. So a file
that stays unreadable still ends the run.

If the controller has crashed while the disk was full, a multi-node replica gets no spare when Slurm refuses its job
steps without naming a node.
"""

from __future__ import annotations

from typing import NamedTuple

from slurm_ft.core import known_errors, lending, network_faults, repeated_failures, restart_levels, resumes
from slurm_ft.core.repeated_failures import PastFailure
from slurm_ft.core.restart_levels import GIVE_UP, FailureFacts, Remedy
from slurm_ft.core.root_cause import EVICTED
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import BY_STEP, IN_PLACE, SPARE, Replica, RunState, State

MIN_FAILED_RESUMES = 2
"""A state is blamed only after this many attempts have failed from it. One failure may be a coincidence."""


class Suspect(NamedTuple):
    """The only node on which a failure has been seen, if there is one, and how often."""

    host: str | None = None
    times: int = 0


def remedy(now: float, replica: Replica, state: RunState, policy: Policy) -> tuple[Remedy, str | None]:
    """Returns the remedy for the replica's last failure, and the node that a spare would replace, if any."""
    if free := _free_remedy(replica):
        return free, None

    state = lending.with_loans(now, replica, state, policy)
    bad_host = None
    suspect = Suspect()
    if state.spares:  # otherwise it makes no difference which node is to blame
        bad_host = _bad_node(now, replica, state, policy)
        suspect = _suspect(replica, state)
    keeps_recurring = 0 < policy.same_failures <= suspect.times
    facts = FailureFacts(
        replica.restarts,
        in_place=_has_intact_job_step(replica),
        has_spare=bool(state.spares),
        bad_node=bad_host is not None,
        one_node=suspect.host is not None,
        repeats=keeps_recurring and not _prefers_waiting(replica, state),
        trial_since=replica.trials.get(suspect.host) if suspect.host else None,
        outage=_outage_seconds(replica),
        progressed=replica.progressed,
        falls_back=_falls_back(replica),
        excused=_is_excused(replica),
    )
    return restart_levels.choose(now, facts, policy), bad_host or suspect.host


def _free_remedy(replica: Replica) -> Remedy | None:
    """Returns the remedy for a failure that is nobody's fault, or None for any other."""
    failure = replica.failure
    if failure is None:
        return None
    if failure.requested and _has_intact_job_step(replica):
        return Remedy(IN_PLACE, "on request", free=True)
    # Like a requeue after a preemption, this has no limit. An outage could expire while the pod waits in a queue.
    if failure.category == EVICTED and not replica.suspects:
        return Remedy(BY_STEP, "after an eviction", free=True)
    return None


def _has_intact_job_step(replica: Replica) -> bool:
    return replica.state in (State.BROKEN, State.READY)


def _prefers_waiting(replica: Replica, state: RunState) -> bool:
    """Returns whether waiting may cure a storage or network error, while the only spares have been found bad."""
    if replica.outage is None or replica.failure is None:
        return False
    return replica.failure.cause in known_errors.TRANSIENT and state.good_spare is None


def _outage_seconds(replica: Replica) -> float | None:
    """Returns how long the outage has lasted of which the last failure is a part, or None if there is none."""
    outage = replica.outage
    if outage is None or replica.failure is None:
        return None
    return outage.seconds if outage.last >= replica.failure.t else None


def _falls_back(replica: Replica) -> bool:
    """Returns whether a state has been given up since the replica's last failure."""
    if replica.given_up is None or replica.failure is None:
        return False
    return replica.given_up.t >= replica.failure.t


def _is_excused(replica: Replica) -> bool:
    return replica.failure is not None and replica.failure.excused


def node_is_missing(replica: Replica, policy: Policy) -> bool:
    """Returns whether a node of the replica is down."""
    if not replica.suspects:
        return False
    failure = replica.failure
    if failure is None or failure.unhealthy:
        return True
    # One failed launch does not prove it: a busy Slurm may refuse a job step once.
    refused_once = failure.launch and replica.streak == 1
    gets_second_launch = refused_once and policy.step.restarts
    return not gets_second_launch


def _bad_node(now: float, replica: Replica, state: RunState, policy: Policy) -> str | None:
    """Returns a node of the replica against which there is evidence, and not only a suspicion."""
    if node_is_missing(replica, policy):
        return lending.next_to_replace(replica, state)
    failure = replica.failure
    if failure is not None and failure.host in replica.hosts:
        has_hardware_fault = failure.cause == known_errors.GPU or failure.nonfinite
        if has_hardware_fault:
            return failure.host

    failing = repeated_failures.failing_hosts(state.failures, now, policy.host)
    recent_deaths = [host for t, host in replica.deaths if now - t < policy.step.seconds or t > replica.progressed]
    for host in replica.hosts:
        if host in failing or recent_deaths.count(host) > 1:
            return host
    return None


def _suspect(replica: Replica, state: RunState) -> Suspect:
    """Returns the node of the replica's last failure, unless the same failure has also been seen elsewhere."""
    if replica.failure is None or replica.failure.host not in replica.hosts:
        return Suspect()
    host = replica.failure.host
    last = state.last_failure_of(replica.id)
    if last is None or not last.signature:  # nothing to compare, but a program that has trained is known to work
        return Suspect(host) if replica.ever_joined else Suspect()

    same = _failures_like(last, state)
    if all(past.host == host for past in same):
        return Suspect(host, len(same))
    return Suspect()


def _failures_like(last: PastFailure, state: RunState) -> list[PastFailure]:
    """Returns the failures that may have the same cause as `last`, and have not been overcome."""
    same = [past for past in state.failures if past.signature == last.signature and not state.has_overcome(past)]
    training_peers = [peer for peer in _unaffected(same, state) if peer.state is State.TRAINING]
    if not training_peers:
        return same
    # While a peer trains, the program and the shared services work, and each failing replica may have a bad node.
    healthy_since = min(peer.since for peer in training_peers)
    own = [past for past in same if past.replica == last.replica]
    return [past for past in own if past.t > healthy_since or not past.cause]


def _unaffected(failures: list[PastFailure], state: RunState) -> list[Replica]:
    affected = {past.replica for past in failures}
    return [replica for replica in state.replicas if replica.id not in affected]


def persistent_failure(now: float, state: RunState, policy: Policy) -> str | None:
    """Describes a failure that keeps recurring in most replicas, or returns None if there is none.

    A failure that a spare or waiting may still cure does not count.
    """
    if not state.failures or state.has_overcome(state.failures[-1]):
        return None
    failures = [past for past in state.failures if not state.has_overcome(past)]
    if _enough_replicas_train(_unaffected(failures, state), state.required_replicas(policy.min_replicas)):
        return None  # those that fail are restarted or given up one by one
    # What a test has confirmed need not recur, and each further attempt would wait for a long timeout.
    times = 1 if failures[-1].signature == network_faults.SIGNATURE else policy.same_failures
    present = [replica.id for replica in state.replicas if not replica.is_vacant]
    why = repeated_failures.crash_loop(failures, present, times)
    if not why or _may_be_cured(now, failures[-1], state, policy):
        return None
    return why


def _may_be_cured(now: float, last: PastFailure, state: RunState, policy: Policy) -> bool:
    """Returns whether something is still to be tried against a recurring failure."""
    replica = state.replicas[last.replica]
    is_trying_spare = bool(last.host) and last.host not in replica.hosts
    if is_trying_spare or _is_waiting_out_outage(replica, last, policy):
        return True
    if replica.awaits_keepers or _is_excused(replica):
        return True
    may_yet_be_located = _hangs_on_unknown_node(replica) and replica.state in (State.BROKEN, State.CLEARING)
    if may_yet_be_located:
        return True
    next_remedy, _ = remedy(now, replica, state, policy)
    return next_remedy.level == SPARE


def _is_waiting_out_outage(replica: Replica, last: PastFailure, policy: Policy) -> bool:
    outage = replica.outage
    if outage is None:
        return False
    return outage.last >= last.t and outage.seconds < policy.outage_timeout


def why_give_up_state(now: float, replica: Replica, state: RunState, policy: Policy) -> str | None:
    """Returns why a replica whose rank has just failed should give up the state that it had loaded, or None.

    This is the last remedy before the replica or the run ends. Without a fallback, it is better to end: a bug would
    recur after all the training has been repeated, and whoever fixes it wants the state.

    At least MIN_FAILED_RESUMES attempts of this job must have loaded the state and failed before their first update,
    and no state of this or a later step may have been given up in this job. If the failure was seen on one node only, a
    spare gets the state first. Without a spare, a replica in a run on several nodes then keeps the state, as it does
    after a GPU hardware error. That caution is dropped while a peer has a newer state.
    """
    loaded = replica.loaded
    last = state.last_failure_of(replica.id)
    if loaded is None or last is None or last.resumed is None:
        return None
    failed_resumes = sum(past.replica == replica.id and past.resumed == loaded.step for past in state.failures)
    fallback_has_failed = replica.given_up is not None and loaded.step <= replica.given_up.step
    if failed_resumes < MIN_FAILED_RESUMES or fallback_has_failed:
        return None
    if _points_to_node(replica, state) or not resumes.has_fallback(replica, loaded, state):
        return None
    next_remedy, _ = remedy(now, replica, state, policy)
    is_last_remedy = next_remedy.level == GIVE_UP or persistent_failure(now, state, policy)
    if next_remedy.level == SPARE or not is_last_remedy:
        return None
    return f"{failed_resumes} attempts resumed from it and failed before their first update ({last.signature})"


def _points_to_node(replica: Replica, state: RunState) -> bool:
    """Returns whether an older state might be trained on a bad node, at the cost of a healthy one."""
    if state.has_donor:  # a peer has a newer state, so nothing is lost
        return False
    has_faulty_node = not state.faulty.isdisjoint(replica.hosts)
    if has_faulty_node or _hangs_on_unknown_node(replica):
        return True
    has_several_nodes = len(state.replicas) * len(replica.hosts) > 1
    return has_several_nodes and _suspect(replica, state).host is not None


def _hangs_on_unknown_node(replica: Replica) -> bool:
    """Returns whether a hang has not been located yet. The agents report where the ranks are when they stop them."""
    return replica.failure is not None and replica.failure.hung and not replica.failure.host


def _enough_replicas_train(replicas: list[Replica], required: int) -> bool:
    healthy = [replica for replica in replicas if replica.state in (State.TRAINING, State.FINISHED, State.DONE)]
    return len(healthy) >= required and any(replica.state is State.TRAINING for replica in healthy)

"""Decides which jobs may join a run, which replicas they get, and how those leave (job_state.py), as pure functions.

A replica leaves like one that moves (move_decisions.py): it pauses after a commit, and is stopped
once a peer in a job that stays has reported the same commit. Without such a peer it writes a checkpoint, trains on,
and writes another just in time. When its time is up, it is stopped wherever it is. Neither way counts as a failure.

A replica that is still starting leaves before its first quorum.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from slurm_ft.core.actions import (
    BeginLeave,
    Choice,
    EndJob,
    EndStep,
    PlaceReplica,
    SaveForLeave,
    VacateReplica,
)
from slurm_ft.core.job_state import Departure, JoinedJob, LeaveCause
from slurm_ft.core.move_decisions import heartbeat_of
from slurm_ft.core.move_state import Method
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import ACTIVE, FINAL, RANKS_RUN, Replica, RunState, State

IDLE_LIMIT = 60.0
"""Seconds for which a job stays without an active replica."""
PEER_HEARTBEATS = 3
"""Heartbeats for which a paused replica waits until its peers have reported the same commit. Its time is short."""
SEPARATE_MODELS = "the replicas of this run do not use torchft, so each trains its own model"
LAST_JOB_LEAVES = "no job of the run stays, so the next one that starts will resume it"


class Refusal(NamedTuple):
    """Why a job cannot join, and what the user can do about it."""

    error: str
    hint: str


# --- Joining ---------------------------------------------------------------------------------------------------------


def usable_nodes(hosts: Collection[str], state: RunState) -> list[str]:
    """Returns those nodes of a job that no other job of the run has."""
    taken = {*state.spares, *state.moves.withheld}
    for replica in state.replicas:
        has_no_step = replica.state in (State.PARKED, State.FAILED)
        given_up = {*replica.missing, *state.removed} if has_no_step else set()
        taken.update(host for host in replica.hosts if host not in given_up)
    return [host for host in hosts if host not in taken]


def holders_of(hosts: Collection[str], state: RunState) -> list[JoinedJob]:
    """Returns the joined jobs that have one of these nodes."""
    return [job for job in state.joined_jobs if any(state.job_on(host) is job for host in hosts)]


def why_refuse(hosts: Collection[str], state: RunState) -> Refusal | None:
    """Returns why a job with these nodes cannot join, as far as the state of the run shows that."""
    if state.separate:
        return Refusal(SEPARATE_MODELS, "see `slurm-ft docs replicas`")
    size = state.replicas[0].size
    usable = usable_nodes(hosts, state)
    if len(usable) >= size:
        return None
    shared = ",".join(host for host in hosts if host not in usable)
    if shared:
        return Refusal(f"another job of the run has {shared} already", "request whole nodes, with --exclusive")
    return Refusal(f"a replica needs {size} nodes, and this job has {len(hosts)}", f"add #SBATCH --nodes={size}")


def is_absent(replica: Replica) -> bool:
    """Returns whether the nodes of another job would bring the replica back. No node cures a refusal."""
    return replica.state is State.PARKED or (replica.state is State.FAILED and not replica.refusal)


def _free_nodes(state: RunState) -> dict[str, list[str]]:
    """Returns the spares of each job, the good ones first. The head's job has the key ''."""
    free: dict[str, list[str]] = {}
    for host in sorted(state.spares, key=lambda host: host in state.faulty or host in state.bad_links):
        free.setdefault(state.host_jobs.get(host, ""), []).append(host)
    return free


def place(state: RunState) -> PlaceReplica | None:
    """Returns the next absent replica that gets all its nodes from one job, if any.

    A replica that was given up gets only a job that has joined since, so that it is not restarted without end.
    """
    if not state.jobs:
        return None
    for job_id, hosts in _free_nodes(state).items():
        joined_at = state.jobs[job_id].since if job_id else state.started
        absent = [replica for replica in state.replicas if is_absent(replica) and replica.size <= len(hosts)]
        absent = [replica for replica in absent if replica.state is State.PARKED or replica.since < joined_at]
        if absent:
            # Scripts write their files in replica 0. Replicas that are not vacant may still get their nodes back.
            replica = min(absent, key=lambda each: (each.id != 0, not each.is_vacant))
            return PlaceReplica(replica.id, tuple(hosts[: replica.size]))
    return None


def without_nodes(state: RunState) -> int:
    """Returns how many replicas have no nodes or are about to lose them, and will find no others in the run's jobs."""
    homeless = [replica for replica in state.replicas if replica.is_vacant or state.departure_of(replica)]
    homeless = [replica for replica in homeless if not replica.is_given_up]
    if not homeless:
        return 0
    places = sum(len(hosts) // homeless[0].size for hosts in _free_nodes(state).values())
    return max(0, len(homeless) - places)


def why_too_few_stay(state: RunState, policy: Policy) -> str | None:
    """Returns why the run must end if too few replicas have nodes to stay on, whatever has failed besides."""
    homeless = sum(replica.is_vacant or state.departure_of(replica) is not None for replica in state.replicas)
    staying = len(state.replicas) - homeless
    if not homeless or staying >= state.required_replicas(policy.min_replicas):
        return None
    if state.array and not staying:
        return LAST_JOB_LEAVES
    minimum = state.describe_minimum(policy.min_replicas)
    return f"only {staying} of {len(state.replicas)} replicas keep their nodes, and {minimum}"


# --- The jobs --------------------------------------------------------------------------------------------------------


def next_action(now: float, state: RunState) -> BeginLeave | SaveForLeave | EndJob | None:
    """Returns what is due for one of the joined jobs, if anything."""
    for job in state.joined_jobs:
        replicas = [replica for replica in state.replicas if state.job_of(replica) is job]
        if job.departure is None:
            if why := _why_unused(now, job, replicas, state):
                return BeginLeave(job.id, LeaveCause.UNUSED, why)
        elif all(replica.state in FINAL for replica in replicas):
            if now >= job.departure.due or not _is_needed_as_head(now, job, state):
                return EndJob(job.id)
        elif _needs_checkpoint(now, job.departure, replicas, state):
            return SaveForLeave(f"job {job.slurm_id} leaves with the only copy of the state", job.departure.due - now)
    return None


def _is_needed_as_head(now: float, job: JoinedJob, state: RunState) -> bool:
    """Returns whether the job has the head of a shared run, and this is a bad time to move it.

    A quorum whose members have changed needs the controller's confirmation, which no later Lighthouse can pass on.
    """
    if state.job_on(state.head_host) is not job:
        return False
    if state.stop or state.training_is_finished:
        return True
    if now - max(replica.since for replica in state.replicas) >= IDLE_LIMIT:  # the steps are too long to wait for
        return False
    last_commit = max(each.last_commit for each in state.jobs.values())
    settled = {donor.id for donor in _staying_donors(state) if _has_commit(donor, last_commit + 1)}
    return any(replica.state in ACTIVE and replica.id not in settled for replica in state.replicas)


def _why_unused(now: float, job: JoinedJob, replicas: list[Replica], state: RunState) -> str | None:
    if state.separate:
        return SEPARATE_MODELS
    if any(replica.state in ACTIVE for replica in replicas):
        return None
    idle_since = max([job.since, *(replica.since for replica in replicas)])
    if now - idle_since < IDLE_LIMIT:
        return None
    if any(map(is_absent, state.replicas)):
        return "it has too few working nodes for a replica"
    return "the run has no absent replica"


def _needs_checkpoint(now: float, departure: Departure, replicas: list[Replica], state: RunState) -> bool:
    is_ending = bool(state.stop) or state.training_is_finished
    is_due = departure.save_asked_at is None or (now >= departure.last_save_at and not departure.has_last_save)
    if is_ending or state.save or not is_due or not state.uses_torchft:
        return False
    return any(replica.is_donor and _is_only_holder(now, replica, state) for replica in replicas)


# --- A replica of a job that leaves ----------------------------------------------------------------------------------


def _staying_donors(state: RunState) -> list[Replica]:
    donors = (replica for replica in state.replicas if replica.is_donor and replica.committed is not None)
    return [replica for replica in donors if state.departure_of(replica) is None]


def _is_only_holder(now: float, replica: Replica, state: RunState) -> bool:
    """Returns whether no staying peer trains, or all have missed a commit for which the replica has paused."""
    donors = _staying_donors(state)
    has_paused = replica.paused_at > replica.since
    is_waiting = replica.paused_step is not None and not _has_waited_for_peers(now, replica, state)
    if not has_paused or is_waiting or replica.committed is None:
        return not donors
    return not any(_has_commit(peer, replica.committed) for peer in donors)


def should_pause(now: float, replica: Replica, state: RunState) -> bool:
    """Returns whether the replica's ranks are to pause after their next commit, or to stay paused."""
    if state.departure_of(replica) is None or state.stop or state.training_is_finished:
        return False
    if state.save and _is_only_holder(now, replica, state):
        return False
    donors = _staying_donors(state)
    if replica.paused_step is None or not _has_waited_for_peers(now, replica, state):
        return bool(donors)
    # Peers that have missed its last commit can only get that from a replica that trains on.
    return any(_has_commit(peer, replica.paused_step) for peer in donors)


def awaited_peers(now: float, state: RunState) -> list[Replica]:
    """Returns the replicas for whose commit a paused one waits. Their next step waits for that one's stop in turn."""
    paused = (replica for replica in state.replicas if replica.state in RANKS_RUN and state.departure_of(replica))
    waiting = (replica for replica in paused if not _has_waited_for_peers(now, replica, state))
    steps = [replica.paused_step for replica in waiting if replica.paused_step is not None]
    return [peer for peer in _staying_donors(state) if not _has_commit(peer, max(steps))] if steps else []


def _has_commit(peer: Replica, step: int) -> bool:
    return peer.committed is not None and peer.committed >= step


def _has_waited_for_peers(now: float, replica: Replica, state: RunState) -> bool:
    """The wait must not delay the last checkpoint of a replica whose peers have failed it before."""
    departure = state.departure_of(replica)
    if departure is not None and departure.save_asked_at is not None and now >= departure.last_save_at:
        return True
    return now - replica.paused_at >= PEER_HEARTBEATS * heartbeat_of(state)


def leave(now: float, replica: Replica, departure: Departure, state: RunState, policy: Policy) -> Choice:
    """Returns the next action for a replica whose job leaves, and whose job step is not being stopped."""
    why = departure.why
    if replica.state in (State.PENDING, State.PARKED):
        return VacateReplica(replica.id, why), why
    has_time = now < departure.due or may_save_until_killed(replica, state)
    if has_time and (wait := _wait_before_stop(now, replica, departure, state)):
        return None, f"{why}; {wait}"
    return EndStep(replica.id, State.PENDING, why, policy.kill_grace, Reason.LEAVE), why


def may_save_until_killed(replica: Replica, state: RunState) -> bool:
    """Returns whether the replica owes a checkpoint after Slurm's SIGTERM. An earlier stop would only lose that."""
    departure = state.departure_of(replica)
    is_signaled = departure is not None and departure.is_signaled and departure.cause is not LeaveCause.LOST
    return is_signaled and replica.is_donor and state.save is not None and state.save.awaits(replica.id)


def _wait_before_stop(now: float, replica: Replica, departure: Departure, state: RunState) -> str | None:
    """Returns what the stop of the replica's ranks waits for, or None if that loses nothing more."""
    if replica.state not in RANKS_RUN:
        return None
    if state.is_writing(replica):
        return "waiting for its checkpoint"
    if departure.is_signaled and replica.done_ranks:  # its script exits by itself
        return None
    is_only_starting = replica.state is State.RUNNING and not replica.held_steps
    if is_only_starting and replica.paused_step is not None:
        return None
    if is_only_starting or not state.uses_torchft:
        # It may be in a quorum already, whose vote would fail without it.
        running = (peer for peer in state.replicas if peer.state in RANKS_RUN and peer is not replica)
        has_peers = any(peer.is_donor or not state.departure_of(peer) for peer in running)
        return "waiting for its first commit" if has_peers and _may_pause(replica, state) else None

    donors = _staying_donors(state)
    if _is_only_holder(now, replica, state):
        return None if departure.has_last_save else "it trains on until a replica of another job has its state"
    if replica.paused_step is None:
        return "waiting for its next commit" if _may_pause(replica, state) else None
    committed = [_has_commit(peer, replica.paused_step) for peer in donors]
    if all(committed) or (any(committed) and _has_waited_for_peers(now, replica, state)):
        return None
    return f"waiting for its peers to commit sync step {replica.paused_step}"


def _may_pause(replica: Replica, state: RunState) -> bool:
    """Returns False once the ranks are known to lack slurm-ft's Manager."""
    attempt, methods = state.moves.methods.get(replica.id, (None, ()))
    return attempt != replica.attempt or Method.PEERS in methods

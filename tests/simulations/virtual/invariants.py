"""What must hold in every story, whatever its faults."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, get_args, get_overloads

from slurm_ft import env
from slurm_ft.core.event_data import RecordEvent
from slurm_ft.core.events import Kind
from slurm_ft.run_folder import lease
from slurm_ft.slurm.hostlist import expand
from tests.simulations.virtual.kernel import Process

if TYPE_CHECKING:
    from tests.simulations.virtual.cluster import Cluster

MAX_IDLE = 130.0
"""Seconds for which a joined job may hold its nodes without a rank, or after the run."""


def replica_of(rank: Process) -> int:
    return int(rank.environ[env.REPLICA])


def attempt_of(rank: Process) -> int:
    return int(rank.environ[env.ATTEMPT])


def check_start(cluster: Cluster, new: Process) -> None:
    """An epoch has one head and one controller at a time, no replica runs twice, and each lies within one job."""
    others = [process for process in cluster.kernel.living(new.role) if process is not new]
    if new.role in ("head", "controller"):
        rivals = [other for other in others if other.option("epoch") == new.option("epoch")]
        assert not rivals, f"{new} starts in the epoch of {rivals}"
    if new.role in ("head", "controller", "deputy") and not cluster.spec.policy.is_shared:
        assert new.job is cluster.slurm.job, f"{new} starts in {new.job}"
    if new.role == "srun" and new.option("replica"):
        hosts = expand(new.option("nodelist"))
        assert set(hosts) <= set(new.job.allocated), f"{new.job} is to start a replica on {hosts}"
    if new.role == "rank":
        # Nobody can stop the ranks of a node that is cut off. The quorum excludes them instead.
        peers = [p for p in others if replica_of(p) == replica_of(new) and not _is_out_of_reach(cluster, p)]
        twins = [p for p in peers if attempt_of(p) != attempt_of(new) or p.environ["RANK"] == new.environ["RANK"]]
        assert not twins, f"{new} starts beside {twins} of replica {replica_of(new)}"


def _is_out_of_reach(cluster: Cluster, rank: Process) -> bool:
    return any(map(cluster.was_just_isolated, [rank.host, *cluster.heads()[-2:]]))


def _was_left_by_dead_head(cluster: Cluster, rank: Process) -> bool:
    """A head has given up the rank's unreachable node, and has died before it could kill the job step."""
    starts = cluster.events(Kind.RANKS_STARTED, replica_of(rank), attempt=attempt_of(rank))
    losses = cluster.events(Kind.AGENT_LOST, replica_of(rank), host=rank.host)
    last_epoch = cluster.events(Kind.RUN_ENDED)[0].epoch
    was_given_up = any(start.t < loss.t and loss.epoch < last_epoch for start in starts for loss in losses)
    return was_given_up and any(host in cluster.network.dead for host in cluster.heads())


def check_job_end(cluster: Cluster) -> None:
    """Slurm does not have to kill a rank: the run has ended before its job."""
    if cluster.slurm.state == "PREEMPTED":  # a checkpoint may take the whole grace time
        return
    assert cluster.events(Kind.RUN_ENDED), "the job ends before the run"
    if cluster.events(Kind.RUN_ENDED)[0].data["code"] == 0:
        left = [p for p in cluster.kernel.living("rank") if not _is_out_of_reach(cluster, p)]
        left = [p for p in left if not _was_left_by_dead_head(cluster, p)]
        assert not left, f"{left} outlive the run"


def check_end(cluster: Cluster) -> None:
    is_shared = cluster.spec.policy.is_shared
    assert is_shared or len(cluster.events(Kind.RUN_STARTED, relaunched=False)) == 1
    if not cluster.is_job_lost:
        (ended,) = cluster.events(Kind.RUN_ENDED)
        claim = lease.newest(cluster.paths.lease)
        is_too_late = claim.is_pending and claim.at > ended.t  # from an agent that was cut off, and has started no head
        is_too_late |= is_shared and not cluster.has_run_ended  # the next job has died before its session began
        assert claim.ended == ended.data["code"] or is_too_late, f"the lease of epoch {claim.epoch} is not released"
    epochs = [event.epoch for event in cluster.all_events(Kind.HEAD_STARTED)]
    assert epochs == sorted(set(epochs)), f"heads started in the epochs {epochs}"
    for session in cluster.sessions:
        with cluster.showing(session):
            _check_commits(cluster)
            _check_declared_keys(cluster)


def is_in_session(cluster: Cluster, rank: Process) -> bool:
    """Returns whether the rank belongs to the session that `cluster.events` describes."""
    return not cluster.spec.policy.is_shared or bool(cluster.events(Kind.JOB_JOINED, job=rank.environ[env.JOINED_JOB]))


def _check_declared_keys(cluster: Cluster) -> None:
    """Events have the keys of their declarations. mypy cannot check those that forward an agent's report."""
    signatures = get_overloads(RecordEvent.__call__)
    assert signatures
    for signature in signatures:
        hints = signature.__annotations__
        for declared in get_args(hints.get("data")):
            for event in (event for kind in get_args(hints["kind"]) for event in cluster.events(kind)):
                assert not event.data.keys() - declared.__annotations__.keys(), f"undeclared keys in {event}"
                assert not declared.__required_keys__ - event.data.keys(), f"missing keys in {event}"


def _check_commits(cluster: Cluster) -> None:
    """The log has no commit twice and none that did not happen. It has all those of a rank that finished."""
    logged = Counter((e.replica, e.data["attempt"], e.data["step"]) for e in cluster.events(Kind.COMMIT))
    done = {(event.replica, event.data["attempt"]) for event in cluster.events(Kind.RANK_DONE, rank=0)}
    happened = Counter()
    finished = Counter()  # a job step that was never logged can share its attempt with the next one
    for pid, steps in cluster.training.commits.items():
        rank = cluster.kernel.processes[pid]
        if rank.environ["RANK"] == "0" and is_in_session(cluster, rank):
            commits = [(replica_of(rank), attempt_of(rank), step) for step in steps]
            happened.update(commits)
            finished.update(commits if rank.code == 0 else ())
    assert not logged - happened, f"duplicate or spurious commits: {list(logged - happened)}"
    missing = [commit for commit in finished - logged if commit[:2] in done]
    assert not missing, f"commits are not in the log: {missing}"

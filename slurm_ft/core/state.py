"""The state of a run and its replicas, which transitions.py derives from events. Times are Unix times."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from enum import StrEnum
from typing import Any

from slurm_ft.core import repeated_failures, saves
from slurm_ft.core.events import Event, fast_replace
from slurm_ft.core.jit import JitStatus
from slurm_ft.core.job_state import Departure, JoinedJob
from slurm_ft.core.move_state import Moves
from slurm_ft.core.phases import CHECKPOINT, EVAL
from slurm_ft.core.reasons import Reason
from slurm_ft.core.replenish_state import Submissions
from slurm_ft.core.rollback_state import LossRise, Rollback
from slurm_ft.core.writes import Writes
from slurm_ft.errors import EXIT_DONE, EXIT_PERMANENT


class State(StrEnum):
    """The state of a replica. replica_transitions.py defines the transitions."""

    PENDING = "PENDING"  # no job step; one is launched after any backoff
    PARKED = "PARKED"  # waits for a missing node because no spare is left, or is vacant
    LAUNCHING = "LAUNCHING"  # the job step is launched, but not all agents have connected
    READY = "READY"  # all agents wait for the command to start the ranks
    RUNNING = "RUNNING"  # the ranks are running but have not made progress yet
    TRAINING = "TRAINING"  # the ranks are running and have made progress
    BROKEN = "BROKEN"  # a rank failed; the others are not being stopped yet
    CLEARING = "CLEARING"  # the agents are stopping the remaining ranks
    LOST = "LOST"  # an agent or its node failed, so the job step must be stopped
    FINISHED = "FINISHED"  # all ranks exited with code 0; the job step still exists
    ENDING = "ENDING"  # the job step is being stopped; `Replica.then` is the next state
    DONE = "DONE"
    FAILED = "FAILED"
    STOPPED = "STOPPED"


FINAL = frozenset({State.DONE, State.FAILED, State.STOPPED})
RANKS_RUN = frozenset({State.RUNNING, State.TRAINING})
STEP_EXISTS = frozenset(State) - FINAL - {State.PENDING, State.PARKED}
ACTIVE = frozenset(State) - FINAL - {State.PARKED}
"""The states of a replica that trains or is on its way to train, and so counts toward `min_replicas`."""

ASSUME_PROGRESS_AFTER = 600.0
"""Seconds after which a program that reports nothing is assumed to have made progress."""

# Restart levels. Events store them in the field `rung`.
IN_PLACE = "in place"
BY_STEP = "by step"
SPARE = "spare"
FREE = "free"
"""A restart during an outage, which counts against no budget."""


@dataclass(frozen=True)
class Failure:
    """What has ended an attempt, as far as it is known (root_cause.py).

    Attributes:
        launch: The job step did not start.
        unhealthy: The node failed its health check.
        diverged: The weights differed from the peers', so the keeper's copy must not be restored.
        cause: The class from known_errors.py, if any.
        nonfinite: The node is blamed for non-finite gradients.
        refused: A rank has found that it would not continue the same training, so the replica must not restart.
        excused: It is put down to the memory that the keepers held.
        category: The stable name of its kind.
        lost_node: The node whose loss it is, if any.
        symptom: A short description, if the rank has only lost contact with another one.
        consequence: Such a symptom that this failure has caused.
        number: Counts the replica's failures in this job.
        link: The node cannot communicate with the others.
        requested: The client of a mesh has asked for the restart, or the controller, to have a checkpoint loaded.
        explanation: The verdict of hang_verdict.py, if any.
    """

    t: float
    what: str
    host: str = ""
    rank: int | None = None
    attempt: int = 0
    log: str = ""
    traceback: str = ""
    launch: bool = False
    hung: bool = False
    unhealthy: bool = False
    diverged: bool = False
    cause: str = ""
    nonfinite: bool = False
    refused: bool = False
    excused: bool = False
    category: str = ""
    lost_node: str = ""
    symptom: str = ""
    consequence: str = ""
    number: int = 0
    link: bool = False
    requested: bool = False
    explanation: str = ""

    @property
    def is_of_script(self) -> bool:
        """Whether the program has raised an exception or exited with an error, and not for lack of another rank."""
        kind, _, code = self.category.partition(" ")
        has_exited = kind == "exit" and code.isdigit() and int(code) < 128  # above that, a wrapper reports a signal
        return has_exited and not self.symptom


@dataclass(frozen=True)
class Outage:
    """A series of infrastructure failures of one replica without progress in between. `step` is the training step of
    the latest one."""

    first: float
    last: float
    failures: int = 1
    step: int | None = None

    @property
    def seconds(self) -> float:
        return self.last - self.first


@dataclass(frozen=True)
class LoadedState:
    """A state of training step `step` that ranks have begun to load from `source`."""

    source: str
    step: int


@dataclass(frozen=True)
class GivenUpState:
    """A state of training step `step` that the controller gave up at time `t`."""

    step: int
    t: float


@dataclass(frozen=True)
class SavedState:
    """A checkpoint of at most `sync_steps` sync steps. `attempts` are those that were running when it was completed."""

    sync_steps: int
    attempts: Mapping[int, int]


@dataclass(frozen=True)
class FinalModel:
    """The final saves that ReplicatedOptimizer has completed after `sync_steps` sync steps, in their order."""

    paths: tuple[str, ...]
    sync_steps: int
    writer: int


@dataclass(frozen=True)
class ScriptError:
    """An error with which the program has ended an attempt that held `sync_steps` sync steps."""

    what: str
    sync_steps: int


@dataclass(frozen=True)
class Replica:
    """The state of one replica.

    Attributes:
        since: When it entered its state.
        attempt: How many times its ranks have been started.
        step: The number of its current job step, from 1; 0 before the first launch.
        pid: The process that represents its job step, such as srun. None if it has no job step.
        step_name: Slurm's name for the job step, if that began as a standby on a spare node.
        agents: Maps the index of each ready node to the rendezvous port that it offers for the next attempt.
        addresses: Maps the index of each connected node to its network address.
        has_gpus: Whether its agents have reported GPUs.
        then: The state that follows ENDING.
        restarts: The time and the level of every restart.
        streak: The number of failures since the last progress.
        failure: Its latest failure. This stays set after it has recovered.
        failures: The number of its failures.
        ever_joined: Whether any attempt has made progress.
        progressed: When an attempt last made its first progress.
        furthest: The highest training step of any attempt.
        committed: The latest sync step that this attempt committed.
        phases: The phase that each rank last reported.
        suspects: Nodes whose agents stopped sending heartbeats or did not connect at the last launch.
        deaths: The time and the node of each unexpected job step exit.
        due: When the current backoff ends.
        unanswered: Consecutive launches that failed because Slurm did not respond.
        launch_at: When to retry such a launch.
        why: A message that says why it was parked or its job step was stopped.
        reason_code: The code of the reason for stopping its job step.
        unreachable: Maps each unreachable node of this job step to the time of its last heartbeat.
        untested: Newly assigned spare nodes whose agents have not connected yet.
        trials: Maps each spare that replaced a merely suspected node to the time of the swap.
        rank_counts: Empty unless the attempt runs a launcher such as torchrun, which changes `ranks_per_host`. Then it
            holds the original value, followed by that of each successive launcher.
        jit: Its just-in-time checkpoints.
        survivors_armed: Whether the other nodes could write one when a node last became unreachable.
        loaded: The state that this attempt has loaded, until it makes a new update or finishes the training.
        given_up: The last state that was given up.
        step_to_skip: The training step of that state, until the replica has resumed from another one or made progress.
        awaits_keepers: After an OOM kill, its failure is not judged until the keepers have given their memory back.
        was_excused: Whether a failure was put down to that memory. Only one is, so that free restarts cannot loop.
        healed_steps: The number of sync steps in the state that this attempt has last received from a peer.
        has_left: Whether this attempt has shut its torchft Managers down, so that no peer can heal from it.
        left_at: When it did so.
        is_stranded: Whether it is parked for nodes that will not return, and the user has been told.
        serving_ranks: Those that have finished the training of a mesh, and still answer its calls.
        tested_failure: The number of the last failure after which its nodes were tested in pairs.
        has_saved_weights: Whether a rank of this attempt has succeeded, and had saved weights after its last commit.
        has_left_loop: Whether this attempt's script has left `optimizer.steps` early, without a final save of its own.
        repeated_steps: How many of its peers' last sync steps this attempt was allowed to train again.
        earlier_error: The error of the earlier attempt that had trained furthest before its program failed.
        has_health_check: Whether its agents run a health check before each restart.
        last_quorum: The ID of the quorum in which it made the commit `committed`, if known.
        parent_quorum: The same for the sync step before that, if this attempt has committed it.
        vacant_nodes: How many nodes it needs, if it has none.
        paused_step: The sync step after which this attempt has paused at `paused_at`, because its job leaves.
    """

    id: int
    hosts: tuple[str, ...]
    ranks_per_host: int = 1
    state: State = State.PENDING
    since: float = 0.0
    attempt: int = 0
    step: int = 0
    pid: int | None = None
    step_name: str = ""
    agents: Mapping[int, int] = field(default_factory=dict)
    addresses: Mapping[int, str] = field(default_factory=dict)
    has_gpus: bool = False
    done_ranks: frozenset[int] = frozenset()
    then: State = State.PENDING
    restarts: tuple[tuple[float, str], ...] = ()
    streak: int = 0
    failure: Failure | None = None
    failures: int = 0
    ever_joined: bool = False
    progressed: float = 0.0
    furthest: int | None = None
    committed: int | None = None
    phases: Mapping[int, str] = field(default_factory=dict)
    suspects: tuple[str, ...] = ()
    deaths: tuple[tuple[float, str], ...] = ()
    due: float = 0.0
    unanswered: int = 0
    launch_at: float = 0.0
    why: str = ""
    reason_code: Reason = Reason.OTHER
    unreachable: Mapping[str, float] = field(default_factory=dict)
    untested: tuple[str, ...] = ()
    trials: Mapping[str, float] = field(default_factory=dict)
    outage: Outage | None = None
    rank_counts: tuple[int, ...] = ()
    jit: JitStatus = field(default_factory=JitStatus)
    survivors_armed: bool = False
    loaded: LoadedState | None = None
    given_up: GivenUpState | None = None
    step_to_skip: int | None = None
    awaits_keepers: bool = False
    was_excused: bool = False
    healed_steps: int = 0
    is_stranded: bool = False
    has_left: bool = False
    left_at: float = 0.0
    serving_ranks: frozenset[int] = frozenset()
    tested_failure: int = 0
    has_saved_weights: bool = False
    has_left_loop: bool = False
    repeated_steps: int = 0
    earlier_error: ScriptError | None = None
    has_health_check: bool = False
    last_quorum: int | None = None
    parent_quorum: int | None = None
    vacant_nodes: int = 0
    paused_step: int | None = None
    paused_at: float = 0.0

    @property
    def size(self) -> int:
        """The number of nodes that it needs."""
        return len(self.hosts) or self.vacant_nodes

    @property
    def is_vacant(self) -> bool:
        """Whether it has no nodes at all, and waits for a job to join."""
        return not self.hosts

    @property
    def ranks(self) -> int:
        return self.size * self.ranks_per_host

    @property
    def sync_steps(self) -> int:
        """The number of sync steps in the state that this attempt has last committed, or 0 if it has committed none."""
        return 0 if self.committed is None else self.committed + 1

    @property
    def held_steps(self) -> int:
        """Like `sync_steps`, but an attempt that has not committed yet may hold the state of its donor."""
        return self.sync_steps or self.healed_steps

    @property
    def script_error(self) -> ScriptError | None:
        """Like `earlier_error`, but including this attempt."""
        earlier = self.earlier_error
        failure = self.current_failure
        if failure is None or not failure.is_of_script:
            return earlier
        error = ScriptError(failure.what, max(self.sync_steps, self.healed_steps))
        if earlier is not None and earlier.sync_steps > error.sync_steps:
            return earlier
        return error

    @property
    def current_failure(self) -> Failure | None:
        """Its latest failure, if that is of the current attempt."""
        if self.failure is not None and self.failure.attempt == self.attempt:
            return self.failure
        return None

    @property
    def is_evaluating(self) -> bool:
        return EVAL in self.phases.values()

    @property
    def writing(self) -> bool:
        """Whether any rank last reported that it is writing a checkpoint."""
        return CHECKPOINT in self.phases.values()

    @property
    def complete(self) -> bool:
        """Whether the agents of all its nodes are ready for the next attempt."""
        return len(self.agents) == len(self.hosts)

    @property
    def missing(self) -> frozenset[str]:
        """Its nodes that are suspect or unreachable."""
        return frozenset((*self.suspects, *self.unreachable))

    @property
    def is_donor(self) -> bool:
        """Whether it holds a current training state that a torchft peer could heal from."""
        return self.state is State.TRAINING and not self.unreachable

    @property
    def is_given_up(self) -> bool:
        """Whether it is FAILED, or will be when its job step has exited."""
        return State.FAILED in (self.state, self.then)

    @property
    def has_finished(self) -> bool:
        """Whether all its ranks have exited with code 0. Its job step may still exist."""
        return self.state in (State.FINISHED, State.DONE) or self.then is State.DONE

    @property
    def only_serves(self) -> bool:
        """Whether it has finished the training of a mesh, and its ranks still answer calls."""
        return self.state is State.FINISHED and bool(self.serving_ranks)

    @property
    def launch_failed(self) -> bool:
        """Whether its last failure was that of a job step to start."""
        return self.failure is not None and self.failure.launch

    @property
    def refusal(self) -> str | None:
        """The cause and the hint with which one of its ranks has refused to continue, if one has."""
        if self.failure is not None and self.failure.refused:
            return self.failure.what
        return None

    def ending_grace(self, usual: float) -> float:
        """Returns the seconds between SIGTERM and SIGKILL for repeating the command that ends its job step."""
        return 0.0 if self.reason_code in (Reason.RELAUNCH, Reason.REFUSED, Reason.ROLLBACK) else usual

    def to(self, state: State, t: float, **changes: Any) -> Replica:
        """Returns a copy that has entered `state` at time `t`, with further changes to its fields."""
        return replace(self, state=state, since=t, **changes)


@dataclass(frozen=True)
class LostHost:
    """A node that was taken out of use at time `t`.

    `away` means that it was unreachable, and may become a spare when it responds again. A reachable node that was
    replaced for repeated failures is not reused, or a program that fails everywhere would never run out of spares.
    `suspected_of` is the failure for which it was replaced on suspicion. If that recurs elsewhere, the node becomes a
    spare again.
    """

    t: float
    why: str
    away: bool = True
    suspected_of: repeated_failures.PastFailure | None = None


@dataclass(frozen=True)
class Straggler:
    """A slow node. `until` is when it caught up or was replaced, if it has. `what` describes the slowdown."""

    since: float
    what: str
    until: float | None = None

    @property
    def description(self) -> str:
        if self.until is None:
            return f"since {_time_of_day(self.since)} {self.what}"
        return f"from {_time_of_day(self.since)} to {_time_of_day(self.until)} {self.what}"


def _time_of_day(t: float) -> str:
    return f"{datetime.fromtimestamp(t):%H:%M:%S}"


@dataclass(frozen=True)
class NonFinite:
    """The non-finite gradients of one node. `replica`, `rank` and `step` are those of the latest. `times` says when the
    recent ones were reported, and `blamed` when the node was last given up for them. `mismatches` of the `count`
    were gradients that a replay did not confirm."""

    host: str
    replica: int
    rank: int = 0
    step: int | None = None
    count: int = 0
    times: tuple[float, ...] = ()
    blamed: float | None = None
    mismatches: int = 0

    @property
    def kind(self) -> str:
        """What was wrong with the gradients."""
        if not self.mismatches:
            return "non-finite"
        return "non-reproducible" if self.mismatches == self.count else "non-finite or non-reproducible"

    @property
    def description(self) -> str:
        what = f"a {self.kind} gradient" if self.count == 1 else f"{self.count} {self.kind} gradients, the last"
        return f"replica {self.replica} on {self.host} had {what} at step {self.step}"


RankId = tuple[int, int]
"""(replica, rank)."""


@dataclass(frozen=True)
class Divergence:
    """The result of comparing weights. The field names are stored in WEIGHTS events.

    Attributes:
        step: The sync step of the comparison.
        odd: The outlier ranks, or all compared ranks if there is no majority. Empty if the weights are equal again.
        clear: Whether a majority agrees.
        within: Whether ranks of the same replica differ although they should not.
        equal_at: The last sync step at which the weights were equal, if any.
        what: The message for the user.
        then: The response: `note`, `heal`, `stop`, or `wait` for a comparison of all replicas.
    """

    step: int
    odd: tuple[RankId, ...]
    clear: bool
    within: bool
    equal_at: int | None = None
    what: str = ""
    then: str = "note"

    @property
    def replicas(self) -> tuple[int, ...]:
        return tuple(sorted({replica for replica, _ in self.odd}))

    def covers(self, other: Divergence) -> bool:
        """Returns whether `other` adds no information."""
        has_unsynced_ranks = self.within and not self.clear
        if has_unsynced_ranks and other.within:  # that is the same bug in every replica
            return True
        is_clearer = other.clear and not self.clear
        return set(other.odd) <= set(self.odd) and not is_clearer


@dataclass(frozen=True)
class RunState:
    """The state of a run.

    Attributes:
        stop: A message that says why the run is stopping, or ''.
        stop_code: The exit code of that stop.
        stop_reason: The reason code of that stop.
        uses_torchft: A torchft quorum has formed, so all replicas train one model.
        first_done: When the first replica finished.
        last_departure: When a replica last finished, or shut its torchft Managers down.
        ended: The exit code, once the run has ended.
        lost: Nodes that were replaced or are awaited. A node that returns becomes a spare.
        unhealthy: Maps each node that failed its health check to the error.
        save: The open checkpoint request.
        left: Replicas whose ranks exited with code 0 in response to a stop, without finishing the training.
        failures: The most recent failures.
        interrupted_write: (replica, committed sync step) of an unfinished checkpoint, until another one completes.
        separate: Several replicas train without torchft, so each trains its own model.
        divergence: The current divergence of weights, if any.
        slow: Current and former stragglers.
        saved_steps: The training step of each owner's last ordinary checkpoint, of this job or an earlier one.
        trained: A replica has made progress, in this job or an earlier one.
        trained_earlier: One has in an earlier job, which this job resumes.
        differed_earlier: An earlier job has gone on with replicas of which no majority agreed.
        removed: Nodes that Slurm has removed from the job.
        faulty: Nodes that had a hardware error or were found bad in an earlier job.
        giving_up: The controller itself decided to stop, because the run cannot recover.
        quorum_lowered: The Lighthouse no longer waits for `min_replicas`.
        longest_startup: The most seconds that a replica has taken from the start of its ranks to its torchft Manager.
        late_writers: Replicas that were writing a checkpoint when the first replica finished.
        nonfinite: The non-finite gradients of each node that has had one.
        nodes: On Kubernetes, maps each logical node (`pod0`) to the node of its latest pod.
        moves: Planned moves to spare nodes, and the nodes that Slurm drains.
        layout_confirmed: A rank has shown that the guessed layout suits the program.
        relaunch: The number of replicas with which the run is about to start again, if the guess was wrong.
        is_mesh: The run is a process mesh. Its client makes the decisions, and restarts single processes and nodes.
        roles: In a Monarch job, the name of each replica's mesh. Its one program reports the steps and checkpoints.
        tests_pairs: The cluster can test the network between two nodes.
        is_requeued: Slurm has run this job before.
        synced: Several replicas have committed together in this job.
        synced_earlier: They have in an earlier job.
        bad_links: How often each node has been blamed for failed sync steps since it last took part in a commit.
        injected_links: When the injected fault `link` ends on each node.
        cut_off: The replicas that a stop ends at once, so that the others can commit and save.
        held_writers: A quorum with replica 0 that waits for a newer state. Should its holders exit without a final
            checkpoint, these replicas finish the training themselves, because the result may be left to replica 0.
        saved_state: The last checkpoint that a torchft replica has completed in this job.
        final_model: What a late replica 0 can load in place of the last sync steps.
        min_replica_size: The fewest replicas with which the script's Manager commits.
        uses_steps: The script loops over `optimizer.steps`, and so may have no code that saves its model.
        returns_results: A replica has returned from the training of a mesh, whose client gets its result.
        jobs: The jobs that have joined in this session, including those that have left, by `JoinedJob.id`.
        host_jobs: Maps each node of a joined job to that ID.
        submissions: The jobs that the run has submitted for its absent replicas.
        array: The job array whose tasks share the run, or '' if the head's job owns it.
        head_host: The node of the controller.
        can_roll_back: The program is `titan` or loops over `optimizer.steps`, as this job or an earlier one has shown.
        loss_rise: The rise of the loss that is still open, of this job or an earlier one.
        rollback: The rollback in progress.
    """

    replicas: tuple[Replica, ...] = ()
    started: float = 0.0
    stop: str = ""
    stop_code: int = EXIT_DONE
    stop_reason: Reason = Reason.OTHER
    uses_torchft: bool = False
    first_done: float | None = None
    ended: int | None = None
    spares: tuple[str, ...] = ()
    lost: Mapping[str, LostHost] = field(default_factory=dict)
    unhealthy: Mapping[str, str] = field(default_factory=dict)
    save: saves.PendingSave | None = None
    left: frozenset[int] = frozenset()
    failures: tuple[repeated_failures.PastFailure, ...] = ()
    interrupted_write: tuple[int, int] | None = None
    separate: bool = False
    divergence: Divergence | None = None
    slow: Mapping[str, Straggler] = field(default_factory=dict)
    writes: Writes = field(default_factory=Writes)
    saved_steps: Mapping[int, int] = field(default_factory=dict)
    trained: bool = False
    trained_earlier: bool = False
    differed_earlier: bool = False
    removed: frozenset[str] = frozenset()
    faulty: frozenset[str] = frozenset()
    giving_up: bool = False
    quorum_lowered: bool = False
    late_writers: frozenset[int] = frozenset()
    nonfinite: Mapping[str, NonFinite] = field(default_factory=dict)
    longest_startup: float = 0.0
    nodes: Mapping[str, str] = field(default_factory=dict)
    moves: Moves = field(default_factory=Moves)
    layout_confirmed: bool = False
    relaunch: int | None = None
    is_mesh: bool = False
    synced: bool = False
    synced_earlier: bool = False
    bad_links: Mapping[str, int] = field(default_factory=dict)
    injected_links: Mapping[str, float] = field(default_factory=dict)
    cut_off: frozenset[int] = frozenset()
    held_writers: frozenset[int] = frozenset()
    saved_state: SavedState | None = None
    final_model: FinalModel | None = None
    roles: tuple[str, ...] = ()
    tests_pairs: bool = False
    is_requeued: bool = False
    min_replica_size: int = 1
    returns_results: bool = False
    uses_steps: bool = False
    last_departure: float = 0.0
    jobs: Mapping[str, JoinedJob] = field(default_factory=dict)
    host_jobs: Mapping[str, str] = field(default_factory=dict)
    submissions: Submissions = field(default_factory=Submissions)
    array: str = ""
    head_host: str = ""
    can_roll_back: bool = False
    loss_rise: LossRise | None = None
    rollback: Rollback | None = None

    def required_replicas(self, min_replicas: int) -> int:
        """Returns the fewest replicas that can train. The script may need more than the run's `min_replicas`."""
        return max(min_replicas, self.min_replica_size)

    def describe_minimum(self, min_replicas: int) -> str:
        """Says where `required_replicas` comes from."""
        if self.min_replica_size > min_replicas:
            return f"the script's min_replica_size is {self.min_replica_size}"
        return f"--min-replicas is {min_replicas}"

    @property
    def is_one_training(self) -> bool:
        """Whether the steps and the checkpoints of any replica are those of all."""
        return self.uses_torchft or bool(self.roles)

    @property
    def has_diverged(self) -> bool:
        """Whether weights differ that are, or may become, the result. Those of a restarted outlier are gone."""
        return self.divergence is not None and self.divergence.then != "heal"

    @property
    def has_ever_synced(self) -> bool:
        return self.synced or self.synced_earlier

    @property
    def training_is_finished(self) -> bool:
        """Whether a replica of a torchft run has finished. All train one model, so the others have nothing to add."""
        return self.uses_torchft and self.first_done is not None

    @property
    def has_donor(self) -> bool:
        """Whether a restarted replica could heal from a peer."""
        return self.uses_torchft and any(replica.is_donor for replica in self.replicas)

    @property
    def ready_to_relaunch(self) -> bool:
        if self.relaunch is None or self.stop:
            return False
        return all(replica.state in FINAL for replica in self.replicas)

    @property
    def bad_hosts(self) -> frozenset[str]:
        """The nodes that later jobs of the run should avoid."""
        replaced = []
        for host, lost in self.lost.items():
            was_program_at_fault = lost.suspected_of is not None and self.ended == EXIT_PERMANENT
            if not lost.away and not was_program_at_fault:
                replaced.append(host)
        return self.faulty.union(self.unhealthy, self.bad_links, replaced)

    @property
    def bad_nodes(self) -> frozenset[str]:
        """`bad_hosts`, under the names that the cluster's scheduler knows."""
        return frozenset(self.nodes.get(host, host) for host in self.bad_hosts)

    @property
    def unhealthy_nodes(self) -> dict[str, str]:
        """`unhealthy`, under the names that the cluster's scheduler knows."""
        return {self.nodes.get(host, host): error for host, error in self.unhealthy.items()}

    @property
    def good_spare(self) -> str | None:
        """The first spare that has not been found bad, if any."""
        for host in self.spares:
            if host not in self.faulty and host not in self.bad_links:
                return host
        return None

    @property
    def best_spare(self) -> str:
        """The first good spare, or else the first bad one. There must be a spare."""
        return self.good_spare or self.spares[0]

    @property
    def active_count(self) -> int:
        """The number of replicas that train, or are on their way to."""
        return sum(replica.state in ACTIVE for replica in self.replicas)

    @property
    def parked(self) -> list[Replica]:
        """The replicas that wait for a missing node."""
        return [replica for replica in self.replicas if replica.state is State.PARKED]

    @property
    def joined_jobs(self) -> list[JoinedJob]:
        """The jobs that have joined and not left yet."""
        return [job for job in self.jobs.values() if job.left is None]

    def job_on(self, host: str) -> JoinedJob | None:
        """Returns the joined job that has this node, or None for a node of the head's job."""
        return self.jobs[self.host_jobs[host]] if host in self.host_jobs else None

    def job_of(self, replica: Replica) -> JoinedJob | None:
        """Returns the joined job in which the replica lies, or None if it is vacant or in the head's job."""
        return self.job_on(replica.hosts[0]) if self.host_jobs and replica.hosts else None

    def has_trained_in(self, job: JoinedJob) -> bool:
        """Returns whether a replica has committed in this job."""
        trained = (each for each in self.replicas if each.committed is not None and each.progressed > job.since)
        return job.has_trained or any(self.job_of(replica) is job for replica in trained)

    def departure_of(self, replica: Replica) -> Departure | None:
        """Returns the departure of the replica's job, if that is leaving."""
        job = self.job_of(replica)
        return job.departure if job else None

    def has_sigterm_of_its_job(self, replica: Replica) -> bool:
        """Returns whether the replica's script may end before the training does, because Slurm ends its joined job."""
        departure = self.departure_of(replica)
        if departure is None or self.stop or self.training_is_finished:
            return False
        return departure.is_signaled

    def is_fit_spare(self, host: str) -> bool:
        """Returns whether an idle node may be taken now: it has passed its health check, and its job stays."""
        job = self.job_on(host)
        is_leaving = job is not None and job.departure is not None
        return host not in self.unhealthy and not is_leaving

    def may_take(self, replica: Replica, host: str) -> bool:
        """Returns whether the node may replace one of the replica's, which must all lie in one job."""
        return replica.size == 1 or self.job_on(host) is self.job_of(replica)

    def with_spares_for(self, replica: Replica) -> RunState:
        """Returns a copy that has only the spares which the replica may take."""
        if not self.host_jobs:
            return self
        return replace(self, spares=tuple(host for host in self.spares if self.may_take(replica, host)))

    def is_gone(self, host: str) -> bool:
        """Returns whether it is pointless to wait for a node: Slurm has removed it, or it was replaced as bad."""
        return host in self.removed or (host in self.lost and not self.lost[host].away)

    def replica_of(self, event: Event) -> Replica | None:
        """Returns the event's replica, or None if it concerns the whole run or a replica that this session lacks."""
        number = event.replica
        if number is not None and 0 <= number < len(self.replicas):
            return self.replicas[number]
        return None

    def last_failure_of(self, replica: int) -> repeated_failures.PastFailure | None:
        for past in reversed(self.failures):
            if past.replica == replica:
                return past
        return None

    def has_overcome(self, failure: repeated_failures.PastFailure) -> bool:
        """Returns whether the replica has trained past the step at which it failed."""
        replica = self.replicas[failure.replica]
        if failure.step is None:
            return replica.progressed > failure.t
        return replica.furthest is not None and replica.furthest > failure.step

    @property
    def running(self) -> dict[int, int]:
        """Maps each replica with running ranks to its attempt."""
        return {replica.id: replica.attempt for replica in self.replicas if replica.state in RANKS_RUN}

    @property
    def awaited_snapshots(self) -> list[int]:
        """The replicas that are to take a snapshot for the stop now."""
        save = self.save
        if save is None or not save.snapshots:
            return []
        if not self.stop or self.uses_torchft:  # the keepers store no snapshot of a torchft replica
            return []
        running = self.running
        asked = (number for number in sorted(save.snapshots) if save.asked(number, running.get(number, -1)))
        return [number for number in asked if not save.awaits(number)]

    def is_writing(self, replica: Replica) -> bool:
        """Returns whether the replica has begun a checkpoint and not finished it."""
        return replica.state in RANKS_RUN and bool(self.writes.active({replica.id: replica.attempt}))

    def is_saving(self, replica: Replica) -> bool:
        """Like `is_writing`, but also for a program that reports only the phase, and not the checkpoint itself."""
        return replica.state in RANKS_RUN and (replica.writing or self.is_writing(replica))

    def with_replica(self, replica: Replica) -> RunState:
        return fast_replace(self, replicas=(*self.replicas[: replica.id], replica, *self.replicas[replica.id + 1 :]))

    def with_past_failure(self, old: repeated_failures.PastFailure, new: repeated_failures.PastFailure) -> RunState:
        """Returns a copy in which one entry of `failures` is replaced."""
        return replace(self, failures=tuple(new if past is old else past for past in self.failures))


def with_node_names(message: str, nodes: Mapping[str, str]) -> str:
    """Adds the Kubernetes node to each logical node in a message that lacks it: `pod1` becomes `pod1 (gpu17)`."""
    if not nodes:
        return message

    def add_node(match: re.Match[str]) -> str:
        word = match[0]
        return f"{word} ({nodes[word]})" if word in nodes else word

    return re.sub(r"[\w-]++(?! \()", add_node, message)

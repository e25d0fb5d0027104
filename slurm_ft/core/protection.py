"""The statement of protection: what a failed rank, a failed node and a lost job will each cost.

    statement = assess(descriptions, setup)

The ranks describe their program (train/runtime/monitors/protection.py), and the controller adds what it knows of the
run. Wherever the two leave a doubt, the statement names the higher cost.
"""

from __future__ import annotations

import math
import re
import shlex
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, NamedTuple

from slurm_ft.core.save_interval import parse_interval


@dataclass(frozen=True, order=True)
class StateDescription:
    """What a rank says of one training state. Most fields are those of the rank's `Protection`.

    Attributes:
        world: The size of the rank's default process group, or 0 if slurm-ft could not attach to the rank.
        settled: The rank has trained for so long that no front end is still to come.
    """

    jit: bool = False
    live: bool = False
    snapshots: bool = False
    snapshot_steps: int = 0
    snapshot_seconds: int = 0
    one_copy: bool = False
    skips_restore: bool = False
    peers: bool = False
    min_replicas: int = 1
    local_steps: bool = False
    resumes: bool = False
    own_checkpoints: bool = False
    own_interval: str = ""
    unverified: bool = False
    mismatch: str = ""
    pattern: str = ""
    reason: str = ""
    remedy: str = ""
    folder: str = ""
    world: int = 1
    settled: bool = False

    @staticmethod
    def from_json(value: Mapping[str, Any]) -> StateDescription:
        """Skips fields with an unknown name or type, so that a malformed packet cannot end the controller."""
        defaults = vars(StateDescription())
        known = {name: value[name] for name, default in defaults.items() if type(value.get(name)) is type(default)}
        return StateDescription(**known)


@dataclass(frozen=True)
class Setup:
    """What the controller knows of the run.

    Attributes:
        replicas: The number of replicas.
        absent: How many of them have failed for good, or wait for a node.
        nodes: Nodes per replica.
        ranks: Ranks per replica.
        spares: The number of usable spare nodes.
        requested_spares: The value of `--spares`.
        min_replicas: The value of `--min-replicas`.
        copies: On how many nodes a snapshot is.
        takes_requests: Whether the program writes a checkpoint when it is asked to.
        save_every: The interval of such requests, in the syntax of `--save-every`.
        jit_dir: The value of `--jit-dir`.
        is_submitit: Whether the program is a function of submitit or Hydra, which has no presets.
        temporary_folder: Where the program writes its checkpoints, if that is deleted with a pod.
        may_be_temporary: Its `StateDescription.folder` is such a place, and no checkpoint has reached a volume yet.
        is_jit_temporary: `jit_dir` is such a place.
        is_titan: Whether the program is `titan`, which declares its whole state itself.
        is_shared: Whether the run has `--jobs`, whose absent replicas return by themselves.
    """

    replicas: int = 1
    absent: int = 0
    nodes: int = 1
    ranks: int = 1
    spares: int = 0
    requested_spares: int = 0
    min_replicas: int = 1
    copies: int = 1
    takes_requests: bool = False
    save_every: str = ""
    jit_dir: str = ""
    is_submitit: bool = False
    temporary_folder: str = ""
    may_be_temporary: bool = False
    is_jit_temporary: bool = False
    is_titan: bool = False
    is_shared: bool = False


class LostWork(IntEnum):
    """What a failure undoes, from least to most. The names are stored in events, and must not change."""

    NOTHING = 0
    SINCE_SNAPSHOT = 1
    SINCE_SYNC = 2
    SINCE_CHECKPOINT = 3
    UNKNOWN = 4
    EVERYTHING = 5


class Cost(NamedTuple):
    """`store` is where the state survives such a failure, if anywhere."""

    loss: LostWork
    text: str
    store: str = ""


UNDECLARED = "Undeclared state, such as a plain variable, starts again."
UNVERIFIED = Cost(
    LostWork.UNKNOWN, "the steps since the last checkpoint (unverified: none has matched the pattern yet)"
)
UNLOCATED = Cost(LostWork.UNKNOWN, "the steps since the last checkpoint (unverified: none has reached a volume yet)")
TEMPORARY = Cost(LostWork.EVERYTHING, "everything that is in its pods")


@dataclass(frozen=True)
class Statement:
    """The protection of a run. `causes` explain its costs and `delay` a wait for nodes, if any, each with a remedy.

    `models` is None unless it was seen. `has_own_code` is False if no user's script can have undeclared state.
    """

    ranks: int
    models: int | None
    is_attached: bool
    rank: Cost
    node: Cost
    job: Cost
    causes: tuple[str, ...]
    delay: str | None
    has_own_code: bool = True
    lost_job: str = "a lost job"

    @property
    def advice(self) -> tuple[str, ...]:
        return (*self.causes, self.delay) if self.delay else self.causes

    @property
    def protected(self) -> bool:
        """Whether the restart after a failed rank is known to resume the training, and its checkpoints last."""
        return self.rank.loss <= LostWork.SINCE_CHECKPOINT and self.job not in (UNLOCATED, TEMPORARY)

    @property
    def is_unverified(self) -> bool:
        """Whether the program's first checkpoint is yet to show that."""
        return self.rank == UNVERIFIED or self.job == UNLOCATED

    @property
    def stores(self) -> list[str]:
        return list(dict.fromkeys(cost.store for cost in (self.rank, self.node, self.job) if cost.store))

    def _training(self) -> str:
        subject = "1 rank trains" if self.ranks == 1 else f"{self.ranks} ranks train"
        if not self.is_attached:
            return f"{subject} out of slurm-ft's sight"
        if self.models is None:
            return f"{subject} without a common process group, perhaps separate models"
        return f"{subject} one model" if self.models == 1 else f"{subject} {self.models} separate models"

    def _costs(self) -> str:
        job = self.lost_job
        if self.rank == self.job:
            return f"A failed rank, a failed node or {job} costs {self.job.text}"
        if self.rank.text == self.node.text:
            return f"A failed rank or node costs {self.rank.text}; {job} costs {self.job.text}"
        if self.node == self.job:
            return f"A failed rank costs {self.rank.text}; a failed node or {job} costs {self.job.text}"
        return f"A failed rank costs {self.rank.text}; a failed node, {self.node.text}; {job}, {self.job.text}"

    def lines(self) -> list[str]:
        """Returns the statement as text: a summary, and then any advice."""
        summary = f"protection: {self._training()}. {self._costs()}."
        if self.stores:
            summary += f" The state goes to {' and '.join(self.stores)}."
            if self.has_own_code:
                summary += f" {UNDECLARED}"
        if not self.advice:
            return [summary]
        actions = "; ".join(map(_remedy_first, self.advice))
        return [summary, f"to improve it: {actions}"]

    def to_json(self) -> dict[str, Any]:
        """Returns the data of a PROTECTION event, which the views show unchanged."""
        return {
            "protected": self.protected,
            "ranks": self.ranks,
            "models": self.models,
            "failed_rank": self.rank.loss.name.lower(),
            "failed_node": self.node.loss.name.lower(),
            "lost_job": self.job.loss.name.lower(),
            "stores": self.stores,
            "advice": list(self.advice),
            "lines": self.lines(),
        }


def lines_of(data: Mapping[str, Any]) -> list[str]:
    """Returns the text of a PROTECTION event."""
    lines = data.get("lines")
    return [str(line) for line in lines] if isinstance(lines, list) else []


def assess(descriptions: Collection[StateDescription], setup: Setup) -> Statement:
    """Returns the statement for the weakest of the ranks' states. `descriptions` must not be empty."""
    # A script may leave its checkpoints to one rank.
    resumes = any(each.resumes for each in descriptions)
    own_checkpoints = any(each.own_checkpoints for each in descriptions)
    mismatch = max(each.mismatch for each in descriptions)
    pattern = max(each.pattern for each in descriptions)
    world = min(each.world for each in descriptions)
    completed = sorted(
        replace(each, resumes=resumes, own_checkpoints=own_checkpoints, mismatch=mismatch, pattern=pattern, world=world)
        for each in descriptions
    )
    statements = [_assess(each, setup) for each in completed]
    return max(statements, key=lambda each: (each.rank.loss, each.node.loss, each.job.loss, len(each.advice)))


def _assess(state: StateDescription, setup: Setup) -> Statement:
    state = _without_useless_stores(state, setup)
    job = _checkpoint_cost(state, setup)
    rank, node = _failure_costs(state, setup, job)
    if state.mismatch:
        causes: tuple[str, ...] = (state.mismatch,)
    else:
        advice = (_state_advice(state, setup, node), _checkpoint_advice(state, setup, job))
        causes = tuple(each for each in advice if each is not None)
    return Statement(
        ranks=setup.replicas * setup.ranks,
        models=_count_models(state, setup),
        is_attached=state.world > 0,
        rank=rank,
        node=node,
        job=job,
        causes=causes,
        delay=_spare_advice(state, setup),
        has_own_code=not setup.is_titan,
        lost_job="the loss of all running jobs" if setup.is_shared else "a lost job",
    )


def _without_useless_stores(state: StateDescription, setup: Setup) -> StateDescription:
    """Leaves out the stores from which no restart would resume, and says why."""
    is_kept = state.jit or state.live or state.snapshots
    if is_kept and state.skips_restore:
        reason = "the script does not restore its kept state"
        remedy = "call restore() on the result of keep(), at every start"
        return replace(state, jit=False, live=False, snapshots=False, reason=reason, remedy=remedy)
    if state.jit and setup.is_jit_temporary:
        return replace(state, jit=False, reason="--jit-dir is on no persistent volume", remedy="omit that option")
    return state


def _failure_costs(state: StateDescription, setup: Setup, job: Cost) -> tuple[Cost, Cost]:
    """Returns the costs of a failed rank and of a failed node. A restart uses the store that loses least."""
    after_rank = [job]
    after_node = [job]
    if state.jit:
        jit = Cost(LostWork.NOTHING, "no update", f"just-in-time checkpoints in {setup.jit_dir or 'the run folder'}")
        if setup.ranks > 1:  # it takes a survivor to write one
            after_rank.append(jit)
        if setup.nodes > 1:
            after_node.append(jit)
    if state.live:
        after_rank.append(Cost(LostWork.NOTHING, "no update", "the node's memory"))
    if state.snapshots and _has_copies(state, setup):
        snapshot = Cost(LostWork.SINCE_SNAPSHOT, _snapshot_cost(state), "snapshots in the memory of two nodes")
        after_rank.append(snapshot)
        after_node.append(snapshot)
    elif state.snapshots:
        after_rank.append(Cost(LostWork.SINCE_SNAPSHOT, _snapshot_cost(state), "snapshots in the node's memory"))
    if _has_peers(state, setup):
        peers = Cost(LostWork.NOTHING, "no update", "the other replicas")
        if state.local_steps:
            peers = peers._replace(loss=LostWork.SINCE_SYNC, text="its replica's steps since the last sync step")
        after_rank.append(peers)
        after_node.append(peers)
    return min(after_rank), min(after_node)


def _count_models(state: StateDescription, setup: Setup) -> int | None:
    if state.world < setup.ranks:  # something other than torch may still connect them
        return None
    return 1 if state.peers or state.world > setup.ranks else setup.replicas


def _snapshot_cost(state: StateDescription) -> str:
    if state.snapshot_steps == 1:
        return "at most one update"
    cost = "the steps since the last snapshot"
    if state.snapshot_steps:
        return f"{cost} (every {state.snapshot_steps} steps or sooner)"
    if state.snapshot_seconds:
        return f"{cost} (every {_duration(state.snapshot_seconds)} or sooner)"
    return cost


def _duration(seconds: int) -> str:
    return f"{seconds} s" if seconds < 120 else f"{math.ceil(seconds / 60)} min"


def _has_copies(state: StateDescription, setup: Setup) -> bool:
    return setup.copies > 1 and not state.one_copy


def _has_peers(state: StateDescription, setup: Setup) -> bool:
    return state.peers and setup.replicas - setup.absent > 1


def _checkpoint_cost(state: StateDescription, setup: Setup) -> Cost:
    if setup.temporary_folder:
        return TEMPORARY
    if state.mismatch or not state.resumes:
        return Cost(LostWork.UNKNOWN, "everything that the script does not save and load itself")
    if state.unverified:
        return UNVERIFIED
    requested = _requested_interval(setup)
    # A script that looks for its last checkpoint and takes no requests has a schedule of its own.
    has_own_schedule = state.own_checkpoints or not setup.takes_requests
    if requested is None and not has_own_schedule:
        return Cost(LostWork.EVERYTHING, "everything")
    if setup.may_be_temporary:
        return UNLOCATED
    intervals = [interval for interval in (requested, state.own_interval) if interval]
    every = f" (every {' and every '.join(dict.fromkeys(intervals))})" if intervals else ""
    return Cost(LostWork.SINCE_CHECKPOINT, f"the steps since the last checkpoint{every}", "the program's checkpoints")


def _requested_interval(setup: Setup) -> str | None:
    """Describes how often the controller asks the program for a checkpoint, or returns None if it does not."""
    if not setup.takes_requests:
        return None
    interval = parse_interval(setup.save_every)
    if interval is None or not any(interval):
        return None
    return f"{interval.steps} steps" if interval.steps else setup.save_every


def _remedy_first(advice: str) -> str:
    """Turns "cause (remedy)" into "remedy (cause)". The remedy may contain a call such as `keep()`."""
    parts = re.fullmatch(r"(.*) \(((?:[^()]|\([^()]*\))*)\)", advice)
    return f"{parts[2]} ({parts[1]})" if parts else advice


def _state_advice(state: StateDescription, setup: Setup, node: Cost) -> str | None:
    """Explains why a failed rank or node costs updates. Returns None if nothing would improve that."""
    if node.loss is LostWork.NOTHING:
        return None
    in_memory = state.live or state.snapshots
    if state.reason:
        return f"{state.reason} ({state.remedy})" if state.remedy else state.reason
    if _has_peers(state, setup):
        use_keeper = "pass --keeper live" if setup.is_titan else "pass --keeper live; your own loop also needs keep()"
        remedy = "sync more often" if in_memory or setup.is_shared else use_keeper  # --jobs rules out keepers
        return f"replicas train on their own between sync steps ({remedy})"
    if state.peers and setup.absent:
        return None if setup.is_shared else "no other replica is left to heal from (add a job with `slurm-ft join`)"
    if state.peers:
        return "a single replica has no peer to heal from (use --replicas 2)"
    if state.jit and setup.ranks > 1:
        return "no rank survives the only node (use two nodes)"
    if state.snapshots and setup.copies > 1:
        return _copied_snapshot_advice(state)
    if in_memory:
        return "the keeper's memory is lost with its node (use --keeper snapshot --copies 2, on two nodes or more)"
    if state.jit:
        return "a single rank has no survivor (pass --keeper snapshot)"
    return "slurm-ft does not have the training state (call slurm_ft.train.keep)"


def _copied_snapshot_advice(state: StateDescription) -> str | None:
    if state.snapshot_steps == 1:
        return None
    if state.snapshot_seconds and not state.live:
        remedy = "--keeper snapshot --copies 2 takes one at every step, which may slow the training"
        return f"snapshots are spaced to cost under 0.5% of the time ({remedy})"
    return "no other rank has a copy of a rank's state (use DDP, with which a failure costs no update)"


def describe_temporary(folder: str) -> str:
    remedy = "write to a volume, or move the working directory there with `workingDir` in --pod-template"
    return f"{folder} is on no persistent volume, so checkpoints and models there are deleted with their pod ({remedy})"


def _checkpoint_advice(state: StateDescription, setup: Setup, job: Cost) -> str | None:
    """Explains why a lost job may cost more than the steps since the last checkpoint, if there is a remedy."""
    if job == TEMPORARY:
        return describe_temporary(setup.temporary_folder)
    if job.loss is LostWork.EVERYTHING:
        return "no periodic checkpoints are written (pass --save-every)"
    if job.loss is not LostWork.UNKNOWN or job in (UNVERIFIED, UNLOCATED):
        return None
    if setup.is_submitit:
        remedy = "make it load its latest checkpoint whenever there is one: see `slurm-ft docs submitit`"
        return f"slurm-ft cannot tell whether the function resumes ({remedy})"
    if state.pattern:
        options = f"--checkpoints {shlex.quote(state.pattern)}, and --resume-args with its own option for resuming"
        return f"the script saves checkpoints (pass {options}: see `slurm-ft docs presets`)"
    remedy = "use slurm_ft.train.on_save and last_save, with --save-every, or see `slurm-ft docs presets`"
    return f"slurm-ft knows of no checkpoints ({remedy})"


def _spare_advice(state: StateDescription, setup: Setup) -> str | None:
    """Explains why a failed node would stop the training, if it would."""
    remaining = setup.replicas - setup.absent - 1
    trains_on = state.peers and remaining >= max(setup.min_replicas, state.min_replicas)
    if setup.spares or trains_on or setup.is_shared:
        return None
    remedy = "add --spares 1 if a wait in the queue costs more than an idle node"
    if setup.requested_spares:
        remedy = "no spare node is left"
    return f"without a spare node, training that loses a node can only continue in another job ({remedy})"

"""The parts of the check, and how each one is run on the nodes at hand.

`ddp` has a large buffer and two kills: in a backward pass, and before a forward pass. `replicas` also aborts an
all-reduce once, and its plain training is DDP. A GPU copies a snapshot of the small model in milliseconds.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Any, NamedTuple

from slurm_ft.train.patches.versions import is_old_torch
from slurm_ft.train.single_replica.memory.schedule import ASSUMED_BYTES_PER_SECOND, PAUSE_FACTOR
from slurm_ft.training_check.launch import PLAIN

BUSY_SECONDS = 0.2
"""The time for which each step keeps the device busy."""
MIN_TIMED_STEPS = 25
STEPS_AFTER_FAULT = 4
STATE_BYTES = 32e6
"""The weights and optimizer state of one rank. With more, the first snapshot would take too long to come."""
SMALL_STATE_BYTES = 1e6
"""The same for CPUs, whose time for the computation would otherwise hide what the check measures."""
BYTES_PER_SQUARED_WIDTH = 4 * 12
"""The model has four square layers, and a parameter has 12 bytes of state."""
MAX_SHARDS = 16
"""With more ranks the model stops growing, because each step gathers all of it."""


class ExpectedStore(Enum):
    """Where a restarted rank must find the state."""

    SURVIVORS = auto()
    SPACED_SNAPSHOTS = auto()
    EVERY_STEP = auto()  # snapshots with --keeper snapshot
    OTHER_REPLICA = auto()


@dataclass(frozen=True)
class CheckPart:
    """`needs` are packages, and wrappers in torch.distributed.fsdp."""

    name: str
    title: str
    script: str
    store: ExpectedStore
    needs: tuple[str, ...] = ()
    needs_gpu: bool = False


PARTS = {
    part.name: part
    for part in (
        CheckPart("ddp", "DDP", "with_keep.py", ExpectedStore.SURVIVORS),
        CheckPart("fsdp1", "FSDP1", "with_keep.py", ExpectedStore.EVERY_STEP, ("FullyShardedDataParallel",)),
        CheckPart("fsdp2", "FSDP2", "with_keep.py", ExpectedStore.SPACED_SNAPSHOTS, ("fully_shard",)),
        CheckPart(
            "offload", "FSDP2 with CPU offload", "with_keep.py", ExpectedStore.SPACED_SNAPSHOTS, ("fully_shard",), True
        ),
        CheckPart("replicas", "two torchft replicas", "with_replicas.py", ExpectedStore.OTHER_REPLICA, ("torchft",)),
        CheckPart(
            "trainer", "Trainer with DDP", "with_trainer.py", ExpectedStore.SURVIVORS, ("transformers", "accelerate")
        ),
        CheckPart("zero", "DeepSpeed ZeRO-2", "with_keep.py", ExpectedStore.SPACED_SNAPSHOTS, ("deepspeed",), True),
    )
}


@dataclass(frozen=True)
class SurveyedNode:
    """What programs/survey.py has found on a node."""

    versions: Mapping[str, str] = field(default_factory=dict)
    system: str = ""
    wrappers: Sequence[str] = ()
    has_cpu_events: bool = True  # FSDP2 on CPUs needs them, and torch 2.6 has none
    gpus: int = 0  # those that torch sees
    allocated_gpus: int = 0
    gpu_name: str = ""
    is_integrated: bool = False
    is_fast: bool = False
    spin_rate: int = 0


@dataclass(frozen=True)
class CheckSite:
    """Where the check trains.

    Attributes:
        cluster: `slurm` in a job, else `local`.
        nodes: The number of nodes.
        node: What they have.
        gpus: The number of GPUs to use on each, or 0.
        can_run_locally: Whether a local run has the same GPUs and container as a job step.
        has_lighthouse: Whether torchft is installed beside slurm-ft.
    """

    cluster: str
    nodes: int
    node: SurveyedNode
    gpus: int
    can_run_locally: bool = True
    has_lighthouse: bool = True

    @property
    def ranks_per_node(self) -> int:
        """On CPUs, two ranks in all are enough to have a survivor."""
        return self.gpus or (2 if self.nodes == 1 else 1)

    @property
    def ranks(self) -> int:
        return self.nodes * self.ranks_per_node


@dataclass(frozen=True)
class PartPlan:
    """Both trainings of a part: their options for `slurm-ft run`, and the fields of programs/workload.py's `Task`."""

    store: ExpectedStore
    plain_options: tuple[str, ...]
    protected_options: tuple[str, ...]
    task: Mapping[str, Any]
    state_bytes: float
    note: str = ""


class PartObstacle(NamedTuple):
    reason: str
    remedy: str


def obstacle(part: CheckPart, site: CheckSite) -> PartObstacle | None:
    """Returns why the part cannot run here."""
    if is_old_torch(site.node.versions["torch"]):
        return PartObstacle("this torch is too old for slurm-ft to save a state", "use torch 2.6 or newer")
    if missing := [name for name in part.needs if name not in (*site.node.versions, *site.node.wrappers)]:
        return PartObstacle(f"the ranks' Python has no {missing[0]}", "if you use it, run the check in its environment")
    needs_gpu = part.needs_gpu or ("fully_shard" in part.needs and not site.node.has_cpu_events)
    if needs_gpu and not site.gpus:
        return PartObstacle("it needs a GPU", "run the check in a job with GPUs")
    if part.store is not ExpectedStore.OTHER_REPLICA:
        return None
    if not site.has_lighthouse:
        return PartObstacle("the Lighthouse needs torchft beside slurm-ft", "install slurm-ft with the extra [torchft]")
    if site.ranks < 2:
        return PartObstacle("it needs two GPUs", "run the check in a job with more GPUs")
    if site.nodes < 2 and not site.can_run_locally:
        return PartObstacle("the replicas cannot share a node here", "run the check in a job with two nodes")
    return None


def plan(part: CheckPart, site: CheckSite) -> PartPlan:
    store, note = _store(part, site)
    state_bytes = STATE_BYTES if site.gpus and site.node.is_fast else SMALL_STATE_BYTES
    is_sharded = part.store in (ExpectedStore.SPACED_SNAPSHOTS, ExpectedStore.EVERY_STEP)
    shards = min(site.ranks, MAX_SHARDS) if is_sharded else 1
    timed_steps = MIN_TIMED_STEPS
    if store is ExpectedStore.SPACED_SNAPSHOTS:  # the first one must be complete before the kill
        timed_steps += math.ceil(2 * PAUSE_FACTOR * state_bytes / ASSUMED_BYTES_PER_SECOND / BUSY_SECONDS)
    abort_step = timed_steps + 1 if store is ExpectedStore.OTHER_REPLICA else 0
    kills = [(abort_step + STEPS_AFTER_FAULT if abort_step else timed_steps + 1, "backward")]
    if part.name == "ddp":  # the survivors then wait in the broadcast of the buffers, and not for the gradients
        kills.append((kills[0][0] + STEPS_AFTER_FAULT, "forward"))
    task = {
        "wrapper": part.name,
        "uses_gpu": bool(site.gpus),
        "width": 16 * round(math.sqrt(shards * state_bytes / BYTES_PER_SQUARED_WIDTH) / 16),
        "steps": kills[-1][0] + STEPS_AFTER_FAULT,
        "timed_steps": timed_steps,
        "busy_seconds": BUSY_SECONDS,
        "spin_rate": site.node.spin_rate if site.gpus else 0,
        "kills": kills,
        "abort_step": abort_step,
        "shares_node": store is ExpectedStore.OTHER_REPLICA and site.nodes == 1,
    }
    plain, protected = _layouts(store, site)
    if store is ExpectedStore.EVERY_STEP:
        protected += ("--keeper=snapshot", f"--copies={min(2, site.nodes)}")
    budget = (f"--restarts-in-place={len(kills)}", "--restarts-by-step=1")
    rank_bytes = state_bytes * shards / site.ranks if is_sharded else state_bytes
    return PartPlan(store, (*plain, *PLAIN), (*protected, *budget), task, rank_bytes, note)


def _store(part: CheckPart, site: CheckSite) -> tuple[ExpectedStore, str]:
    """Returns the store, and why it is not the default one."""
    if site.ranks == 1 and part.store is not ExpectedStore.EVERY_STEP:
        return ExpectedStore.EVERY_STEP, "one rank has no survivor, so this ran with --keeper snapshot"
    if site.gpus and site.node.is_integrated and part.store is ExpectedStore.SPACED_SNAPSHOTS:
        return ExpectedStore.EVERY_STEP, "this GPU gets no snapshots by default, so this ran with --keeper snapshot"
    return part.store, ""


def _layouts(store: ExpectedStore, site: CheckSite) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Returns the options of the plain and of the protected training, which have the same ranks."""
    ranks = site.ranks_per_node
    if store is not ExpectedStore.OTHER_REPLICA:
        whole = layout(site.cluster, 1, site.nodes, ranks)
        return whole, whole
    both = ("--min-replicas=2",)  # otherwise the survivor could finish before the other replica is back
    if site.nodes == 1:  # Slurm runs have whole nodes in a replica
        return layout("local", 1, 1, ranks // 2 * 2), layout("local", 2, 1, ranks // 2) + both
    half = site.nodes // 2
    return layout(site.cluster, 1, 2 * half, ranks), layout(site.cluster, 2, half, ranks) + both


def layout(cluster: str, replicas: int, nodes: int, ranks: int) -> tuple[str, ...]:
    sizes = f"--replicas={replicas}", f"--nodes-per-replica={nodes}", f"--ranks-per-node={ranks}"
    return f"--cluster={cluster}", *sizes, "--spares=0"

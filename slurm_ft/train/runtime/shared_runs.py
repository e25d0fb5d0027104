"""What a run that several jobs share (`--jobs`) asks of its script. Needs only the standard library.

A *micro-batch* here is one forward and backward pass of a whole replica.
"""

from __future__ import annotations

import itertools
import math
import os

from slurm_ft import env
from slurm_ft.train import notices
from slurm_ft.train.runtime import refusal
from slurm_ft.train.runtime.rank_info import RankInfo

VARYING_BATCH = "with --jobs, the global batch of {} would depend on how many jobs happen to run"
SCRIPT_HINT = (
    "load the data with a GlobalBatchLoader for a ReplicatedOptimizer, or accept a varying batch with --varying-batch"
)


def requires_constant_batch() -> bool:
    return os.environ.get(env.CONSTANT_BATCH) == "1"


def replicas_per_job(info: RankInfo) -> int:
    """Returns how many replicas start together: all, unless several jobs share the run."""
    jobs = int(os.environ.get(env.JOBS) or 1)
    return max(info.replicas // jobs, 1)


def check_manager(min_replica_size: int, checks_batch: bool) -> None:
    """Refuses a torchft Manager with which a job could not train alone, or would train a smaller batch."""
    if requires_constant_batch() and not checks_batch:
        refuse_varying_batch("this script", has_trained=False)
    if int(os.environ.get(env.JOBS) or 1) == 1:
        return
    info = RankInfo.from_environ()
    fitting = max(replicas_per_job(info), info.min_replicas)
    if min_replica_size > fitting:
        cause = f"the script's min_replica_size is {min_replica_size}, so a job would idle until other jobs start"
        refusal.refuse(cause, f"with --jobs, use min_replica_size={fitting}")


def refuse_varying_batch(subject: str, has_trained: bool) -> None:
    """Ends the run of a script whose global batch depends on who trains. One that `has_trained` saves first."""
    cause = VARYING_BATCH.format(subject)
    if has_trained:
        refusal.end_run(cause, SCRIPT_HINT)
    else:
        refusal.refuse(cause, SCRIPT_HINT)


def warn_of_idle_jobs(micro_batches: int, remedy: str) -> None:
    """Warns if a step of so many micro-batches can gain nothing from a further job. `remedy` names the settings."""
    info = RankInfo.from_environ()
    if info.rank > 0:
        return
    share = replicas_per_job(info)
    sizes = range(share, info.replicas + 1, share)
    plateau = _widest_plateau(micro_batches, sizes)
    if plateau is None:
        return
    counts = itertools.count(info.replicas * (micro_batches // info.replicas + 1), info.replicas)
    enough = next(count for count in counts if _widest_plateau(count, sizes) is None)
    notices.warn(
        "idle_jobs",
        f"{plateau[-1]} replicas train no faster than {plateau[0]}, because they divide only {micro_batches} "
        f"micro-batches in each step. With {enough}, every job would help: {remedy}, or use fewer --jobs",
    )


def _widest_plateau(micro_batches: int, sizes: range) -> list[int] | None:
    """Returns the most numbers of replicas in `sizes` whose steps take equally long, or None if all differ."""
    by_passes = itertools.groupby(sizes, lambda replicas: math.ceil(micro_batches / replicas))
    widest = max((list(group) for _, group in by_passes), key=len)
    return widest if len(widest) > 1 else None

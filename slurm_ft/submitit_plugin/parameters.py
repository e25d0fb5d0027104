"""The batch step of a submitit job: `python -m slurm_ft.submitit_plugin.batch FOLDER SPEC [BY_NODE]`.

Looks after the run as `slurm-ft run` does. At the end it hands in, for each task without a result, the outcome of
its last attempt or the run's last words, so that nobody waits for a result that will not come.

A job that has to end for its time limit or a preemption is put back into the queue when task 0 says so: that is
submitit's checkpoint, and its bound of time-outs. So is one that could not go on without a host that is gone, as Slurm
does with jobs that have no `--no-kill`.

An ordinary program trains on all nodes together: the run has one replica, and all ranks start again when one fails.
One that trains with torchft has a replica on each node, and they are repaired one by one. Which of the two a function
is shows when it joins a Lighthouse, so without a parameter that tells, a job of several nodes begins as the first kind
and may begin anew as the second.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from slurm_ft.core.spec import Budget, HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.submit.time_limit import WARNING_SECONDS
from slurm_ft.submitit_plugin.environment import ONE_LOG, SINGLE_REPLICA, SlurmFTJobEnvironment

_POLICY = Policy()
REPLICA_DEFAULTS: Mapping[str, Any] = {"nodes_per_replica": 1, "min_replicas": 1, "spares": 0}
"""Our parameters that tell what a replica is, and what the others are when one is given."""
BUDGETS: Mapping[str, Any] = {
    "restarts_in_place": _POLICY.in_place.restarts,
    "restarts_by_step": _POLICY.step.restarts,
}
DEFAULT_SIGNAL_DELAY = WARNING_SECONDS
"""Seconds from Slurm's warning to the time limit, when nothing is said."""
STARTUP_SECONDS = 60
"""Slurm looks at time limits every half a minute, and warns as much earlier; a function needs as long to begin."""
REQUEUE_SECONDS = 20
"""Seconds that a job needs from the end of its function until it is back in the queue."""
KILL_GRACE, STOP_GRACE = 2.0, 10.0
"""Seconds from TERM to KILL for the peers of a rank that has died, and when the job ends: submitit has functions pass
over TERM, and `checkpoint` may still run."""


def signal_delay(parameters: Mapping[str, Any]) -> int:
    """Seconds from Slurm's warning to the time limit: less than is asked for where the function would be warned before
    it has begun."""
    asked, minutes = int(parameters.get("signal_delay_s", DEFAULT_SIGNAL_DELAY)), parameters.get("time", 5)
    return min(asked, max(1, (60 * minutes - STARTUP_SECONDS) // 2)) if isinstance(minutes, int) else asked


def per_node_parameters(parameters: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The parameters of the run that this one becomes when its function joins a Lighthouse; None if it stays."""
    return (
        None
        if _has_replica_layout(parameters) or parameters.get("nodes", 1) == 1
        else {**REPLICA_DEFAULTS, **parameters}
    )


def _has_replica_layout(parameters: Mapping[str, Any]) -> bool:
    return not REPLICA_DEFAULTS.keys().isdisjoint(parameters)


def build_spec(parameters: Mapping[str, Any], python: str, folder: str | Path) -> RunSpec:
    """The run that an executor with these parameters submits."""
    nodes = parameters.get("nodes", 1)
    # Tasks that have nothing to do with each other may end hours apart, and show nothing meanwhile.
    unsaid = (
        {"hang_after": _POLICY.hang_after}
        if _has_replica_layout(parameters)
        else {"nodes_per_replica": nodes, "hang_after": 0}
    )
    asked = {**REPLICA_DEFAULTS, **BUDGETS, **unsaid, **parameters}
    each, warned = asked["nodes_per_replica"], signal_delay(asked)
    policy = Policy(
        requeue=False,  # batch.py decides, since a task may say that it has had its time
        min_replicas=asked["min_replicas"],
        in_place=Budget(asked["restarts_in_place"], _POLICY.in_place.seconds),
        step=Budget(asked["restarts_by_step"], _POLICY.step.seconds),
        hang_after=asked["hang_after"],
        hang_after_given=parameters.get("hang_after") == _POLICY.hang_after,
        kill_grace=KILL_GRACE,
        save_within=max(1.0, warned - STOP_GRACE - REQUEUE_SECONDS, warned / 2),
        stop_grace=STOP_GRACE,
        save_every=asked.get("save_every", _POLICY.save_every),
        keep_saves=asked.get("keep_saves", _POLICY.keep_saves),
        outage_timeout=asked.get("outage_timeout", _POLICY.outage_timeout),
        orphan_timeout=max(_POLICY.orphan_timeout, asked.get("outage_timeout", 0)),
        reconnect_timeout=asked.get("reconnect_timeout", _POLICY.reconnect_timeout),
    )
    flags = [
        flag
        for flag, holds in ((SINGLE_REPLICA, per_node_parameters(parameters)), (ONE_LOG, asked.get("stderr_to_stdout")))
        if holds
    ]
    command = (*shlex.split(python), "-u", "-m", "slurm_ft.submitit_plugin.task", str(folder), *flags)
    ranks = max(1, asked.get("ntasks_per_node") or 1)
    # submitit's own signal: task 0 calls `checkpoint` and writes what the next session is to begin with.
    replica = ReplicaSpec(command, each, ranks, save_signal=f"SIG{SlurmFTJobEnvironment.USR_SIG}")
    # Where the hosts of a replica are all that there are, Slurm must not end its step with the first host: nobody would
    # be left to look after the job.
    stays = ("--no-kill",) if each > 1 else ()
    return RunSpec(
        re.sub(r"[^\w.=+-]", "_", str(asked.get("job_name", "submitit")))[:100],
        replica,
        replicas=max(1, (nodes - asked["spares"]) // max(1, each)),
        spares=asked["spares"],
        policy=policy,
        host=HostSpec(srun_args=(*stays, *_join_srun_options(asked.get("srun_args") or ()))),
    )


def check_nodes(parameters: Mapping[str, Any]) -> None:
    """Raises UsageError where the nodes do not make one replica, with its spares."""
    asked = {**REPLICA_DEFAULTS, **parameters}
    nodes, each, spares = asked.get("nodes", 1), asked["nodes_per_replica"], asked["spares"]
    if _has_replica_layout(parameters) and nodes < each + spares:
        raise UsageError(
            f"nodes={nodes} is too few: a replica of {each} with {spares} spares needs {each + spares}",
            "spares are among the nodes that are asked for",
        )


def _join_srun_options(words: Iterable[str]) -> tuple[str, ...]:
    """srun's options as one word each: `--cpu-bind none` may be two for submitit."""
    found: list[str] = []
    for word in map(str, words):
        if word.startswith("-") or not found:
            found.append(word)
        else:
            found[-1] += f"={word}" if found[-1].startswith("--") else word
    return tuple(found)

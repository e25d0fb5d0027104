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

import json
import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

from submitit.core.utils import JobPaths, cloudpickle_dump, temporary_save_path

from slurm_ft.controller.head import HeadPlace, look_after, open_run
from slurm_ft.controller.requeue import requeue_or_end
from slurm_ft.core.events import Event, Kind, read
from slurm_ft.core.spec import Budget, HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import State
from slurm_ft.core.transitions import fold
from slurm_ft.errors import EXIT_DONE, EXIT_FAILED, EXIT_TRY_AGAIN, SlurmFTError, UsageError
from slurm_ft.launch import Session
from slurm_ft.observe.summary import exit_summary
from slurm_ft.paths import RunPaths
from slurm_ft.slurm.client import JobView, SlurmClient
from slurm_ft.submit.batch_step import allocation_place
from slurm_ft.submit.slurm_job import WARNING_SECONDS
from slurm_ft.submitit_plugin.environment import (
    NO_OUTCOME,
    ONE_LOG,
    THREADS,
    TOGETHER,
    SlurmFTJobEnvironment,
    asks_back,
    joined,
    run_folder,
    unfinished,
)

# --- the run that a job is ------------------------------------------------------------------------------------------


_POLICY = Policy()
OF_REPLICAS: Mapping[str, Any] = {"nodes_per_replica": 1, "min_replicas": 1, "spares": 0}
"""Our parameters that tell what a replica is, and what the others are when one is given."""
BUDGETS: Mapping[str, Any] = {
    "restarts_in_place": _POLICY.in_place.restarts,
    "restarts_by_step": _POLICY.step.restarts,
}
DELAY = WARNING_SECONDS
"""Seconds from Slurm's warning to the time limit, when nothing is said."""
EARLY = 60
"""Slurm looks at time limits every half a minute, and warns as much earlier; a function needs as long to begin."""
TO_LEAVE = 20
"""Seconds that a job needs from the end of its function until it is back in the queue."""
KILL_GRACE, STOP_GRACE = 2.0, 10.0
"""Seconds from TERM to KILL for the peers of a rank that has died, and when the job ends: submitit has functions pass
over TERM, and `checkpoint` may still run."""


def lead(parameters: Mapping[str, Any]) -> int:
    """Seconds from Slurm's warning to the time limit: less than is asked for where the function would be warned before
    it has begun."""
    asked, minutes = int(parameters.get("signal_delay_s", DELAY)), parameters.get("time", 5)
    return min(asked, max(1, (60 * minutes - EARLY) // 2)) if isinstance(minutes, int) else asked


def by_node(parameters: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """The parameters of the run that this one becomes when its function joins a Lighthouse; None if it stays."""
    return None if _is_told(parameters) or parameters.get("nodes", 1) == 1 else {**OF_REPLICAS, **parameters}


def _is_told(parameters: Mapping[str, Any]) -> bool:
    return not OF_REPLICAS.keys().isdisjoint(parameters)


def spec(parameters: Mapping[str, Any], python: str, folder: str | Path) -> RunSpec:
    """The run that an executor with these parameters submits."""
    nodes = parameters.get("nodes", 1)
    # Tasks that have nothing to do with each other may end hours apart, and show nothing meanwhile.
    unsaid = (
        {"hang_after": _POLICY.hang_after} if _is_told(parameters) else {"nodes_per_replica": nodes, "hang_after": 0}
    )
    asked = {**OF_REPLICAS, **BUDGETS, **unsaid, **parameters}
    each, warned = asked["nodes_per_replica"], lead(asked)
    policy = Policy(
        requeue=False,  # batch.py decides, since a task may say that it has had its time
        min_replicas=asked["min_replicas"],
        in_place=Budget(asked["restarts_in_place"], _POLICY.in_place.seconds),
        step=Budget(asked["restarts_by_step"], _POLICY.step.seconds),
        hang_after=asked["hang_after"],
        hang_after_given=parameters.get("hang_after") == _POLICY.hang_after,
        kill_grace=KILL_GRACE,
        save_within=max(1.0, warned - STOP_GRACE - TO_LEAVE, warned / 2),
        stop_grace=STOP_GRACE,
        save_every=asked.get("save_every", _POLICY.save_every),
        keep_saves=asked.get("keep_saves", _POLICY.keep_saves),
        outage_timeout=asked.get("outage_timeout", _POLICY.outage_timeout),
        orphan_timeout=max(_POLICY.orphan_timeout, asked.get("outage_timeout", 0)),
        reconnect_timeout=asked.get("reconnect_timeout", _POLICY.reconnect_timeout),
    )
    flags = [
        flag for flag, holds in ((TOGETHER, by_node(parameters)), (ONE_LOG, asked.get("stderr_to_stdout"))) if holds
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
        host=HostSpec(srun_args=(*stays, *_options(asked.get("srun_args") or ()))),
    )


def check_nodes(parameters: Mapping[str, Any]) -> None:
    """Raises UsageError where the nodes do not make one replica, with its spares."""
    asked = {**OF_REPLICAS, **parameters}
    nodes, each, spares = asked.get("nodes", 1), asked["nodes_per_replica"], asked["spares"]
    if _is_told(parameters) and nodes < each + spares:
        raise UsageError(
            f"nodes={nodes} is too few: a replica of {each} with {spares} spares needs {each + spares}",
            "spares are among the nodes that are asked for",
        )


def _options(words: Iterable[str]) -> tuple[str, ...]:
    """srun's options as one word each: `--cpu-bind none` may be two for submitit."""
    found: list[str] = []
    for word in map(str, words):
        if word.startswith("-") or not found:
            found.append(word)
        else:
            found[-1] += f"={word}" if found[-1].startswith("--") else word
    return tuple(found)


# --- the batch step ------------------------------------------------------------------------------------------------


def main() -> None:
    folder, (spec, *by_node) = sys.argv[1], [RunSpec.from_json(json.loads(text)) for text in sys.argv[2:]]
    job_id = SlurmFTJobEnvironment().job_id
    paths = RunPaths(run_folder(folder, job_id))
    os.environ.setdefault(THREADS, "")
    try:
        code = _look_after(paths, allocation_place(os.environ), spec, *by_node)
        sys.exit(finish(paths, spec, folder, job_id, code))
    except SlurmFTError as error:
        error.show()
        hand_in(folder, job_id, spec, error.message)
        sys.exit(error.exit_code)


def finish(paths: RunPaths, spec: RunSpec, folder: str, job_id: str, code: int) -> int:
    """Put the job back into the queue, or hand in what its tasks have not; gives the job's exit code. A head that has
    taken over calls it too."""
    words = "\n".join(exit_summary(paths, code))
    if words:
        print(words, file=sys.stderr, flush=True)
    if code == EXIT_TRY_AGAIN or _lacks_a_host(paths, code):
        code = _requeue_or_end(paths, unfinished(JobPaths(folder, job_id=job_id, task_id=0).result_pickle), code)
    if code != EXIT_TRY_AGAIN and not (code > 128 and _is_ended(job_id)):
        hand_in(folder, job_id, spec, words)
    return code


def _look_after(paths: RunPaths, place: HeadPlace, spec: RunSpec, by_node: RunSpec | None = None) -> int:
    """Look after the run until it is over. When its function joins a Lighthouse, a run that was taken for one training
    over all nodes begins anew, with a replica on each."""
    mark = joined(paths.root)
    if by_node is None or not mark.exists():
        open_run(paths, spec)
        code = look_after(paths, place, spec=spec)
        if by_node is None or code not in (EXIT_DONE, EXIT_FAILED) or not mark.exists():
            return code
        shutil.rmtree(paths.root, ignore_errors=True)
    return _look_after(paths, place, by_node)


def _lacks_a_host(paths: RunPaths, code: int) -> bool:
    """Has the run failed because hosts are gone, and not its program?"""
    failed = code not in (EXIT_DONE, EXIT_TRY_AGAIN) and code < 128
    return failed and any(r.suspects for r in fold(read(paths.events)).replicas if r.state is not State.DONE)


def _requeue_or_end(paths: RunPaths, outcome: Path, code: int) -> int:
    """Put the job back into the queue, unless task 0 was warned and did not ask for that: then the run has failed."""
    again = asks_back(outcome).exists()
    if again:
        asks_back(outcome).unlink()
    elif code == EXIT_TRY_AGAIN and _was_warned(read(paths.events)):
        return EXIT_FAILED
    # submitit itself bounds how often a job comes back that asks for it; its functions report no steps.
    done = requeue_or_end(paths, Session.read(paths), EXIT_TRY_AGAIN, True, idle=again)
    print(f"slurm-ft: {done.words}", flush=True)
    return EXIT_TRY_AGAIN if done.next else EXIT_FAILED


def _is_ended(job_id: str) -> bool:
    """Does Slurm end the job? Then its state says that it was cancelled, or Slurm puts it back into the queue."""
    view = SlurmClient().job(job_id)
    return not (isinstance(view, JobView) and view.state.state.running)


def _was_warned(events: Iterator[Event]) -> bool:
    """Did task 0 run when the last session was to end?"""
    warned = stopping = False
    for event in events:
        if event.kind is Kind.STOP_REQUESTED:
            warned, stopping = False, True
        elif event.kind is Kind.SAVE_ASKED and event.replica == 0:
            warned = stopping
    return warned


def hand_in(folder: str | Path, job_id: str, spec: RunSpec, words: str) -> None:
    """Give every task that has none a result: that of its last attempt, else an error with these words."""
    for task in range(spec.replicas * spec.replica.ranks):
        final = JobPaths(folder, job_id=job_id, task_id=task).result_pickle
        if final.exists():
            continue
        last = unfinished(final)
        if last.exists():
            os.replace(last, final)
            continue
        text = f"Job {job_id} (task: {task}) {NO_OUTCOME}\n{words or 'its peers finished the training without it'}"
        with temporary_save_path(final) as path:
            cloudpickle_dump(("error", text), path)


if __name__ == "__main__":
    main()

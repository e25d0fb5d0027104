"""Describes single events. event_lines.py chooses which of them a run's live output shows.

Messages distinguish job steps (Slurm's), training steps (the program's optimizer steps) and sync steps (torchft's).
With DiLoCo or LocalSGD, one sync step covers many training steps.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from typing import Any

from slurm_ft.core.divergence import describe_separate
from slurm_ft.core.events import Kind, get_int, get_number
from slurm_ft.core.known_errors import LOST_CONTACT
from slurm_ft.core.phases import RESUMED
from slurm_ft.core.protection import lines_of
from slurm_ft.core.saves import NOT_HANDLED
from slurm_ft.core.state import BY_STEP, FREE, SPARE, State
from slurm_ft.core.vote_errors import ABORT_NOTICE, is_local
from slurm_ft.errors import EXIT_LAUNCH, EXIT_TRY_AGAIN
from slurm_ft.faults.kinds import FAULTS, Target
from slurm_ft.observe import moves
from slurm_ft.observe.lost_updates import LostUpdates
from slurm_ft.observe.text import exit_meaning, hostlist, plural, short, span
from slurm_ft.util.units import format_bytes

RESTART_LEVELS = {BY_STEP: "in a new job step", SPARE: "on a spare node", FREE: "without using the budget"}
"""Display names of the stored restart levels. `in place` is shown unchanged."""

LOST_MEMBER = re.compile(r"a rank of this replica has lost a peer|a member of this (quorum|process group) was lost.*")
"""The errors with which train/replicas interrupts a survivor."""

NO_REASON = "no reason given"
Data = Mapping[str, Any]


def describe_progress(
    step: int | None,
    total_steps: int | None,
    eta: float | None,
    loss: float | None,
    lost: LostUpdates | None,
    loss_step: int | None = None,
) -> str:
    """Returns a line such as `training step 20 of 100, ETA 3 min, loss 2.3100`, without the parts that are None."""
    parts = []
    if step is not None:
        parts.append(f"training step {step}" + (f" of {total_steps}" if total_steps else ""))
    if eta is not None:
        parts.append(f"ETA {span(eta)}")
    if loss is not None:
        parts.append(f"loss {loss:.4f}" + ("" if loss_step in (None, step) else f" at step {loss_step}"))
    if lost is not None:
        parts.append(lost.describe())
    return ", ".join(parts)


def _count(data: Data, name: str) -> int:
    value = data.get(name)
    return value if isinstance(value, int) else 0


def _run_started(data: Data) -> str:
    replicas = data.get("replicas")
    groups = replicas if isinstance(replicas, list) else []
    hosts = sum(len(group) for group in groups if isinstance(group, list))
    job = f" in job {data['job_id']}" if data.get("job_id") else ""
    size = f": {len(groups)} replicas on" if len(groups) > 1 else " on"
    verb = "relaunched" if data.get("relaunched") else "started"
    return f"run {data.get('name', '')}{job} {verb}{size} {plural(hosts, 'node')}"


def _head_started(data: Data) -> str | None:
    if not data.get("silence"):
        return None
    silence = short(data["silence"]) if isinstance(data["silence"], int | float) else "some time"
    head = f"the head on {data['before']}" if data.get("before") else "the head"
    return f"no heartbeat from {head} for {silence}: {data.get('host', '?')} takes over"


def _controller(data: Data) -> str | None:
    return f"the controller restarted on {data.get('host', '?')}" if data.get("adopted") else None


def _step_launched(data: Data) -> str:
    hosts = data.get("hosts")
    where = f" on {hostlist(hosts)}" if isinstance(hosts, list) and hosts else ""
    return f"job step {data.get('step', '?')} launched{where}"


def _ranks_started(data: Data) -> str:
    level = str(data.get("rung") or "")
    where = f", restarted {RESTART_LEVELS.get(level, level)}" if level else ""
    return f"attempt {data.get('attempt', '?')}: {plural(_count(data, 'ranks'), 'rank')} started{where}"


def _rank_failed(data: Data) -> str:
    if data.get("refused"):  # its node is not at fault
        return str(data.get("what", ""))
    where = f" on {data['host']}" if data.get("host") else ""
    where += f", GPU {data['gpu']}" if data.get("gpu") else ""
    injected = " (injected)" if data.get("injected") else ""
    return f"{data.get('what', 'a rank failed')}{where}{injected}"


def _step_ending(data: Data) -> str:
    action = "giving up" if data.get("then") == State.FAILED else "stopping the job step"
    return f"{action}: {data.get('why', NO_REASON)}"


def _host_replaced(data: Data) -> str:
    spare = data.get("spare", "?")
    if spare == data.get("bad"):
        return f"{spare} is used again"
    node = f"{spare} of the parked replica {data['lender']}" if "lender" in data else f"spare node {spare}"
    return f"{node} replaces {data.get('bad', '?')}"


def _step_exited(data: Data) -> str:
    code = data.get("code")
    why = f": {data['what']}" if code in (EXIT_LAUNCH, None) and data.get("what") else ""
    return f"job step {data.get('step', '?')} {'ended' if code is None else f'exited with code {code}'}{why}"


def _injected(data: Data) -> str:
    if data.get("error"):
        return f"could not inject {data.get('kind', '')}: {data['error']}"
    kind = str(data.get("kind", ""))
    fault = FAULTS.get(kind.partition(":")[0])
    if fault is None or fault.target is Target.RANK:
        return f"injected {kind} into rank {data.get('rank', '?')}"
    if kind == "link":
        seconds = get_number(data, "seconds")
        return f"injected link: its node is cut off from the other replicas for {short(seconds) if seconds else 'good'}"
    return f"injected {kind}: {fault.what}"


SOURCES = {"live": "live memory", "snapshot": "a snapshot in memory",
           "neighbour": "another node's memory", "peer": "a peer", "disk": "disk",
           "jit": "a just-in-time checkpoint",
           "none": "scratch: no checkpoint was loaded"}  # fmt: skip


def describe_source(data: Data) -> str:
    """Describes where a replica got its state, from an event's `source` and `source_step`."""
    source = str(data.get("source") or "peer")
    step = data.get("source_step")
    # Healing reports torchft's counter. The keeper and checkpoints count training steps.
    unit = "sync step" if source == "peer" else "training step"
    return SOURCES.get(source, source) + (f" ({unit} {step})" if isinstance(step, int) else "")


def _progressed(data: Data) -> str:
    state = f", starting from {describe_source(data)}" if data.get("source") else ""
    return f"attempt {data.get('attempt', '?')} is training{state}"


def _keeper(data: Data) -> str | None:
    if data.get("what") == "started":
        return None
    hosts = data.get("hosts")
    where = f" on {hostlist(hosts)}" if isinstance(hosts, list) and hosts else ""
    return f"the keeper{where} {data.get('what', '?')}: {data.get('why', NO_REASON)}"


def describe_run_end(data: Data, has_roles: bool = False) -> str:
    is_mesh = has_roles or "mesh" in data
    return f"run ended with {describe_end(get_int(data, 'code'), str(data.get('why', '')), is_mesh)}"


def describe_end(code: int | None, why: str, is_mesh: bool = False) -> str:
    """Describes the outcome of a run."""
    meaning = "unknown" if code is None else exit_meaning(code)
    if is_mesh and code == EXIT_TRY_AGAIN:  # whether it resumes is up to its program
        meaning = "unfinished"
    return f"exit code {code} ({meaning})" + (f": {why}" if why else "")


def _time_of_day(t: Any) -> str:
    return time.strftime("%H:%M:%S", time.localtime(t)) if isinstance(t, int | float) else "?"


def _save_extended(data: Data) -> str:
    if data.get("within") == 0:
        return "no time is left for the requested checkpoint; all nodes save the state together instead"
    return "still waiting for the checkpoint"


def describe_save(data: Data, names_writer: bool = True) -> str:
    if data.get("why") == NOT_HANDLED:  # a just-in-time checkpoint may follow
        return "the program does not write checkpoints on request"
    if not data.get("complete"):
        return f"the program wrote no checkpoint of its own: {data.get('why', NO_REASON)}"
    where = f" to {data['path']}" if data.get("path") else ""
    writer = f", {data.get('why', '')}" if names_writer else ""
    return f"training step {data.get('step', '?')} saved{where}{writer}"


def _checkpoint_ended(data: Data) -> str | None:
    what = f"{'final ' if data.get('final') else ''}checkpoint of training step {data.get('step', '?')}"
    if data.get("requested") and not data.get("final"):
        return None  # SAVE_ENDED reports it
    if data.get("complete") and data.get("model") and data["model"] != data.get("path"):
        return f"{what} written"  # the run's last lines name the model, and this path would be mistaken for it
    if data.get("complete"):
        return f"{what} written" + (f" to {data['path']}" if data.get("path") else "")
    return f"{what} failed: {data['error']}" if data.get("error") else None


def _state_given_up(data: Data) -> str:
    return (
        f"giving up the state of training step {data.get('step', '?')} as a last resort: {data.get('why', NO_REASON)}"
    )


def describe_jit(data: Data) -> str:
    """Describes the result of a just-in-time checkpoint."""
    if data.get("released"):
        lost = f"the state of training step {data.get('step', '?')} was given up to free memory"
        return f"{lost}, so steps will be repeated: {data.get('error')}"
    if data.get("missing"):
        return f"the just-in-time checkpoint of training step {data.get('step', '?')} is unusable: {data.get('error')}"
    if data.get("lost"):
        return f"the state of training step {data.get('step', '?')} was lost with the job: {data.get('error')}"
    if not data.get("complete"):
        return f"no just-in-time checkpoint was saved: {data.get('error') or 'the ranks had nothing new to save'}"
    size = f"{format_bytes(_count(data, 'bytes'))} in {short(get_number(data, 'seconds') or 0.0)}"
    what = f"just-in-time checkpoint of training step {data.get('step', '?')}"
    if data.get("in_memory"):
        return f"{what} is in the keepers' memory ({size}), and not yet known to be in storage"
    return f"{what} saved ({size}){jit_caveat(data)}"


def describe_lost_peer(error: str) -> str:
    """Returns a few words for the error of a commit vote if it only says that a peer is gone, otherwise ''."""
    if is_local(error):
        return ""
    if ABORT_NOTICE.search(error) or "NCCL communicator was aborted" in error:
        return "an aborted collective"
    if own := LOST_MEMBER.search(error):
        return f"a lost peer ({own[0]})"
    found = LOST_CONTACT.search(error)
    return f"a lost peer ({found[1] or found[2]})" if found else ""


def _held_back(data: Data) -> str:
    others = plural(len(data.get("replicas") or ()), "replica")
    return f"its state of sync step {data.get('step', '?')} is the newest, so {others} must wait to heal from it"


def _cut_off(data: Data) -> str:
    if savers := data.get("savers"):
        return f"links have failed, so the checkpoint is left to {plural(len(savers), 'replica')}"
    return "nothing was committed in this job, so there is nothing to save"


def jit_caveat(data: Data) -> str:
    return "; it is the last snapshot, so any later steps will be repeated" if data.get("last_snapshot") else ""


FORMATTERS: dict[Kind, Callable[[Data], str | None]] = {
    Kind.RUN_STARTED: _run_started,
    Kind.HEAD_STARTED: _head_started,
    Kind.CONTROLLER_STARTED: _controller,
    Kind.ADOPTED: lambda data: f"{plural(_count(data, 'agents'), 'agent')} reconnected to the new controller",
    Kind.STEP_LAUNCHED: _step_launched,
    Kind.RANKS_STARTED: _ranks_started,
    Kind.PHASE: lambda data: f"{data['phase']} from {describe_source(data)}" if data.get("phase") in RESUMED else None,
    Kind.PROGRESSED: _progressed,
    Kind.RANK_FAILED: _rank_failed,
    Kind.HANG_LOCATED: lambda data: str(data.get("what", "")),
    Kind.HANG_EXPLAINED: lambda data: str(data.get("what", "")),
    Kind.LAUNCHER: lambda data: f"{data.get('name', '?')} sets the ranks per node to {data.get('ranks_per_host', '?')}",
    Kind.RANK_DONE: lambda data: f"rank {data.get('rank', '?')} exited with code 0",
    Kind.AGENT_LOST: lambda data: f"the agent on {data.get('host', '?')} is lost: {data.get('what', NO_REASON)}",
    Kind.AGENT_UNREACHABLE: lambda data: f"{data.get('host', '?')} is unreachable",
    Kind.AGENT_RECONNECTED: lambda data: f"{data.get('host', '?')} has reconnected and keeps its ranks",
    Kind.NETWORK_TESTED: lambda data: str(data.get("what", "")),
    Kind.HOST_REMOVED: lambda data: f"Slurm has removed {data.get('host', '?')} from the job",
    Kind.QUORUM_LOWERED: lambda _: "the remaining replicas may form a quorum to save a checkpoint or to finish",
    Kind.HELD_BACK: _held_back,
    Kind.CUT_OFF: _cut_off,
    Kind.STEP_ENDING: _step_ending,
    Kind.STEP_EXITED: _step_exited,
    Kind.HOST_REPLACED: _host_replaced,
    Kind.STRANDED: lambda data: f"the run continues without this replica: {data.get('why', NO_REASON)}",
    Kind.PARKED: lambda data: f"waiting for {hostlist(data.get('hosts', []))}: {data.get('why', '')}",
    Kind.DELAYED: lambda data: f"restart delayed until {_time_of_day(data.get('until'))}: {data.get('why', '')}",
    Kind.HOST_UNFIT: lambda data: f"{data.get('host', '?')} failed its health check: {data.get('what', '?')}",
    Kind.HOST_PLACED: lambda data: f"{data.get('host', '?')} runs on {data.get('node', '?')}",
    Kind.HOST_FIT: lambda data: f"{data.get('host', '?')} passes its health check again",
    Kind.HOST_SLOW: lambda data: str(data.get("what", "")),
    Kind.HOST_STEADY: lambda data: f"{data.get('host', '?')} is no longer a straggler",
    Kind.STOP_REQUESTED: lambda data: f"stopping the run: {data.get('why', NO_REASON)}",
    Kind.SAVE_REQUESTED: lambda data: f"checkpoint requested: {data.get('why', NO_REASON)}",
    Kind.SAVE_EXTENDED: _save_extended,
    Kind.SAVE_ENDED: describe_save,
    Kind.CHECKPOINT_ENDED: _checkpoint_ended,
    Kind.JIT_STARTED: lambda _: "writing a just-in-time checkpoint",
    Kind.JIT_ENDED: describe_jit,
    Kind.JIT_STORED: lambda data: f"the state of training step {data.get('step', '?')} is in storage",
    Kind.MEMORY_RELEASED: lambda data: f"warning: {data['why']}" if data.get("why") else None,
    Kind.STATE_GIVEN_UP: _state_given_up,
    Kind.INJECTED: _injected,
    Kind.KEEPER: _keeper,
    Kind.SEPARATE: lambda data: describe_separate(_count(data, "replicas"), _count(data, "hosts")),
    Kind.LAYOUT: lambda data: str(data.get("what", "")) or None,
    Kind.PROTECTION: lambda data: " ".join(lines_of(data)),
    Kind.WEIGHTS: lambda data: str(data.get("what", "")),
    Kind.NOTE: lambda data: str(data.get("text", "")),
    Kind.RUN_ENDED: describe_run_end,
    **moves.FORMATTERS,
}

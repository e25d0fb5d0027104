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
from slurm_ft.observe import job_text, moves, rollbacks
from slurm_ft.observe.lost_updates import LostUpdates
from slurm_ft.observe.text import exit_meaning, hostlist, loss_text, plural, short, span
from slurm_ft.util.units import format_bytes

RESTART_LEVELS = {BY_STEP: "in a new job step", SPARE: "on a spare node", FREE: "without using the budget"}
"""Display names of the stored restart levels. `in place` is shown unchanged."""

SOURCES = {
    "live": "live memory",
    "snapshot": "a snapshot in memory",
    "neighbour": "another node's memory",
    "peer": "a peer",
    "disk": "disk",
    "jit": "a just-in-time checkpoint",
    "none": "scratch: no checkpoint was loaded",
}
"""Display names of the places from which a replica can get its state."""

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
        parts.append(f"training step {step} of {total_steps}" if total_steps else f"training step {step}")
    if eta is not None:
        parts.append(f"ETA {span(eta)}")
    if loss is not None:
        is_current = loss_step in (None, step)
        parts.append(f"loss {loss_text(loss)}" + ("" if is_current else f" at step {loss_step}"))
    if lost is not None:
        parts.append(lost.describe())
    return ", ".join(parts)


def _count(data: Data, name: str) -> int:
    value = data.get(name)
    return value if isinstance(value, int) else 0


def _what(data: Data) -> str | None:
    """Returns the message of an event that brings its own."""
    return str(data.get("what", "")) or None


def _with_hosts(subject: str, data: Data) -> str:
    hosts = data.get("hosts")
    if isinstance(hosts, list) and hosts:
        return f"{subject} on {hostlist(hosts)}"
    return subject


def _run_started(data: Data) -> str:
    replicas = data.get("replicas")
    if not isinstance(replicas, list):
        replicas = []
    if data.get("jobs"):
        shape = f"{data['jobs']} jobs share its {len(replicas)} replicas"
        return f"run {data.get('name', '')} in job array {data.get('job_id', '?')} started: {shape}"
    node_count = sum(len(hosts) for hosts in replicas if isinstance(hosts, list))
    message = f"run {data.get('name', '')}"
    if data.get("job_id"):
        message += f" in job {data['job_id']}"
    message += " relaunched" if data.get("relaunched") else " started"
    if len(replicas) > 1:
        message += f": {count_replicas(sum(map(bool, replicas)), len(replicas))}"
    return f"{message} on {plural(node_count, 'node')}"


def count_replicas(with_nodes: int, total: int) -> str:
    """Returns `3 replicas`, or `2 of 3 replicas` if one is vacant."""
    return f"{total} replicas" if with_nodes == total else f"{with_nodes} of {total} replicas"


def _head_started(data: Data) -> str | None:
    silence = data.get("silence")
    if not silence:
        return None
    duration = short(silence) if isinstance(silence, int | float) else "some time"
    head = f"the head on {data['before']}" if data.get("before") else "the head"
    return f"no heartbeat from {head} for {duration}: {data.get('host', '?')} takes over"


def _controller_started(data: Data) -> str | None:
    if not data.get("adopted"):
        return None
    return f"the controller restarted on {data.get('host', '?')}"


def _step_launched(data: Data) -> str:
    return _with_hosts(f"job step {data.get('step', '?')} launched", data)


def _ranks_started(data: Data) -> str:
    message = f"attempt {data.get('attempt', '?')}: {plural(_count(data, 'ranks'), 'rank')} started"
    if data.get("rung"):
        level = str(data["rung"])
        message += f", restarted {RESTART_LEVELS.get(level, level)}"
    return message


def _rank_failed(data: Data) -> str:
    if data.get("refused"):  # its node is not at fault
        return str(data.get("what", ""))
    message = str(data.get("what", "a rank failed"))
    if data.get("host"):
        message += f" on {data['host']}"
    if data.get("gpu"):
        message += f", GPU {data['gpu']}"
    if data.get("injected"):
        message += " (injected)"
    return message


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
    ending = "ended" if code is None else f"exited with code {code}"
    message = f"job step {data.get('step', '?')} {ending}"
    if code in (EXIT_LAUNCH, None) and data.get("what"):
        message += f": {data['what']}"
    return message


def _injected(data: Data) -> str:
    if data.get("error"):
        return f"could not inject {data.get('kind', '')}: {data['error']}"
    kind = str(data.get("kind", ""))
    fault = FAULTS.get(kind.partition(":")[0])
    if fault is None or fault.target is Target.RANK:
        return f"injected {kind} into rank {data.get('rank', '?')}"
    if kind == "link":
        seconds = get_number(data, "seconds")
        duration = short(seconds) if seconds else "good"
        return f"injected link: its node is cut off from the other replicas for {duration}"
    return f"injected {kind}: {fault.what}"


def describe_source(data: Data) -> str:
    """Describes where a replica got its state, from an event's `source` and `source_step`."""
    source = str(data.get("source") or "peer")
    name = SOURCES.get(source, source)
    step = data.get("source_step")
    if not isinstance(step, int):
        return name
    # Healing reports torchft's counter. The keeper and checkpoints count training steps.
    unit = "sync step" if source == "peer" else "training step"
    return f"{name} ({unit} {step})"


def describe_start(data: Data) -> str:
    """Says how a training has begun, from the same fields. A start from step 0 is no resume."""
    is_at_beginning = data.get("source") == "none" or data.get("source_step") == 0
    verb = "started" if is_at_beginning else "resumed"
    return f"{verb} from {describe_source(data)}"


def _phase(data: Data) -> str | None:
    if data.get("phase") not in RESUMED:
        return None
    if data["phase"] == "resumed":
        return describe_start(data)
    return f"{data['phase']} from {describe_source(data)}"


def _progressed(data: Data) -> str:
    message = f"attempt {data.get('attempt', '?')} is training"
    if data.get("source"):
        message += f", starting from {describe_source(data)}"
    return message


def _keeper(data: Data) -> str | None:
    if data.get("what") == "started":
        return None
    return f"{_with_hosts('the keeper', data)} {data.get('what', '?')}: {data.get('why', NO_REASON)}"


def describe_run_end(data: Data, has_roles: bool = False) -> str:
    is_mesh = has_roles or "mesh" in data
    end = describe_end(get_int(data, "code"), str(data.get("why", "")), is_mesh)
    return f"run ended with {end}"


def describe_end(code: int | None, why: str, is_mesh: bool = False) -> str:
    """Describes the outcome of a run."""
    meaning = "unknown" if code is None else exit_meaning(code)
    if is_mesh and code == EXIT_TRY_AGAIN:  # whether it resumes is up to its program
        meaning = "unfinished"
    message = f"exit code {code} ({meaning})"
    return f"{message}: {why}" if why else message


def _delayed(data: Data) -> str:
    until = data.get("until")
    time_of_day = time.strftime("%H:%M:%S", time.localtime(until)) if isinstance(until, int | float) else "?"
    return f"restart delayed until {time_of_day}: {data.get('why', '')}"


def _save_extended(data: Data) -> str:
    if data.get("within") == 0:
        return "no time is left for the requested checkpoint; all nodes save the state together instead"
    return "still waiting for the checkpoint"


def describe_save(data: Data, names_writer: bool = True) -> str:
    """Describes the result of a request for a checkpoint."""
    if data.get("why") == NOT_HANDLED:  # a just-in-time checkpoint may follow
        return "the program does not write checkpoints on request"
    if data.get("unconfirmed"):
        return f"slurm-ft cannot tell whether the program has saved: {data.get('why', NO_REASON)}"
    if not data.get("complete"):
        return f"the program wrote no checkpoint of its own: {data.get('why', NO_REASON)}"
    message = f"training step {data.get('step', '?')} saved"
    if data.get("path"):
        message += f" to {data['path']}"
    if names_writer:
        message += f", {data.get('why', '')}"
    return message


def _checkpoint_ended(data: Data) -> str | None:
    subject = f"checkpoint of training step {data.get('step', '?')}"
    if data.get("final"):
        subject = f"final {subject}"
    elif data.get("requested"):
        return None  # SAVE_ENDED reports it
    if not data.get("complete"):
        return f"{subject} failed: {data['error']}" if data.get("error") else None

    # The run's last lines name the model, and another path would be mistaken for it.
    has_separate_model = data.get("model") and data["model"] != data.get("path")
    if data.get("path") and not has_separate_model:
        return f"{subject} written to {data['path']}"
    return f"{subject} written"


def _memory_released(data: Data) -> str | None:
    return f"warning: {data['why']}" if data.get("why") else None


def _state_given_up(data: Data) -> str:
    step = data.get("step", "?")
    return f"giving up the state of training step {step} as a last resort: {data.get('why', NO_REASON)}"


def describe_jit(data: Data) -> str:
    """Describes the result of a just-in-time checkpoint."""
    step = data.get("step", "?")
    error = data.get("error")
    if data.get("released"):
        return f"the state of training step {step} was given up to free memory, so steps will be repeated: {error}"
    if data.get("missing"):
        return f"the just-in-time checkpoint of training step {step} is unusable: {error}"
    if data.get("lost"):
        return f"the state of training step {step} was lost with the job: {error}"
    if not data.get("complete"):
        return f"no just-in-time checkpoint was saved: {error or 'the ranks had nothing new to save'}"

    seconds = get_number(data, "seconds") or 0.0
    size = f"{format_bytes(_count(data, 'bytes'))} in {short(seconds)}"
    subject = f"just-in-time checkpoint of training step {step}"
    if data.get("in_memory"):
        return f"{subject} is in the keepers' memory ({size}), and not yet known to be in storage"
    return f"{subject} saved ({size}){jit_caveat(data)}"


def jit_caveat(data: Data) -> str:
    """Returns the suffix of a sentence about a just-in-time checkpoint that may lack the newest steps."""
    return "; it is the last snapshot, so any later steps will be repeated" if data.get("last_snapshot") else ""


def describe_lost_peer(error: str) -> str | None:
    """Returns a few words for the error of a commit vote if it only says that a peer is gone, otherwise None."""
    if is_local(error):
        return None
    if ABORT_NOTICE.search(error) or "NCCL communicator was aborted" in error:
        return "an aborted collective"
    if lost_member := LOST_MEMBER.search(error):
        return f"a lost peer ({lost_member[0]})"
    if lost_contact := LOST_CONTACT.search(error):
        return f"a lost peer ({lost_contact[1] or lost_contact[2]})"
    return None


def _held_back(data: Data) -> str:
    others = plural(len(data.get("replicas") or ()), "replica")
    return f"its state of sync step {data.get('step', '?')} is the newest, so {others} must wait to heal from it"


def _cut_off(data: Data) -> str:
    if savers := data.get("savers"):
        return f"links have failed, so the checkpoint is left to {plural(len(savers), 'replica')}"
    return "nothing was committed in this job, so there is nothing to save"


FORMATTERS: dict[Kind, Callable[[Data], str | None]] = {
    Kind.RUN_STARTED: _run_started,
    Kind.HEAD_STARTED: _head_started,
    Kind.CONTROLLER_STARTED: _controller_started,
    Kind.ADOPTED: lambda data: f"{plural(_count(data, 'agents'), 'agent')} reconnected to the new controller",
    Kind.STEP_LAUNCHED: _step_launched,
    Kind.RANKS_STARTED: _ranks_started,
    Kind.PHASE: _phase,
    Kind.PROGRESSED: _progressed,
    Kind.RANK_FAILED: _rank_failed,
    Kind.HANG_LOCATED: _what,
    Kind.HANG_EXPLAINED: _what,
    Kind.LAUNCHER: lambda data: f"{data.get('name', '?')} sets the ranks per node to {data.get('ranks_per_host', '?')}",
    Kind.RANK_DONE: lambda data: f"rank {data.get('rank', '?')} exited with code 0",
    Kind.AGENT_LOST: lambda data: f"the agent on {data.get('host', '?')} is lost: {data.get('what', NO_REASON)}",
    Kind.AGENT_UNREACHABLE: lambda data: f"{data.get('host', '?')} is unreachable",
    Kind.AGENT_RECONNECTED: lambda data: f"{data.get('host', '?')} has reconnected and keeps its ranks",
    Kind.NETWORK_TESTED: _what,
    Kind.HOST_REMOVED: lambda data: f"Slurm has removed {data.get('host', '?')} from the job",
    Kind.QUORUM_LOWERED: lambda _: "the remaining replicas may form a quorum to save a checkpoint or to finish",
    Kind.HELD_BACK: _held_back,
    Kind.CUT_OFF: _cut_off,
    Kind.STEP_ENDING: _step_ending,
    Kind.STEP_EXITED: _step_exited,
    Kind.HOST_REPLACED: _host_replaced,
    Kind.STRANDED: lambda data: f"the run continues without this replica: {data.get('why', NO_REASON)}",
    Kind.PARKED: lambda data: f"waiting for {hostlist(data.get('hosts', []))}: {data.get('why', '')}",
    Kind.DELAYED: _delayed,
    Kind.HOST_UNFIT: lambda data: f"{data.get('host', '?')} failed its health check: {data.get('what', '?')}",
    Kind.HOST_PLACED: lambda data: f"{data.get('host', '?')} runs on {data.get('node', '?')}",
    Kind.HOST_FIT: lambda data: f"{data.get('host', '?')} passes its health check again",
    Kind.HOST_SLOW: _what,
    Kind.HOST_STEADY: lambda data: f"{data.get('host', '?')} is no longer a straggler",
    Kind.STOP_REQUESTED: lambda data: f"stopping the run: {data.get('why', NO_REASON)}",
    Kind.SAVE_REQUESTED: lambda data: f"checkpoint requested: {data.get('why', NO_REASON)}",
    Kind.SAVE_EXTENDED: _save_extended,
    Kind.SAVE_ENDED: describe_save,
    Kind.CHECKPOINT_ENDED: _checkpoint_ended,
    Kind.JIT_STARTED: lambda _: "writing a just-in-time checkpoint",
    Kind.JIT_ENDED: describe_jit,
    Kind.JIT_STORED: lambda data: f"the state of training step {data.get('step', '?')} is in storage",
    Kind.MEMORY_RELEASED: _memory_released,
    Kind.STATE_GIVEN_UP: _state_given_up,
    Kind.INJECTED: _injected,
    Kind.KEEPER: _keeper,
    Kind.SEPARATE: lambda data: describe_separate(_count(data, "replicas"), _count(data, "hosts")),
    Kind.LAYOUT: _what,
    Kind.PROTECTION: lambda data: " ".join(lines_of(data)),
    Kind.WEIGHTS: _what,
    Kind.NOTE: lambda data: str(data.get("text", "")),
    Kind.RUN_ENDED: describe_run_end,
    **job_text.FORMATTERS,
    **moves.FORMATTERS,
    **rollbacks.FORMATTERS,
}
"""The function that describes each kind of event. It returns None if the event needs no message."""

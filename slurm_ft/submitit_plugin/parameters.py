"""Converts submitit executor parameters to a RunSpec.

An ordinary program runs as one replica across all nodes, and all ranks restart when one fails. A torchft program has
one replica per node, and each restarts independently. The difference shows only when the function creates a torchft
Manager. So unless the parameters specify a layout, a multi-node job starts as one replica and switches at that point.
"""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from slurm_ft.core.spec import Budget, HostSpec, Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_settings
from slurm_ft.slurm.sbatch_syntax import names
from slurm_ft.slurm.units import parse_time
from slurm_ft.submit.job_settings import JobSettings, job_settings, parse_arguments
from slurm_ft.submit.scripts.sbatch_lines import options_from_environ, parse_options
from slurm_ft.submit.time_limit import WARNING_SECONDS
from slurm_ft.submitit_plugin.environment import ONE_LOG, SINGLE_REPLICA, SlurmFTJobEnvironment

_POLICY = Policy()
REPLICA_DEFAULTS: Mapping[str, Any] = {"nodes_per_replica": 1, "min_replicas": 1, "spares": 0}
"""The parameters that specify a replica layout, with the defaults that apply once any of them is given."""
BUDGETS: Mapping[str, Any] = {
    "restarts_in_place": _POLICY.in_place.restarts,
    "restarts_by_step": _POLICY.step.restarts,
}
DEFAULT_SIGNAL_DELAY = WARNING_SECONDS
"""The default number of seconds between Slurm's warning signal and the time limit."""
STARTUP_SECONDS = 60
"""Seconds reserved at the start of a job: Slurm may signal 30 s early, and the function may need 30 s to start."""
REQUEUE_SECONDS = 20
"""Seconds that a job needs to requeue itself after its function has exited."""
KILL_GRACE = 2.0
STOP_GRACE = 10.0
"""Seconds between SIGTERM and SIGKILL, for the peers of a failed rank and at the end of the job.

Both are short because submitit tasks ignore SIGTERM. The second allows for a `checkpoint` call that is still running.
"""
DEFAULT_TIMEOUTS = {
    "kill": KILL_GRACE,
    "stop": STOP_GRACE,
    "save-within": DEFAULT_SIGNAL_DELAY - STOP_GRACE - REQUEUE_SECONDS,
}
POLICY_PARAMETERS = ("hang_after", "save_every", "keep_saves", "outage_timeout", "reconnect_timeout")
"""The parameters that set the field of `Policy` with the same name."""
IGNORED_SETTINGS = ("image",)
"""A pickled function needs the Python that has submitted it."""
SIZE_SETTINGS = ("gpus_per_node", "cpus_per_node", "mem")
_SIZES = names(
    "gpus gpus-per-node gpus-per-task gpus-per-socket gres tres-per-task cpus-per-task cpus-per-gpu mincpus "
    "mem mem-per-gpu"
)
OWN_REQUESTS = _SIZES | names("mem-per-cpu")
"""The options with which a job takes charge of its size. Numbers of nodes and tasks only divide what it gets."""
WHOLE_NODE_OPTIONS = _SIZES | names("exclusive ntasks-per-node")
"""The options in `sbatch_args` and `srun_args` that such a job does not get."""


def signal_delay(parameters: Mapping[str, Any], settings: config.Settings) -> int:
    """Returns `signal_delay_s`, reduced for short jobs so that the signal arrives after the function has started."""
    timeouts = DEFAULT_TIMEOUTS | settings.named_timeouts()
    needed = math.ceil(timeouts["save-within"] + timeouts["stop"] + REQUEUE_SECONDS)
    delay = int(parameters.get("signal_delay_s", needed))
    minutes = parameters.get("time", 5)
    if not isinstance(minutes, int):
        return delay
    half_of_job = (60 * minutes - STARTUP_SECONDS) // 2
    return min(delay, max(1, half_of_job))


def settings_for_job(parameters: Mapping[str, Any], settings: config.Settings) -> JobSettings:
    """Returns what the settings add to the job of an executor's parameters."""
    return job_settings(_applicable(parameters, settings), _own_options(parameters), os.environ)


def describe_defaults(parameters: Mapping[str, Any], settings: config.Settings) -> str | None:
    """Says which sbatch options the settings add to the job and which they leave out, or returns None if neither."""
    applied = settings_for_job(parameters, settings).options()
    offered = job_settings(settings, _own_options(parameters), os.environ).options()
    left_out = {name: value for name, value in offered.items() if name not in applied}
    parts = []
    if applied:
        parts.append(f"applied {_format_options(applied)}")
    if left_out:
        parts.append(
            f"left out {_format_options(left_out)}, because the job names another partition or its own resources"
        )
    return f"defaults from `slurm-ft config`: {'; '.join(parts)}" if parts else None


def _format_options(options: Mapping[str, str]) -> str:
    return shlex.join(f"--{name}={value}" if value else f"--{name}" for name, value in options.items())


def _applicable(parameters: Mapping[str, Any], settings: config.Settings) -> config.Settings:
    """Removes the sizes of a whole node if the job names another partition, or its own resources.

    They describe the nodes of the default partition, and each small job of a sweep would occupy one.
    """
    own = _own_options(parameters) | options_from_environ(os.environ)
    has_other_partition = bool(own.get("partition")) and own["partition"] != _default_partition(settings)
    if not has_other_partition and not any(own.get(name) for name in OWN_REQUESTS):
        return settings
    lists = dict(settings.lists)
    for name in ("sbatch_args", "srun_args"):  # a job step cannot request more than its job has
        lists[name] = tuple(
            item for item in lists[name] if WHOLE_NODE_OPTIONS.isdisjoint(parse_arguments([item.value]))
        )
    return replace(settings.without(SIZE_SETTINGS), lists=lists)


def _default_partition(settings: config.Settings) -> str | None:
    """Returns the partition that the sizes in the settings describe. sbatch's variable selects one, as a job would."""
    if "SBATCH_PARTITION" in os.environ:
        environ = {name: value for name, value in os.environ.items() if name != "SBATCH_PARTITION"}
        settings = config.settings(environ, Path.cwd())
    return job_settings(settings, {}, {}).options().get("partition")


def _own_options(parameters: Mapping[str, Any]) -> dict[str, str]:
    given = {**parameters, **(parameters.get("additional_parameters") or {})}
    if "num_gpus" in given:  # submitit's older name
        given["gpus_per_node"] = given["num_gpus"]
    arguments = [f"--{name.replace('_', '-')}={value}" for name, value in given.items() if value is not None]
    return parse_options(arguments)


def default_minutes(parameters: Mapping[str, Any], settings: config.Settings) -> int | None:
    """Returns the time limit that the settings give the job, if any."""
    time = settings_for_job(parameters, settings).options().get("time")
    seconds = parse_time(time) if time else None
    return math.ceil(seconds / 60) if seconds else None


def per_node_parameters(parameters: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Returns the parameters to switch to if the function uses torchft, or None if the layout is fixed."""
    if _has_replica_layout(parameters) or parameters.get("nodes", 1) == 1:
        return None
    return {**REPLICA_DEFAULTS, **parameters}


def _has_replica_layout(parameters: Mapping[str, Any]) -> bool:
    return not REPLICA_DEFAULTS.keys().isdisjoint(parameters)


def build_spec(
    parameters: Mapping[str, Any], python: str, folder: str | Path, settings: config.Settings | None = None
) -> RunSpec:
    """Returns the RunSpec for an executor's parameters and the settings, which default to those of this process."""
    settings = _applicable(parameters, settings or config.load()).without(IGNORED_SETTINGS)
    given = {name for name in POLICY_PARAMETERS if name in parameters}
    if not _has_replica_layout(parameters):
        given.add("hang_after")
    spec = with_settings(_own_spec(parameters, python, folder), settings, os.environ, given, DEFAULT_TIMEOUTS)
    delay = signal_delay(parameters, settings)
    save_within = max(1.0, delay - spec.policy.stop_grace - REQUEUE_SECONDS, delay / 2)
    if "signal_delay_s" not in parameters:
        save_within = min(save_within, spec.policy.save_within)
    return replace(spec, policy=replace(spec.policy, save_within=save_within, save_within_given=True))


def _own_spec(parameters: Mapping[str, Any], python: str, folder: str | Path) -> RunSpec:
    """Returns the RunSpec for an executor's parameters, without the settings."""
    nodes = parameters.get("nodes", 1)
    # Hang detection is off without a layout: independent tasks may be silent and finish hours apart.
    defaults = {} if _has_replica_layout(parameters) else {"nodes_per_replica": nodes, "hang_after": 0}
    values = {**REPLICA_DEFAULTS, **BUDGETS, **defaults, **parameters}
    replica_nodes = values["nodes_per_replica"]
    policy = _own_policy(parameters, values)
    command = (*shlex.split(python), "-u", "-m", "slurm_ft.submitit_plugin.task", str(folder), *_task_flags(parameters))
    ranks = max(1, values.get("ntasks_per_node") or 1)
    # On submitit's signal, task 0 calls `checkpoint` and pickles the function for the requeued job.
    replica = ReplicaSpec(command, replica_nodes, ranks, save_signal=f"SIG{SlurmFTJobEnvironment.USR_SIG}")
    # If one replica spans all nodes, its job step must survive the first node, so that an agent can start a new head.
    no_kill = ("--no-kill",) if replica_nodes > 1 else ()
    host = HostSpec(srun_args=(*no_kill, *_join_srun_options(values.get("srun_args") or ())))
    return RunSpec(
        re.sub(r"[^\w.=+-]", "_", str(values.get("job_name", "submitit")))[:100],
        replica,
        replicas=max(1, (nodes - values["spares"]) // max(1, replica_nodes)),
        spares=values["spares"],
        policy=policy,
        host=host,
    )


def _own_policy(parameters: Mapping[str, Any], values: Mapping[str, Any]) -> Policy:
    """Returns the policy for an executor's parameters. `values` are the parameters with their defaults."""
    return Policy(
        requeue=False,  # submitit_results.py decides, because a task may have used up max_num_timeout
        min_replicas=values["min_replicas"],
        in_place=Budget(values["restarts_in_place"], _POLICY.in_place.seconds),
        step=Budget(values["restarts_by_step"], _POLICY.step.seconds),
        hang_after_given=parameters.get("hang_after") == _POLICY.hang_after,
        **{name: values[name] for name in POLICY_PARAMETERS if name in values},
    )


def _task_flags(parameters: Mapping[str, Any]) -> list[str]:
    flags = []
    if per_node_parameters(parameters):
        flags.append(SINGLE_REPLICA)
    if parameters.get("stderr_to_stdout"):
        flags.append(ONE_LOG)
    return flags


def check_nodes(parameters: Mapping[str, Any]) -> None:
    """Raises UsageError if there are too few nodes for one replica and the spares."""
    values = {**REPLICA_DEFAULTS, **parameters}
    nodes = values.get("nodes", 1)
    replica_nodes = values["nodes_per_replica"]
    spares = values["spares"]
    if _has_replica_layout(parameters) and nodes < replica_nodes + spares:
        raise UsageError(
            f"nodes={nodes} is too few: a {replica_nodes}-node replica with {spares} spares "
            f"needs {replica_nodes + spares}",
            "`nodes` includes the spare nodes",
        )


def _join_srun_options(args: Iterable[str]) -> tuple[str, ...]:
    """Joins srun options with their values: `["--cpu-bind", "none"]` becomes `("--cpu-bind=none",)`."""
    options: list[str] = []
    for arg in map(str, args):
        if arg.startswith("-") or not options:
            options.append(arg)
        else:
            options[-1] += f"={arg}" if options[-1].startswith("--") else arg
    return tuple(options)

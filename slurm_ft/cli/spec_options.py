"""The options that `submit` and `run` share, and the RunSpec built from them."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from slurm_ft import env
from slurm_ft.agent.launchers import strip_launcher
from slurm_ft.cli import common
from slurm_ft.cli.common import DRY_RUN_HELP, RUNS_HELP, VERBOSE_HELP
from slurm_ft.core.preset import Preset
from slurm_ft.core.spec import (
    CONTAINER_RUNTIMES,
    MAX_COPIES,
    ON_DIVERGENCE,
    STANDBY,
    Budget,
    HostSpec,
    Policy,
    ReplicaSpec,
    RunSpec,
)
from slurm_ft.core.timeout_settings import SETTINGS, parse_timeout
from slurm_ft.env import KEEPER_MODES
from slurm_ft.errors import SpecError
from slurm_ft.node.rank_command import detect_launcher, is_python, program_index, split_program_flag
from slurm_ft.settings import config
from slurm_ft.settings.defaults import with_named_timeouts, with_settings
from slurm_ft.settings.option_types import DURATION, POSITIVE_DURATION, Quantity
from slurm_ft.settings.presets import find_preset
from slurm_ft.submit.scripts.launch_hint import main_program
from slurm_ft.submit.shared_spec import adapted_to_jobs

TIMEOUT = Quantity("timeout", lambda text: "{}={}".format(*parse_timeout(text)))
"""Validates `--timeout NAME=DURATION` and keeps it a string, which `submit SCRIPT` passes on to the job."""
_DEFAULTS = Policy()

spec_options = common.options(
    click.option("--name", help="Name of the run.  [default: the program's name]"),
    click.option("--run-dir", type=click.Path(),
                 help="Run folder for logs and checkpoints. Reuse it to resume. %j, %A and %a expand as in sbatch.  "
                      "[default: RUNS/NAME-JOBID]"),
    click.option(
        "--force-resume",
        is_flag=True,
        help="Resume in --run-dir even if a different program created it, the run has finished and was changed since, "
        "its newest state does not fit this job, or the program does not load its own checkpoint.",
    ),
    click.option("--runs", type=click.Path(), metavar="DIR", default="runs", show_default=True, help=RUNS_HELP),
    click.option("--replicas", type=int, help="Number of data-parallel model replicas. Each restarts independently."),
    click.option("--min-replicas", type=int, default=1, show_default=True,
                 help="Minimum number of healthy replicas needed to keep training."),
    click.option("--nodes-per-replica", type=int, default=1,
                 help="Number of nodes per replica.  [default: 1, or all if `run` chooses one replica]"),
    click.option("--ranks-per-node", type=int, help="Training processes per node.  "
                                                   "[default: set by srun or the launcher, else one per GPU, or 1]"),
    click.option("--spares", type=int, default=0, show_default=True, help="Number of idle spare nodes that replace "
                                                                          "failed nodes without a requeue."),
    click.option("--jobs", type=int, default=1, show_default=True, metavar="N",
                 help="Divide the run among the N jobs of an array. The first to start trains, and the others join."),
    click.option("--varying-batch", is_flag=True,
                 help="With --jobs, accept a global batch that shrinks while some of the jobs wait in the queue."),
    click.option("--replenish", is_flag=True,
                 help="Submit a further job for replicas that have no nodes. It runs this job's script, and joins."),
    click.option("--restarts-in-place", type=int, default=_DEFAULTS.in_place.restarts, show_default=True,
                 help="Maximum restarts of a replica inside its existing job step per "
                      f"{_DEFAULTS.in_place.seconds:.0f} s."),
    click.option("--restarts-by-step", type=int, default=_DEFAULTS.step.restarts, show_default=True,
                 help="Maximum restarts of a replica as a new job step on the same nodes per "
                      f"{_DEFAULTS.step.seconds:.0f} s."),
    click.option("--hang-after", type=DURATION,
                 help="Restart a replica that makes no progress for at least DURATION while its peers advance. 0 "
                      "disables hang detection.  [default: "
                      f"{_DEFAULTS.hang_after:g}, but only warn if the program uses neither torchft nor report()]"),
    click.option("--outage-timeout", type=DURATION,
                 help="Once training has started, wait up to DURATION for storage, the network or lost nodes to "
                      "recover."
                      f"  [default: {_DEFAULTS.outage_timeout:g}]"),
    click.option("--reconnect-timeout", type=DURATION,
                 help="Wait up to DURATION for an unreachable node to reconnect if no spare node can replace it."
                      f"  [default: {_DEFAULTS.reconnect_timeout:g}]"),
    click.option("--slow-after", type=DURATION,
                 help="Report a node as a straggler after it has been slower than its peers for DURATION. 0 disables "
                      "detection."
                      f"  [default: {_DEFAULTS.slow_after:g}]"),
    click.option("--timeout", "timeouts", type=TIMEOUT, multiple=True, metavar="NAME=DURATION",
                 help="Set a timeout, such as collective=5m: see `slurm-ft docs settings timeouts`. Repeatable."),
    click.option("--replace-slow", is_flag=True, help="Replace stragglers with spare nodes."),
    click.option("--require-protection", is_flag=True,
                 help="End the run as soon as it shows that a restart would not resume the training."),
    click.option("--on-divergence", type=click.Choice(ON_DIVERGENCE), default=_DEFAULTS.on_divergence,
                 show_default=True, help="What to do when the replicas' weights diverge."),
    click.option("--max-rollbacks", type=click.IntRange(min=0), metavar="N",
                 help="When the loss rises and stays high, go back to an earlier checkpoint and skip that data, up to "
                      "N times. Then save and fail.  [default: only report it]"),
    click.option("--save-every", metavar="INTERVAL",
                 help="Write a checkpoint at this interval: a duration (30m), training steps (500), or off.  "
                      "[default: 30m for titan and optimizer.steps, or what the script passes to on_save]"),
    click.option("--keep-saves", type=click.IntRange(min=0), metavar="N",
                 help="Delete all but the newest N checkpoints and the final one; 0 keeps all.  "
                      "[default: 2 for titan and optimizer.steps, or what the script passes to on_save, else all]"),
    click.option("--save-within", type=POSITIVE_DURATION,
                 help="Fixed time for the checkpoint before a stop or the time limit. The default is extended while "
                      "the ranks make progress."
                      f"  [default: {_DEFAULTS.save_within:g}]"),
    click.option("--save-signal", default="", metavar="SIGNAL",
                 help="Signal that makes your program save a checkpoint, such as SIGUSR1. Not needed with "
                      "slurm_ft.train.  [default: none]"),
    click.option("--preset", default="", metavar="NAME",
                 help="Resume a program that keeps its own checkpoints, such as megatron or nanogpt: see "
                      "`slurm-ft docs presets`."),
    click.option("--checkpoints", multiple=True, metavar="PATTERN",
                 help="The end of the path of the program's own checkpoints, such as `step_{step}`. Repeatable.  "
                      "[default: the preset's]"),
    click.option("--resume-args", metavar="ARGS",
                 help="Arguments to add once the run has a complete checkpoint, such as `--resume {checkpoint}`. "
                      "They go last, unless `{args}` says where your own arguments go.  "
                      "[default: the preset's]"),
    click.option("--rehearse", is_flag=True,
                 help="Restart once after the program's first checkpoint, and report whether it has resumed."),
    click.option("--hooks/--no-hooks", default=True, show_default=True,
                 help="Observe and protect the program from inside its ranks. Without hooks, slurm-ft only restarts "
                      "and requeues it, and serves its own calls of slurm_ft.train."),
    click.option("--adapters/--no-adapters", default=True, show_default=True,
                 help="Save and resume unmodified Trainer and Lightning scripts, and report their progress."),
    click.option("--pin-files/--no-pin-files", default=True, show_default=True,
                 help="Give restarts and requeues your script, modules and config files as the first attempt read "
                      "them. Otherwise they pick up your edits."),
    click.option("--jit-dir", type=click.Path(file_okay=False, writable=True), metavar="DIR",
                 help="Write just-in-time checkpoints to a subfolder of DIR, which all nodes must share.  "
                      "[default: the run folder]"),
    click.option("--requeue/--no-requeue", default=True, show_default=True,
                 help="Requeue the job and resume after its time limit, a preemption or the loss of nodes."),
    click.option("--max-requeues", type=click.IntRange(min=0), metavar="N",
                 help="Requeue the job at most N times.  [default: while the run makes progress]"),
    click.option("--zygote/--no-zygote", default=True, show_default=True,
                 help="Fork ranks from a process with preloaded imports, for faster restarts."),
    click.option("--standby", type=click.Choice(STANDBY), default="spares", show_default=True,
                 help="Which nodes keep a standby agent with preloaded imports, for faster failover."),
    click.option("--stage", metavar="DIR",
                 help="Copy the Python environment to the node-local directory DIR and start ranks from there."),
    click.option("--health-check", metavar="COMMAND",
                 help="Command that exits nonzero on an unhealthy node, such as `slurm-ft check`."),
    click.option("--on-event", metavar="COMMAND",
                 help="Command to run on important events, such as the end of the run. It receives JSON on stdin."),
    click.option("--gpu-cpus", metavar="LISTS",
                 help="Pin ranks to CPUs: one CPU list per GPU, such as `0-7 8-15`."),
    click.option("--keeper", type=click.Choice(list(KEEPER_MODES)),
                 help="Keep training state in memory that survives a rank's crash: the live tensors, snapshots, or "
                      "both. `snapshot` takes one at every step, unless DDP or torchft has other copies.  [default: on "
                      "demand for Trainer, Lightning and keep(), with snapshots that cost under 0.5% of the time]"),
    click.option("--copies", type=int, metavar="N",
                 help="Number of copies of each --keeper snapshot. 2 stores one in another node's memory.  "
                      "[default: 1 with --keeper, else 2]"),
    click.option("--state-transport", default="", metavar="TRANSPORT",
                 help="How a restarted replica fetches a peer's state: auto, tcp, fabric (libfabric) or "
                      "fabric:PROVIDER.  [default: auto]"),
    click.option("--state-interface", metavar="NAME",
                 help="Network interfaces for state transfers, in the syntax of NCCL_SOCKET_IFNAME, or `none` for the "
                      "route to the head node.  [default: those of GLOO_SOCKET_IFNAME, else the fastest]"),
    click.option("--compile-cache/--no-compile-cache", default=True, show_default=True,
                 help="Keep the caches of Inductor, Triton and MIOpen across restarts, nodes and jobs."),
    click.option("--image", metavar="IMAGE",
                 help="Run the ranks in this container image: a file or a URI such as docker://rocm/pytorch."),
    click.option("--bind", "binds", multiple=True, metavar="SRC[:DEST[:ro]]",
                 help="Bind-mount a directory into the container. Repeatable."),
    click.option("--container-runtime", metavar="NAME",
                 help=f"One of {', '.join(CONTAINER_RUNTIMES)}.  [default: detected on the nodes]"),
    click.option("--env", "environment", multiple=True, metavar="NAME=VALUE", help="Set an environment variable in "
                                                                                   "every rank. Repeatable."),
    click.option("--tail", default="", metavar="REPLICA[/RANK]",
                 help="Copy this rank's output to the job's log instead of the first rank's."),
    click.option("--verbose", "-v", is_flag=True, help=VERBOSE_HELP),
    click.option("--dry-run", is_flag=True, help=DRY_RUN_HELP),
    click.argument("command", nargs=-1, type=click.UNPROCESSED),
)  # fmt: skip
"""Adds the options that `make_spec` reads. Those that override a setting are None unless they are given."""


def make_spec(options: Mapping[str, Any], cluster: str, ranks_per_node: int) -> RunSpec:
    """Builds the RunSpec from the options, after `apply_launch_options`, and from the settings.

    Raises SpecError listing every problem.
    """
    preset = preset_of(options)
    options = _with_signal_of(preset, options)
    timeouts = given_timeouts(options)
    own = RunSpec(
        name=options["name"] or default_name(options["command"]),
        replica=_replica_spec(options, ranks_per_node, preset),
        replicas=options["replicas"],
        spares=options["spares"],
        cluster=cluster,
        policy=with_named_timeouts(_policy(options), timeouts),
        host=_host_spec(options),
        on_event=options["on_event"] or "",
        force_resume=options["force_resume"],
        layout=options["layout"],
    )
    given = _overridden_settings(options) + [SETTINGS[name].field for name in timeouts]
    if own.policy.is_shared:  # its jobs cannot stage, whatever the site prefers
        given.append("stage")
    spec = with_settings(own, common.current_settings(), os.environ, given)
    periodic_signal = bool(spec.policy.save_every) and _is_signal_harmless(options)
    binds = spec.replica.binds if spec.replica.image else ()
    replica = replace(spec.replica, periodic_signal=periodic_signal, binds=binds)
    return adapted_to_jobs(replace(spec, replica=replica).validate())


def _with_signal_of(preset: Preset, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the options with the preset's save signal, unless the user has passed `--save-signal`.

    The preset knows the program better than the job's `--signal` does.
    """
    is_users_choice = options["save_signal"] and not options.get("signal_is_warning")
    if is_users_choice or not preset.save_signal:
        return options
    return {**options, "save_signal": preset.save_signal, "signal_is_warning": False}


def _overridden_settings(options: Mapping[str, Any]) -> list[str]:
    """Returns the names of the settings that a given option replaces. None replaces a list."""
    names = [key.name for key in config.KEYS if key.kind != "texts"]
    return [name for name in names if options.get(name) is not None]


def _value(options: Mapping[str, Any], name: str, default: Any) -> Any:
    """Returns an option's value, which may be 0, or `default` if it is not given."""
    return default if options[name] is None else options[name]


def _rank_environment(options: Mapping[str, Any]) -> dict[str, str]:
    environment = parse_env_options(options["environment"])
    if options["state_transport"]:
        environment[env.STATE_TRANSPORT] = options["state_transport"]
    if options["state_interface"]:
        environment[env.STATE_INTERFACE] = options["state_interface"]
    return environment


def _on_demand_copies(options: Mapping[str, Any]) -> int:
    """Returns the copies of each snapshot if the program asks for a keeper, or 0 if it gets none."""
    if options["keeper"] == "off":
        return 0
    return 1 if options["copies"] == 1 else MAX_COPIES


def _replica_spec(options: Mapping[str, Any], ranks_per_node: int, preset: Preset) -> ReplicaSpec:
    return ReplicaSpec(
        command=tuple(options["command"]),
        hosts=options["nodes_per_replica"],
        ranks_per_host=ranks_per_node,
        environment=_rank_environment(options),
        zygote=options["zygote"],
        save_signal=_signal_name(options["save_signal"]),
        keeper=options["keeper"] or "off",
        standby=options["standby"],
        image=options["image"] or "",
        binds=tuple(options["binds"]),
        copies=_value(options, "copies", 1),
        compile_cache=options["compile_cache"],
        on_demand_copies=_on_demand_copies(options),
        adapters=options["adapters"],
        pin_files=options["pin_files"],
        preset=preset,
        hooks=options["hooks"],
        rehearse=options["rehearse"],
        jit_dir=os.path.abspath(os.path.expanduser(options["jit_dir"])) if options["jit_dir"] else "",
    )


def given_timeouts(options: Mapping[str, Any]) -> dict[str, float]:
    """Returns seconds by name, from options such as `--hang-after` and from `--timeout`, which overrides them."""
    named = {name: options[item.field] for name, item in SETTINGS.items() if options.get(item.field) is not None}
    return named | dict(map(parse_timeout, options["timeouts"]))


def _policy(options: Mapping[str, Any]) -> Policy:
    return Policy(
        min_replicas=options["min_replicas"],
        in_place=Budget(options["restarts_in_place"], _DEFAULTS.in_place.seconds),
        step=Budget(options["restarts_by_step"], _DEFAULTS.step.seconds),
        replace_slow=options["replace_slow"],
        on_divergence=options["on_divergence"],
        max_rollbacks=_value(options, "max_rollbacks", _DEFAULTS.max_rollbacks),
        save_every=options["save_every"] or "",
        keep_saves=_value(options, "keep_saves", _DEFAULTS.keep_saves),
        requeue=options["requeue"],
        max_requeues=_value(options, "max_requeues", _DEFAULTS.max_requeues),
        require_protection=options["require_protection"],
        replenish=options["replenish"],
        jobs=options["jobs"],
        varying_batch=options["varying_batch"],
    )


def _host_spec(options: Mapping[str, Any]) -> HostSpec:
    return HostSpec(
        gpu_cpus=options["gpu_cpus"] or "",
        srun_args=tuple(options.get("srun_args", ())),
        rank_cpus=options.get("rank_cpus", ""),
        srun_mpi=options.get("srun_mpi", ""),
        container_args=tuple(options.get("container_args", ())),
        health_check=options["health_check"] or "",
        container_runtime=options["container_runtime"] or "",
        stage=options["stage"] or "",
    )


def preset_of(options: Mapping[str, Any]) -> Preset:
    """Returns the preset that `--preset` names, or an empty one, with `--checkpoints` and `--resume-args` applied."""
    preset = Preset()
    if options["preset"]:
        configured = common.current_settings().presets
        preset = find_preset(options["preset"], {name: item.value for name, item in configured.items()})
    if options["checkpoints"]:
        preset = replace(preset, checkpoints=tuple(options["checkpoints"]))
    if options["resume_args"] is not None:
        preset = replace(preset, resume_args=options["resume_args"])
    return preset


def _is_signal_harmless(options: Mapping[str, Any]) -> bool:
    """Returns whether the program has a save signal after which it trains on.

    Programs exit after TERM, INT and the job's time limit warning, so these never request a periodic checkpoint.
    """
    is_fatal = _signal_name(options["save_signal"]) in ("", "SIGTERM", "SIGINT")
    return not is_fatal and not options.get("signal_is_warning")


def _signal_name(text: str) -> str:
    """Normalizes USR1, usr1 and SIGUSR1 to SIGUSR1."""
    name = text.upper()
    return f"SIG{name}" if name and not name.startswith("SIG") else name


def parse_env_options(items: Sequence[str]) -> dict[str, str]:
    """Parses NAME=VALUE options. Raises SpecError for a malformed one."""
    invalid = [item for item in items if "=" not in item or item.startswith("=")]
    if invalid:
        raise SpecError([(f"--env `{item}` has no `=`", "write --env NAME=VALUE") for item in invalid])
    return dict(item.split("=", 1) for item in items)


def default_name(command: Sequence[str]) -> str:
    """Derives a run name from the command's script, module or program."""
    if not command:
        return "run"
    command = main_program(command)
    if detect_launcher(command):
        command = strip_launcher(command) or command
    program = _program_of(split_program_flag(command))
    return folder_name(Path(program).stem.rpartition(".")[2])


def _program_of(command: Sequence[str]) -> str:
    """Returns the script or the module that a Python command runs, or else the command's executable."""
    index = program_index(command) if is_python(command[0]) else None
    if index is None:
        return command[0]
    names_module = command[index] == "-m" and index + 1 < len(command)
    return command[index + 1] if names_module else command[index]


def folder_name(text: str) -> str:
    """Replaces characters that are unsafe in a directory name."""
    name = re.sub(r"[^\w.-]", "-", text).strip("-")
    return name or "run"

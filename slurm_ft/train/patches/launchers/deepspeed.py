"""Intercepts the `deepspeed` command."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.launchers.launch import LOGS, NODES, UNSUPPORTED, Launch, LaunchedProcess, Start, is_enabled
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap

HANDLED = frozenset({
    "hostfile", "include", "exclude", "num_nodes", "num_gpus", "master_addr", "master_port", "node_rank", "module",
    "no_python", "no_local_rank", "no_ssh", "no_ssh_check", "ssh_port", "force_multi", "user_script", "user_args",
    "bind_cores_to_rank", "bind_core_list", "log_level", "quiet",
})  # fmt: skip
REASONS = {
    "enable_each_rank_log": LOGS,
    "launcher": "ranks get RANK, LOCAL_RANK and WORLD_SIZE",
    "venv_script": "source it before slurm-ft",
}


def patch_deepspeed(runner: ModuleType, start: Start) -> None:
    """Patches `deepspeed.launcher.runner`, whose main() would connect to the hostfile's nodes over ssh."""
    with applying("deepspeed"):

        @wrap("deepspeed", runner, "main")
        def main(original: Any, args: Any = None) -> Any:
            if not is_enabled():
                return original(args)
            return start(_describe_launch(runner, runner.parse_args(args)))


def _describe_launch(runner: ModuleType, args: Any) -> Launch:
    if args.autotuning:
        sys.exit("slurm-ft cannot run `deepspeed --autotuning`, which starts jobs itself: tune without slurm-ft first")
    accelerator = importlib.import_module("deepspeed.accelerator").get_accelerator()
    nodes, devices = _resources(runner, args, accelerator)
    is_multinode = nodes > 1 or args.force_multi
    is_remote = is_multinode and not getattr(args, "no_ssh", False)
    if is_remote:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.getcwd(), os.environ.get("PYTHONPATH")]))
        os.environ.update(read_env_files())
    # srun or mpirun would start the script directly, without --local_rank.
    is_direct = is_remote and args.launcher.lower() != "pdsh"

    def worker(environment: dict[str, str]) -> LaunchedProcess:
        local_rank = int(environment["LOCAL_RANK"])
        count = int(environment["LOCAL_WORLD_SIZE"])
        node = environment["GROUP_RANK"]
        node_count = environment["GROUP_WORLD_SIZE"]
        environment.update(CROSS_RANK=node, CROSS_SIZE=node_count, LOCAL_SIZE=str(count))
        if not is_direct and count == len(devices):
            environment.update(dict.fromkeys(_mask_variables(accelerator), ",".join(map(str, devices))))
        prefix = ()
        if getattr(args, "bind_cores_to_rank", False):
            numactl = importlib.import_module("deepspeed.utils").get_numactl_cmd
            cores, prefix = numactl(args.bind_core_list, count, local_rank)
            environment["OMP_NUM_THREADS"] = str(cores)
        argv = [*_interpreter(args), args.user_script]
        if not args.no_local_rank and not is_direct:
            argv.append(f"--local_rank={local_rank}")
        return LaunchedProcess([*argv, *args.user_args], environment, prefix)

    return Launch("deepspeed", len(devices), (nodes, nodes), worker, _ignored_options(runner, args))


def _interpreter(args: Any) -> list[str]:
    if args.no_python:
        return []
    if args.module:
        return [sys.executable, "-u", "-m"]
    return [sys.executable, "-u"]


def _ignored_options(runner: ModuleType, args: Any) -> list[str]:
    """Returns the given options that have no effect."""
    defaults = vars(runner.parse_args([args.user_script]))
    changed = [name for name, value in vars(args).items() if value != defaults[name] and name not in HANDLED]
    ignored = [f"--{name} ({REASONS.get(name, UNSUPPORTED)})" for name in changed]
    if os.path.isfile(args.hostfile):
        ignored += [f"the node names in --{name} ({NODES})" for name in ("include", "exclude") if getattr(args, name)]
    return ignored


def _mask_variables(accelerator: Any) -> list[str]:
    """Returns the variables that select the visible devices."""
    if hasattr(accelerator, "visible_devices_envs"):
        return list(accelerator.visible_devices_envs())
    return ["CUDA_VISIBLE_DEVICES"]


def _resources(runner: ModuleType, args: Any, accelerator: Any) -> tuple[int, Sequence[object]]:
    """Returns the number of nodes and the devices on each."""
    slots = runner.fetch_hostfile(args.hostfile)
    if not slots:
        mask = os.environ.get(_mask_variables(accelerator)[0], "")
        selects_devices = args.include or args.exclude or args.num_gpus > 0
        if mask and not selects_devices:
            return max(1, args.num_nodes), mask.split(",")
        os.environ.pop(_mask_variables(accelerator)[0], None)  # the options select among all devices
        slots = {"localhost": accelerator.device_count()}
    selected = list(runner.parse_inclusion_exclusion(slots, args.include, args.exclude).values())
    nodes = args.num_nodes if args.num_nodes > 0 else len(selected)
    if args.num_gpus > 0:
        return nodes, range(args.num_gpus)
    if len({tuple(devices) for devices in selected[:nodes]}) != 1:
        sys.exit("slurm-ft needs the same GPUs on every node: change deepspeed's --hostfile, --include or --exclude")
    return nodes, selected[0]


def read_env_files() -> dict[str, str]:
    """Returns the variables in `.deepspeed_env`, which DeepSpeed exports to other nodes."""
    variables = {}
    for directory in (os.path.expanduser("~"), os.curdir):
        path = os.path.join(directory, os.environ.get("DS_ENV_FILE", ".deepspeed_env"))
        if not os.path.isfile(path):
            continue
        with open(path, encoding="utf-8") as file:
            for line in file:
                name, equals, value = line.partition("=")
                if equals and name.strip().isidentifier():
                    variables[name.strip()] = os.path.expandvars(value.strip().strip("\"'"))
    return variables

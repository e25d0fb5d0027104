"""Intercepts torchrun, accelerate and deepspeed after they have parsed their options and before they start processes.

Each patch describes what the launcher was about to start on this node as a `Launch`, and passes it to a callback.
"""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from types import ModuleType
from typing import Any, NamedTuple

from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


class LaunchedProcess(NamedTuple):
    """One process of a launcher. `prefix` goes before `argv`, such as a numactl command."""

    argv: Sequence[str]
    environment: Mapping[str, str]
    prefix: Sequence[str] = ()


class Launch(NamedTuple):
    """What a launcher starts on one node.

    Attributes:
        name: The launcher's command.
        processes: The number of processes per node.
        nodes: The smallest and the largest number of nodes that it was asked for.
        worker: Returns a process, given an environment with torchrun's variables for that rank.
        ignored: The options that have no effect under slurm-ft, each with an explanation.
    """

    name: str
    processes: int
    nodes: tuple[int, int]
    worker: Callable[[dict[str, str]], LaunchedProcess]
    ignored: Sequence[str] = ()


Start = Callable[[Launch], None]
"""Runs a launch, and returns if all its processes succeed."""

LOGS = "each rank's output is in the run folder"
NODES = "slurm-ft chooses the nodes"
UNSUPPORTED = "not supported"

_accelerate_ignored: list[str] | None = None
"""Set when `accelerate launch` is about to call torchrun in this process."""


def _enabled() -> bool:
    """Returns False inside a training process, where a launcher is the program's own business."""
    return "SLURM_FT_TASK" in os.environ


# --- torchrun and torch.distributed.launch ---------------------------------------------------------------------------

TORCHRUN_HANDLED = frozenset({
    "min_nodes", "max_nodes", "nproc_per_node", "run_id", "role", "rdzv_endpoint", "rdzv_backend", "rdzv_configs",
    "rdzv_timeout", "local_addr", "monitor_interval", "logs_specs", "numa_options", "virtual_local_rank",
})  # fmt: skip
"""The fields of LaunchConfig that are applied, or that the replica's rendezvous replaces."""
TORCHRUN_REASONS = {
    "max_restarts": "use --restarts-in-place",
    **dict.fromkeys(("log_dir", "redirects", "tee", "local_ranks_filter", "logs_specs"), LOGS),
}


def patch_torchrun(api: ModuleType, start: Start) -> None:
    """Patches `torch.distributed.launcher.api`."""
    with applying("torchrun"):

        @wrap("torchrun", api, "launch_agent")
        def launch_agent(original: Any, config: Any, entrypoint: Any, args: Any, *more: Any, **named: Any) -> Any:
            runs_path = getattr(entrypoint, "__name__", "") == "run_script_path"  # torchrun's --run-path
            runs_program = runs_path or isinstance(entrypoint, str)  # and not a function
            if not _enabled() or not runs_program:
                return original(config, entrypoint, args, *more, **named)
            executable = sys.executable if runs_path else entrypoint
            argv = [executable, *map(str, args)]
            name = "torchrun" if _accelerate_ignored is None else "accelerate"
            nodes = (config.min_nodes, config.max_nodes)
            ignored = _torchrun_ignored(config)
            start(Launch(name, config.nproc_per_node, nodes, lambda env: _torchrun_worker(config, argv, env), ignored))
            return {}


def _torchrun_ignored(config: Any) -> list[str]:
    """Returns the given options that have no effect. It compares with the defaults, to cover a newer torch too."""
    defaults = {**vars(type(config)(1, 1, 1)), "max_restarts": 0}
    changed = [name for name, value in vars(config).items() if value and value != defaults.get(name)]
    changed = [name for name in changed if name not in TORCHRUN_HANDLED]
    logs = getattr(config, "logs_specs", None)
    if logs is not None:
        changed += _changed_log_options(logs)
    named = [f"--{name.replace('_', '-')} ({TORCHRUN_REASONS.get(name, UNSUPPORTED)})" for name in changed]
    return [*named, *(_accelerate_ignored or ())]


def _changed_log_options(logs: Any) -> list[str]:
    changed = [name for name in ("redirects", "tee", "local_ranks_filter") if getattr(logs, f"_{name}", None)]
    if type(logs).__name__ != "DefaultLogsSpecs":
        changed.append("logs_specs")
    elif not os.path.basename(logs.root_log_dir).startswith("torchelastic_"):
        changed.append("log_dir")
    return changed


def _torchrun_worker(config: Any, argv: Sequence[str], environment: dict[str, str]) -> LaunchedProcess:
    """Returns the process that torchrun would start as the rank that `environment` describes."""
    local_rank = int(environment["LOCAL_RANK"])
    environment["ROLE_NAME"] = config.role
    environment.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
    environment.setdefault("TORCHELASTIC_RUN_ID", "none")
    if config.run_id not in ("", "none") and config.rdzv_endpoint != "localhost:0":  # else it is random on each node
        environment["TORCHELASTIC_RUN_ID"] = config.run_id
    if hasattr(config, "signals_to_handle"):
        environment["TORCHELASTIC_SIGNALS_TO_HANDLE"] = config.signals_to_handle
    if getattr(config, "virtual_local_rank", False):
        mask = environment.get("CUDA_VISIBLE_DEVICES")
        device = str(local_rank) if mask is None else mask.split(",")[local_rank].strip()
        environment.update(LOCAL_RANK="0", CUDA_VISIBLE_DEVICES=device)
    prefix = ()
    if getattr(config, "numa_options", None):
        binding = importlib.import_module("torch.numa.binding")
        name = "maybe_wrap_command_args_with_numa_binding"
        bind = getattr(binding, name, None) or getattr(binding, f"_{name}")
        prefix = bind((), gpu_index=local_rank, numa_options=config.numa_options)
    return LaunchedProcess([arg.replace("${local_rank}", str(local_rank)) for arg in argv], environment, prefix)


# --- accelerate launch -----------------------------------------------------------------------------------------------


def patch_accelerate(utils: ModuleType, start: Start) -> None:
    """Patches `accelerate.utils.launch`. accelerate computes the environment itself, and then mostly calls torchrun."""
    with applying("accelerate"):

        @wrap("accelerate", utils, "prepare_multi_gpu_env")
        def multi_gpu(original: Any, args: Any) -> Any:
            if _enabled():
                _skip_rendezvous(args)
            return original(args)

        @wrap("accelerate", utils, "prepare_deepspeed_cmd_env")
        def deepspeed(original: Any, args: Any) -> Any:
            if _enabled():
                _run_deepspeed_with_torchrun(args)
            return original(args)

        @wrap("accelerate", utils, "prepare_simple_launcher_cmd_env")
        def simple(original: Any, args: Any) -> Any:
            if not _enabled():
                return original(args)
            start(_simple_launch(original, args))
            sys.exit(0)


def _run_deepspeed_with_torchrun(args: Any) -> None:
    """Changes accelerate's arguments so that it calls torchrun, and imitates the launcher that they had asked for."""
    filters = ("deepspeed_inclusion_filter", "deepspeed_exclusion_filter")
    _skip_rendezvous(args, [f"--{name} ({NODES})" for name in filters if getattr(args, name, None)])
    if args.num_machines > 1:
        if args.deepspeed_multinode_launcher == "nossh":
            args.training_script_args = ["--local_rank=${local_rank}", *args.training_script_args]
        elif args.deepspeed_multinode_launcher != "standard":
            os.environ.update({**_deepspeed_env_files(), **os.environ})
    args.deepspeed_multinode_launcher = "standard"  # torchrun instead of pdsh or MPI


def _simple_launch(prepare: Callable[[Any], Any], args: Any) -> Launch:
    """Returns the launch of a single process, or of mpirun. `prepare` is accelerate's function for those cases."""
    _skip_rendezvous(args)
    uses_mpi = bool(getattr(args, "mpirun_hostfile", None))
    args.mpirun_hostfile = None
    argv, variables = prepare(args)
    os.environ.update(variables)

    def worker(environment: dict[str, str]) -> LaunchedProcess:
        if environment["WORLD_SIZE"] == "1":
            del environment["LOCAL_RANK"]  # accelerate would switch to a distributed mode
        return LaunchedProcess(argv, environment)

    nodes = (args.num_machines, args.num_machines)
    if not uses_mpi:
        return Launch("accelerate", 1, nodes, worker, ignored=[])
    processes = max(1, (args.num_processes or 1) // args.num_machines)
    ignored = ["--mpirun_hostfile (ranks get torchrun's variables instead of MPI's)"]
    return Launch("accelerate", processes, nodes, worker, ignored)


def _skip_rendezvous(args: Any, ignored: Sequence[str] = ()) -> None:
    """Sets placeholders that pass accelerate's checks. The ranks get the replica's values."""
    global _accelerate_ignored
    _accelerate_ignored = list(ignored)
    args.machine_rank = 0
    args.main_process_ip = "127.0.0.1"
    args.main_process_port = 0


# --- deepspeed -------------------------------------------------------------------------------------------------------

DEEPSPEED_HANDLED = frozenset({
    "hostfile", "include", "exclude", "num_nodes", "num_gpus", "master_addr", "master_port", "node_rank", "module",
    "no_python", "no_local_rank", "no_ssh", "no_ssh_check", "ssh_port", "force_multi", "user_script", "user_args",
    "bind_cores_to_rank", "bind_core_list", "log_level", "quiet",
})  # fmt: skip
DEEPSPEED_REASONS = {
    "enable_each_rank_log": LOGS,
    "launcher": "ranks get RANK, LOCAL_RANK and WORLD_SIZE",
    "venv_script": "source it before slurm-ft",
}


def patch_deepspeed(runner: ModuleType, start: Start) -> None:
    """Patches `deepspeed.launcher.runner`, whose main() would connect to the hostfile's nodes over ssh."""
    with applying("deepspeed"):

        @wrap("deepspeed", runner, "main")
        def main(original: Any, args: Any = None) -> Any:
            if not _enabled():
                return original(args)
            return start(_deepspeed_launch(runner, runner.parse_args(args)))


def _deepspeed_launch(runner: ModuleType, args: Any) -> Launch:
    if args.autotuning:
        sys.exit("slurm-ft cannot run `deepspeed --autotuning`, which starts jobs itself: tune without slurm-ft first")
    accelerator = importlib.import_module("deepspeed.accelerator").get_accelerator()
    nodes, devices = _deepspeed_resources(runner, args, accelerator)
    is_multinode = nodes > 1 or args.force_multi
    is_remote = is_multinode and not getattr(args, "no_ssh", False)
    if is_remote:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [os.getcwd(), os.environ.get("PYTHONPATH")]))
        os.environ.update(_deepspeed_env_files())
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
        argv = [*_deepspeed_interpreter(args), args.user_script]
        if not args.no_local_rank and not is_direct:
            argv.append(f"--local_rank={local_rank}")
        return LaunchedProcess([*argv, *args.user_args], environment, prefix)

    return Launch("deepspeed", len(devices), (nodes, nodes), worker, _deepspeed_ignored(runner, args))


def _deepspeed_interpreter(args: Any) -> list[str]:
    if args.no_python:
        return []
    if args.module:
        return [sys.executable, "-u", "-m"]
    return [sys.executable, "-u"]


def _deepspeed_ignored(runner: ModuleType, args: Any) -> list[str]:
    """Returns the given options that have no effect."""
    defaults = vars(runner.parse_args([args.user_script]))
    changed = [name for name, value in vars(args).items() if value != defaults[name] and name not in DEEPSPEED_HANDLED]
    ignored = [f"--{name} ({DEEPSPEED_REASONS.get(name, UNSUPPORTED)})" for name in changed]
    if os.path.isfile(args.hostfile):
        ignored += [f"the node names in --{name} ({NODES})" for name in ("include", "exclude") if getattr(args, name)]
    return ignored


def _mask_variables(accelerator: Any) -> list[str]:
    """Returns the variables that select the visible devices."""
    if hasattr(accelerator, "visible_devices_envs"):
        return list(accelerator.visible_devices_envs())
    return ["CUDA_VISIBLE_DEVICES"]


def _deepspeed_resources(runner: ModuleType, args: Any, accelerator: Any) -> tuple[int, Sequence[object]]:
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


def _deepspeed_env_files() -> dict[str, str]:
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

"""Intercepts `accelerate launch`, which computes the environment itself, and then mostly calls torchrun."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from types import ModuleType
from typing import Any

from slurm_ft.train.patches.launchers.deepspeed import read_env_files
from slurm_ft.train.patches.launchers.launch import NODES, Launch, LaunchedProcess, Start, is_enabled
from slurm_ft.train.patches.launchers.torchrun import expect_call_by_accelerate
from slurm_ft.train.patches.registry import applying
from slurm_ft.train.patches.wrapping import wrap


def patch_accelerate(utils: ModuleType, start: Start) -> None:
    """Patches `accelerate.utils.launch`."""
    with applying("accelerate"):

        @wrap("accelerate", utils, "prepare_multi_gpu_env")
        def multi_gpu(original: Any, args: Any) -> Any:
            if is_enabled():
                _skip_rendezvous(args)
            return original(args)

        @wrap("accelerate", utils, "prepare_deepspeed_cmd_env")
        def deepspeed(original: Any, args: Any) -> Any:
            if is_enabled():
                _run_deepspeed_with_torchrun(args)
            return original(args)

        @wrap("accelerate", utils, "prepare_simple_launcher_cmd_env")
        def simple(original: Any, args: Any) -> Any:
            if not is_enabled():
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
            os.environ.update({**read_env_files(), **os.environ})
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
    expect_call_by_accelerate(ignored)
    args.machine_rank = 0
    args.main_process_ip = "127.0.0.1"
    args.main_process_port = 0

"""Chooses the modules that the zygote imports before it forks ranks."""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from slurm_ft import optional
from slurm_ft.agent.zygote.import_scan import ImportScan
from slurm_ft.node.rank_command import needs_launcher_hook, program_index, split_program_flag
from slurm_ft.train.preload.packages import BASE_PACKAGES, FRAMEWORKS, IMPORT_FIRST

log = logging.getLogger(__name__)

DYNAMO_MODULE = "torch._dynamo"
"""torch imports this lazily at the first optimizer step, which takes as long as importing torch itself."""

REPLICATED_MODULE = "slurm_ft.train.replicas.optimizer.replicated"
KEEP_MODULE = "slurm_ft.train.kept"
LOCAL_SGD_MODULE = "slurm_ft.train.local_sgd"
DDP_HOOKS_MODULE = "torch.distributed.algorithms.ddp_comm_hooks"
TRAINER_MODULES = (DDP_HOOKS_MODULE, "torchdata.stateful_dataloader", "slurm_ft.train.single_replica.adapters.trainer")
LIGHTNING_MODULES = (DDP_HOOKS_MODULE, "slurm_ft.train.single_replica.adapters.lightning")
BOOTSTRAP_MODULES = ("slurm_ft.train.hooks", "slurm_ft.util.storage", "slurm_ft.train.world.start")

GPU_DEVICES = ("/dev/kfd", "/dev/nvidiactl")


def host_has_gpu() -> bool:
    return any(Path(device).exists() for device in GPU_DEVICES)


def modules_to_preload(
    command: Sequence[str], environ: Mapping[str, str] = os.environ, may_keep: bool = False
) -> tuple[str, ...]:
    """Returns the steps for the zygote of a command (see preloader.py), or () if a zygote would not help."""
    if command[0] == "titan":
        return _titan_modules(may_keep)
    with warnings.catch_warnings(action="ignore"):  # the program's syntax warnings belong in its own log
        scan = None if needs_launcher_hook(command) else scan_program(split_program_flag(command), environ)
    if scan is None:
        return ()
    if scan.skipped:
        packages = ", ".join(sorted(scan.skipped))
        log.warning("not preloading %s, because %s must run first: restarts will be slower", packages, scan.stopped_at)
    if not scan.packages & (BASE_PACKAGES | FRAMEWORKS):
        return ()
    return (*scan.steps, *_implied_modules(scan))


def _titan_modules(may_keep: bool) -> tuple[str, ...]:
    from slurm_ft.train import titan

    modules = list(titan.PRELOAD)
    if may_keep:
        modules.insert(modules.index("datasets"), KEEP_MODULE)  # before the packages that may be unsafe to fork
    return tuple(modules)


def mesh_worker_steps(modules: Sequence[str], client_path: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Returns the steps for the zygote of a mesh. `client_path` is the client's `search_path.describe()`."""
    # The client's modules come last, so that they cannot replace those that the worker itself imports.
    user_steps = (json.dumps(client_path), *modules) if modules else ()
    return ("slurm_ft.mesh.worker", *user_steps)


def scan_program(command: Sequence[str], environ: Mapping[str, str]) -> ImportScan | None:
    """Reads the source of a Python command line. Returns None if it has no script or module."""
    index = program_index(command)
    if index is None or command[index] == "-c" or list(command[index:]) == ["-m"]:
        return None
    program = command[index]
    home = os.getcwd() if program == "-m" else os.path.dirname(os.path.realpath(program))
    path = [home, *(os.path.abspath(entry) for entry in environ.get("PYTHONPATH", "").split(":") if entry)]
    python = shutil.which(command[0], path=environ.get("PATH")) or ""
    scan = ImportScan(path, same_python=Path(python).absolute().parent == Path(sys.executable).parent)
    if program == "-m":
        scan.scan_main_module(command[index + 1])
    else:
        scan.scan_script(os.path.abspath(program))
    return scan


def _implied_modules(scan: ImportScan) -> Iterator[str]:
    """Yields the slow modules that torch, the frameworks and the bootstrap import before the first update."""
    if not scan.packages & {"torch", "torchft", *FRAMEWORKS}:
        return
    if any(name.partition(".")[0] in IMPORT_FIRST for name in scan.names):
        return
    if own := [name for name in scan.names if name.startswith("slurm_ft.train")]:
        # `keep` imports DTensor, and ReplicatedOptimizer also imports torchft. Both are slow.
        if any("ReplicatedOptimizer" in name for name in own):
            yield REPLICATED_MODULE
        elif optional.SINGLE_REPLICA.is_present():
            yield KEEP_MODULE
    if "torchft" in scan.packages:  # the bootstrap imports these modules to patch torchft
        local_sgd = any(name.startswith("torchft.local_sgd") for name in scan.names)
        yield LOCAL_SGD_MODULE if local_sgd else "slurm_ft.train.ft"
    yield DYNAMO_MODULE
    if any(re.fullmatch(r"(transformers|trl)\b.*[Tt]rainer", step) for step in scan.steps):
        yield from TRAINER_MODULES
    if scan.packages & {"lightning", "pytorch_lightning"}:
        yield from LIGHTNING_MODULES
    yield from BOOTSTRAP_MODULES

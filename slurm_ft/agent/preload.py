"""Chooses the modules that the zygote imports before it forks ranks."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from pathlib import Path

from slurm_ft.rank_command import needs_launcher_hook, program_index
from slurm_ft.train import titan

FORK_SAFE_PACKAGES = frozenset({"torch", "torchft", "numpy", "datasets", "tokenizers"})
DYNAMO_MODULE = "torch._dynamo"
"""torch imports this lazily at the first optimizer step, which takes as long as importing torch itself."""

REPLICATED_MODULE = "slurm_ft.train.replicated"
LOCAL_SGD_MODULE = "slurm_ft.train.local_sgd"

GPU_DEVICES = ("/dev/kfd", "/dev/nvidiactl")


def host_has_gpu() -> bool:
    return any(Path(device).exists() for device in GPU_DEVICES)


def modules_to_preload(command: Sequence[str], gpu: bool) -> tuple[str, ...]:
    """Returns the modules to preload for a command, or () if a zygote would not help.

    For a script, these are its top-level imports that are known to be slow and fork-safe.
    """
    if command[0] == "titan":
        return titan.PRELOAD if gpu else titan.PRELOAD_WITHOUT_GPU
    index = None if needs_launcher_hook(command) else program_index(command)
    if index is None or command[index].startswith("-"):
        return ()
    try:
        source = Path(command[index]).read_bytes()
        tree = ast.parse(source)
    except (OSError, SyntaxError, ValueError):
        return ()  # the rank reports the error when it runs the script
    imported = list(_imports(tree.body))
    modules = [name for name in imported if name.partition(".")[0] in FORK_SAFE_PACKAGES]
    packages = {name.partition(".")[0] for name in modules}
    if any(name.startswith("slurm_ft.train") for name in imported) and "torch" in modules:
        # `keep` imports DTensor, and ReplicatedOptimizer also imports torchft. Both are slow.
        modules.append(REPLICATED_MODULE if b"ReplicatedOptimizer" in source else "slurm_ft.train.kept")
    if "torchft" in packages:  # the bootstrap imports these modules to patch torchft
        modules.append(LOCAL_SGD_MODULE if "torchft.local_sgd" in modules else "slurm_ft.train.ft")
    if packages & {"torch", "torchft"}:
        modules.append(DYNAMO_MODULE)
    return tuple(dict.fromkeys(modules))


def _imports(body: Sequence[ast.stmt]) -> Iterator[str]:
    for statement in body:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
            yield statement.module
        elif isinstance(statement, ast.Try):
            yield from _imports(statement.body)

from __future__ import annotations

import ast
from collections.abc import Iterator, Sequence
from pathlib import Path

from slurm_ft.rank_command import is_python, program_index
from slurm_ft.train import titan

FORK_SAFE_PACKAGES = frozenset({"torch", "torchft", "numpy", "datasets", "tokenizers"})
DYNAMO_MODULE = "torch._dynamo"
"""Imported by torch itself at the first optimizer step, where it costs as much again."""

REPLICATED_MODULE = "slurm_ft.train.replicated"
LOCAL_SGD_MODULE = "slurm_ft.train.local_sgd"

GPU_DEVICES = ("/dev/kfd", "/dev/nvidiactl")


def host_has_gpu() -> bool:
    return any(Path(device).exists() for device in GPU_DEVICES)


def modules_to_preload(command: Sequence[str], gpu: bool) -> tuple[str, ...]:
    """The modules to import ahead for this command; none means that it has no use for a zygote. Of a script, what it
    imports at its top level counts, as far as it is known to be slow and safe to import before a fork."""
    if command[0] == "titan":
        return titan.PRELOAD if gpu else titan.PRELOAD_WITHOUT_GPU
    index = program_index(command) if is_python(command[0]) else None
    if index is None or command[index].startswith("-"):
        return ()
    try:
        source = Path(command[index]).read_bytes()
        tree = ast.parse(source)
    except (OSError, SyntaxError, ValueError):
        return ()  # the rank will say what is wrong with it
    imported = list(_imports(tree.body))
    found = [name for name in imported if name.partition(".")[0] in FORK_SAFE_PACKAGES]
    packages = {name.partition(".")[0] for name in found}
    if any(name.startswith("slurm_ft.train") for name in imported) and "torch" in found:
        # Behind `keep` stands torch's DTensor, which is slow too, and behind the optimizer also torchft.
        found.append(REPLICATED_MODULE if b"ReplicatedOptimizer" in source else "slurm_ft.train.kept")
    if "torchft" in packages:  # the bootstrap imports these after it, to mend it
        found.append(LOCAL_SGD_MODULE if "torchft.local_sgd" in found else "slurm_ft.train.ft")
    if packages & {"torch", "torchft"}:
        found.append(DYNAMO_MODULE)
    return tuple(dict.fromkeys(found))


def _imports(body: Sequence[ast.stmt]) -> Iterator[str]:
    for statement in body:
        if isinstance(statement, ast.Import):
            yield from (alias.name for alias in statement.names)
        elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
            yield statement.module
        elif isinstance(statement, ast.Try):
            yield from _imports(statement.body)

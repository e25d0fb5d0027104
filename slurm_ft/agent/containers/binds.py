"""Chooses the host paths to bind-mount into a container."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import slurm_ft
from slurm_ft.core.spec import RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import is_python, program_index
from slurm_ft.util import lookup

DEVICES = {"rocm": ("/dev/kfd", "/dev/dri"), "cuda": ("nvidia.com/gpu=all",)}
"""Podman's `--device` values for each GPU platform: device files for AMD, a Container Device Interface name for
NVIDIA."""


class Bind(NamedTuple):
    """A bind mount of the host path `source` at `target` in the container."""

    source: str
    target: str
    read_only: bool = False

    @classmethod
    def parse(cls, text: str) -> Bind:
        """Parses SRC[:DEST[:ro|rw]], which the run spec has already validated."""
        source, *rest = text.split(":")
        return cls(source, rest[0] if rest else source, rest[1:] == ["ro"])

    def __str__(self) -> str:
        mode = ":ro" if self.read_only else ""
        return f"{self.source}:{self.target}{mode}"


def collect_binds(spec: RunSpec, root: Path, cwd: Path, scratch: str = "") -> list[Bind]:
    """Returns the default bind mounts, followed by the user's.

    The defaults keep their host paths: the run folder, the working directory, the script's directory, the scratch
    directory, `--jit-dir`, /tmp (for the keeper's socket) and the slurm_ft package.
    """
    candidates = [Path("/tmp"), root, cwd]
    if script := _find_script(spec.replica.command, cwd):
        candidates.append(script.parent)
    for directory in (scratch, spec.replica.jit_dir):
        if directory:
            candidates.append(Path(directory))

    user_binds = [Bind.parse(text) for text in spec.replica.binds]
    taken = {"/", *(bind.target for bind in user_binds)}
    existing = [os.path.normpath(path) for path in candidates if lookup.exists(path)]
    defaults = [path for path in dict.fromkeys(existing) if path not in taken]
    binds = [Bind(path, path) for path in defaults if not _is_nested(path, defaults)]
    package = os.path.dirname(os.path.abspath(slurm_ft.__file__))
    return [*binds, Bind(package, package, read_only=True), *user_binds]


def _find_script(command: Sequence[str], cwd: Path) -> Path | None:
    """Returns the file that a command runs: the script of a Python command, or else its executable."""
    if not command:
        return None
    index = program_index(command) if is_python(command[0]) else 0
    if index is None:
        return None
    script = cwd / command[index]
    return script if lookup.is_file(script) else None


def _is_nested(path: str, others: Sequence[str]) -> bool:
    """Returns whether `path` is strictly inside one of `others`."""
    return any(path != other and Path(path).is_relative_to(other) for other in others)


def check_sources(binds: Sequence[Bind]) -> None:
    """Raises UsageError if the source of a bind mount does not exist."""
    for bind in binds:
        if not lookup.exists(Path(bind.source)):
            raise UsageError(f"bind source `{bind.source}` does not exist on this node")

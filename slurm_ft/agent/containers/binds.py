"""Chooses the host paths to bind-mount into a container."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import slurm_ft
from slurm_ft.core.spec import RunSpec
from slurm_ft.node.rank_command import is_python, program_index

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
        return f"{self.source}:{self.target}" + ":ro" * self.read_only


def collect_binds(spec: RunSpec, root: Path, cwd: Path, scratch: str = "") -> list[Bind]:
    """Returns the default bind mounts, followed by the user's.

    The defaults keep their host paths: the run folder, the working directory, the script's directory, the scratch
    directory, `--jit-dir`, /tmp (for the keeper's socket) and the slurm_ft package.
    """
    command = spec.replica.command
    index = program_index(command) if command and is_python(command[0]) else 0
    script = cwd / command[index] if index is not None and command else cwd / "none"
    candidates = [Path("/tmp"), root, cwd, *([script.parent] if script.is_file() else []), Path(scratch or root)]
    candidates.append(Path(spec.replica.jit_dir or root))
    user_binds = [Bind.parse(text) for text in spec.replica.binds]
    taken = {"/", *(bind.target for bind in user_binds)}
    defaults = [os.path.normpath(path) for path in candidates if path.exists() and os.path.normpath(path) not in taken]
    binds = [Bind(path, path) for path in dict.fromkeys(defaults) if not _is_nested(path, defaults)]
    package = os.path.dirname(os.path.abspath(slurm_ft.__file__))
    return [*binds, Bind(package, package, True), *user_binds]


def _is_nested(path: str, others: Sequence[str]) -> bool:
    """Returns whether `path` is strictly inside one of `others`."""
    return any(path != other and Path(path).is_relative_to(other) for other in others)


def check_sources(binds: Sequence[Bind]) -> str:
    """Returns an error message for the first bind source that does not exist, or ''."""
    missing = [bind.source for bind in binds if not Path(bind.source).exists()]
    return f"bind source `{missing[0]}` does not exist on this node" if missing else ""

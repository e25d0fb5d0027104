"""What a container has of its host."""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import slurm_ft
from slurm_ft.core.spec import RunSpec
from slurm_ft.rank_command import is_python, program_index

DEVICES = {"rocm": ("/dev/kfd", "/dev/dri"), "cuda": ("nvidia.com/gpu=all",)}
"""The GPUs of each platform as Podman takes them: AMD's devices, and NVIDIA's by the Container Device Interface."""


class Bind(NamedTuple):
    """A file or folder of the host's, and where it is in the container."""

    source: str
    target: str
    read_only: bool = False

    @classmethod
    def parse(cls, text: str) -> Bind:
        """SRC[:DEST[:ro|rw]], as all runtimes write it (core/spec.py has looked at it)."""
        source, *rest = text.split(":")
        return cls(source, rest[0] if rest else source, rest[1:] == ["ro"])

    def __str__(self) -> str:
        return f"{self.source}:{self.target}" + ":ro" * self.read_only


def collect_binds(spec: RunSpec, root: Path, folder: Path, scratch: str = "") -> list[Bind]:
    """What the container has of the host, at the same path: the run folder, the working folder, that of the script, the
    site's scratch folder, /tmp (the keeper's socket is there) and slurm_ft; then what the user names."""
    command = spec.replica.command
    index = program_index(command) if command and is_python(command[0]) else 0
    script = folder / command[index] if index is not None and command else folder / "none"
    places = [Path("/tmp"), root, folder, *([script.parent] if script.is_file() else []), Path(scratch or root)]
    named = [Bind.parse(text) for text in spec.replica.binds]
    taken = {"/", *(bind.target for bind in named)}
    wanted = [os.path.normpath(place) for place in places if place.exists() and os.path.normpath(place) not in taken]
    binds = [Bind(place, place) for place in dict.fromkeys(wanted) if not _is_nested(place, wanted)]
    package = os.path.dirname(os.path.abspath(slurm_ft.__file__))
    return [*binds, Bind(package, package, True), *named]


def _is_nested(place: str, others: Sequence[str]) -> bool:
    """Is this place in one of the others?"""
    return any(place != other and Path(place).is_relative_to(other) for other in others)


def check_sources(binds: Sequence[Bind]) -> str:
    """The first of these that this host has not, in words."""
    return next((f"this host has no `{bind.source}` to bind" for bind in binds if not Path(bind.source).exists()), "")

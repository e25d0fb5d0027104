"""Locates the staged copy of the Python environment on a node, and redirects commands to it.

The copy mirrors absolute paths: `/home/me/env/bin/python` becomes `COPY/home/me/env/bin/python`. A process can
therefore derive the staged path from the shared one, and fall back to the shared file if there is no copy.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import env
from slurm_ft.settings import config

FOLDERS = "folders.json"
"""The file in each staged copy that lists the directories it contains."""

START_SCRIPT = f'export {env.COPY}="$0"; python="$0$1"; [ -x "$python" ] || python="$1"; shift; exec "$python" "$@"'
"""A shell script that runs the staged Python if it exists, otherwise the shared one. `$0` is the staging directory,
and the arguments are the Python command line."""

SEARCH_PATH_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")


def staging_dir(run: str | Path, stage: str, environ: Mapping[str, str]) -> str:
    """Returns the run's staging directory, which is the same on all nodes, or '' if `stage` is empty. Expands ~ and
    $NAME in `stage`."""
    if not stage:
        return ""
    key = hashlib.sha256(os.fsencode(os.path.abspath(run))).hexdigest()[:16]
    return f"{config.expand_path(stage, environ).rstrip('/')}/slurm-ft-{os.getuid()}/python-{key}"


def broadcast_path(copy: str, nonce: str) -> str:
    """Returns the path that sbcast writes the archive to. `nonce` must be unguessable, so that another user cannot
    plant a symlink there."""
    return f"{Path(copy).parent}-{nonce}.tar"


def start_argv(copy: str, argv: Sequence[str]) -> list[str]:
    """Wraps a Python command line so that it runs from the staged copy on nodes that have one."""
    return ["/bin/sh", "-c", START_SCRIPT, copy, *argv] if copy else list(argv)


@dataclass(frozen=True)
class StagedEnvironment:
    """The staged copy at `root`, containing `folders`. The default instance leaves all paths unchanged."""

    root: str = ""
    folders: tuple[str, ...] = ()

    @staticmethod
    def from_environ(environ: Mapping[str, str]) -> StagedEnvironment:
        """Returns the staged copy that START_SCRIPT named in the environment, or an empty one if it does not exist."""
        root = environ.get(env.COPY, "")
        try:
            return StagedEnvironment(root, tuple(json.loads(Path(root, FOLDERS).read_text())) if root else ())
        except (OSError, ValueError):
            return StagedEnvironment()

    def path(self, path: str) -> str:
        """Returns the staged location of `path`, or `path` itself if it is not staged."""
        return f"{self.root}{path}" if is_below(path, self.folders) else path

    def command(self, command: Sequence[str]) -> tuple[str, ...]:
        """Returns the command with its executable replaced by the staged one. A bare name is left to the PATH
        lookup."""
        program, *rest = command
        absolute = os.path.abspath(program)
        staged = self.path(absolute) if "/" in program else absolute
        return (program if staged == absolute else staged, *rest)

    def environment(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Returns the environment with its search paths redirected to the staged directories."""
        changed = {
            name: ":".join(map(self.path, environment[name].split(":")))
            for name in SEARCH_PATH_VARIABLES
            if name in environment
        }
        return {**environment, **changed}


def shared_path(path: str, environ: Mapping[str, str]) -> str:
    """Converts a path in this node's staged copy back to the shared path, which is valid on all nodes."""
    return path.removeprefix(environ.get(env.COPY, ""))


def is_below(path: str, folders: Collection[str]) -> bool:
    """Returns whether `path` is one of `folders` or inside one."""
    return any(path == folder or path.startswith(f"{folder}/") for folder in folders)

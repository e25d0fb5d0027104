"""`--stage`: a copy of the run's Python environment on each host's own disk. Here is where it is, and how
processes start from it.

In the copy each file has its own path: `/home/me/env/bin/python` is `COPY/home/me/env/bin/python`. So a process finds
it by its name alone, and uses the shared file where there is no copy.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from slurm_ft import config, env

FOLDERS = "folders.json"
"""In each copy: the folders that it holds."""

START_SCRIPT = f'export {env.COPY}="$0"; python="$0$1"; [ -x "$python" ] || python="$1"; shift; exec "$python" "$@"'
"""Starts a Python from the host's copy where it has one. Its words are the copy's folder and a command line."""

SEARCH_PATH_VARIABLES = ("PATH", "LD_LIBRARY_PATH", "PYTHONPATH")


def staging_dir(run: str | Path, stage: str, surroundings: Mapping[str, str]) -> str:
    """The folder of a run's copy, which has the same name on all hosts; '' for a run without one. `stage` may hold ~
    and $NAME."""
    if not stage:
        return ""
    key = hashlib.sha256(os.fsencode(os.path.abspath(run))).hexdigest()[:16]
    return f"{config.expand_path(stage, surroundings).rstrip('/')}/slurm-ft-{os.getuid()}/python-{key}"


def broadcast_path(copy: str, number: str) -> str:
    """What an archive is called on its way into a copy. Nobody can guess the number, and put a link of
    that name there before."""
    return f"{Path(copy).parent}-{number}.tar"


def start_argv(copy: str, argv: Sequence[str]) -> list[str]:
    """This command line of a Python, started from the copy on each host that has one."""
    return ["/bin/sh", "-c", START_SCRIPT, copy, *argv] if copy else list(argv)


@dataclass(frozen=True)
class StagedEnvironment:
    """The copy on this host, with the folders that are in it; without any, everything stays as it is."""

    root: str = ""
    folders: tuple[str, ...] = ()

    @staticmethod
    def found(surroundings: Mapping[str, str]) -> StagedEnvironment:
        """The copy from which this process was started, or could have been."""
        root = surroundings.get(env.COPY, "")
        try:
            return StagedEnvironment(root, tuple(json.loads(Path(root, FOLDERS).read_text())) if root else ())
        except (OSError, ValueError):
            return StagedEnvironment()

    def path(self, path: str) -> str:
        """Where this file or folder is: in the copy, if that holds it."""
        return f"{self.root}{path}" if is_below(path, self.folders) else path

    def command(self, command: Sequence[str]) -> tuple[str, ...]:
        """The command with its program from the copy. A program without a folder is found through PATH."""
        program, *rest = command
        whole = os.path.abspath(program)
        found = self.path(whole) if "/" in program else whole
        return (program if found == whole else found, *rest)

    def environment(self, environment: Mapping[str, str]) -> dict[str, str]:
        """The environment with the copy's folders in the places of those that it holds."""
        changed = {
            name: ":".join(map(self.path, environment[name].split(":")))
            for name in SEARCH_PATH_VARIABLES
            if name in environment
        }
        return {**environment, **changed}


def shared_path(path: str, surroundings: Mapping[str, str]) -> str:
    """The name by which all hosts know a file that may be in this host's copy."""
    return path.removeprefix(surroundings.get(env.COPY, ""))


def is_below(path: str, folders: Collection[str]) -> bool:
    """Is this one of the folders, or in one?"""
    return any(path == folder or path.startswith(f"{folder}/") for folder in folders)

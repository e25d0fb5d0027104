"""Tells the user's own files from those of the system and of installed packages."""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Mapping
from typing import Any

from slurm_ft import env

STANDARD_LIBRARY = os.path.dirname(os.__file__)
OWN_PACKAGE = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
ENVIRONMENT = tuple(
    os.path.join(prefix, name, "")
    for prefix in (sys.prefix, sys.base_prefix)
    for name in ("bin", "etc", "include", "lib", "lib64", "share")
)
NODE_STATE = ("/proc/", "/sys/", "/dev/", "/etc/", "/run/")
SYSTEM = ("/usr/", "/opt/", "/var/", "/lib/", "/lib64/")
"""These belong to the system, unless the working directory is in one of them, as in many container images."""
CACHE_VARIABLES = (
    "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "TORCH_HOME", "XDG_CACHE_HOME",
    "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR",
)  # fmt: skip
INSTALLED = re.compile(r"/(site-packages|dist-packages|conda-meta|etc/conda|etc/profile\.d)/|/bin/activate$")
CACHE_FOLDER = re.compile(r"(^|[/_-])cache/|(^|/)torchinductor_[^/]*/")
"""Outside the working directory, such a folder is shared with other jobs. A script may choose it in its own code."""
CONFIG_SUFFIXES = (
    ".yaml", ".yml", ".json", ".json5", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".config", ".gin", ".xml",
    ".pbtxt", ".prototxt",
)  # fmt: skip
USER_SUFFIXES = (".py", ".sh", *(suffix for suffix in CONFIG_SUFFIXES if suffix != ".json"))
"""Ranks read no such file of slurm-ft's in the run folder."""


def is_installed(path: str) -> bool:
    """Returns whether an absolute path belongs to Python, to slurm-ft or to an installed package."""
    return bool(INSTALLED.search(path)) or path.startswith((f"{STANDARD_LIBRARY}/", f"{OWN_PACKAGE}/", "<frozen "))


def is_module(path: str) -> bool:
    return path.endswith(".py")


def is_config(path: str) -> bool:
    return path.endswith(CONFIG_SUFFIXES)


class Locations:
    """The directories of a rank with these variables."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._workdir = os.path.join(environ[env.WORKDIR], "")
        private = [os.path.dirname(environ[env.PINNED]), *filter(None, map(environ.get, CACHE_VARIABLES))]
        folders = [os.path.join(os.path.abspath(folder), "") for folder in private]
        self._excluded = tuple(
            folder for folder in (*folders, *ENVIRONMENT, *NODE_STATE) if not self._workdir.startswith(folder)
        )
        run = environ[env.RUN]
        self._run_folders = os.path.join(os.path.abspath(run), ""), os.path.join(os.path.realpath(run), "")
        self._resolve = functools.lru_cache(maxsize=1024)(os.path.realpath)

    def is_below_workdir(self, path: str) -> bool:
        return path.startswith(self._workdir)

    def own_path(self, file: Any) -> str:
        """Returns the absolute path of one of the user's own files, or '' for any other argument of `open`."""
        if not isinstance(file, (str, bytes, os.PathLike)):
            return ""
        path = os.path.abspath(os.fsdecode(file))
        if is_installed(path) or path.startswith(self._excluded):
            return ""
        if not self.is_below_workdir(path):  # it may be, behind a link such as /home -> /lustre/home
            directory, name = os.path.split(path)
            path = os.path.join(self._resolve(directory), name)
        is_below = self.is_below_workdir(path)
        if is_installed(path) or path.startswith(self._excluded) or (path.startswith(SYSTEM) and not is_below):
            return ""
        relative = os.path.relpath(path, self._workdir)
        # Hidden files hold caches and credentials, which must stay current.
        is_hidden = any(part.startswith(".") and not part.startswith(("..", ".env")) for part in relative.split("/"))
        is_cached = not is_below and CACHE_FOLDER.search(relative)
        return "" if is_hidden or is_cached or self._is_record(path) else path

    def _is_record(self, path: str) -> bool:
        """Returns whether this may be one of slurm-ft's files, such as saved.json. No rank sees the head write it."""
        return path.startswith(self._run_folders) and not path.endswith(USER_SUFFIXES)

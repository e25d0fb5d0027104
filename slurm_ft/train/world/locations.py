"""Tells the user's own files from those of the system and of installed packages."""

from __future__ import annotations

import functools
import glob
import os
import re
import sys
from collections.abc import Mapping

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
"""These belong to the system, unless the project is in one of them, as in many container images."""
CACHE_VARIABLES = (
    "HF_HOME", "HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "TORCH_HOME", "XDG_CACHE_HOME",
    "TORCHINDUCTOR_CACHE_DIR", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR",
)  # fmt: skip
INSTALLED = re.compile(r"/(site-packages|dist-packages|conda-meta|etc/conda|etc/profile\.d)/|/bin/activate$")
CACHE_FOLDER = re.compile(r"(^|[/_-])cache/|(^|/)torchinductor_[^/]*/")
"""Outside the project, such a folder is shared with other jobs. A script may choose it in its own code."""
CONFIG_SUFFIXES = (
    ".yaml", ".yml", ".json", ".json5", ".jsonnet", ".toml", ".ini", ".cfg", ".conf", ".config", ".gin", ".xml",
    ".pbtxt", ".prototxt", ".env",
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
    """The directories of a rank with these variables. `script` is its program, if that is a file."""

    def __init__(self, environ: Mapping[str, str], script: str = "") -> None:
        workdir = os.path.join(environ[env.WORKDIR], "")
        self._workdir = workdir
        private = [os.path.dirname(environ[env.PINNED]), *filter(None, map(environ.get, CACHE_VARIABLES))]
        folders = [os.path.join(os.path.abspath(folder), "") for folder in private]
        self._excluded = tuple(each for each in (*folders, *ENVIRONMENT, *NODE_STATE) if not workdir.startswith(each))
        self.script = os.path.abspath(script) if os.path.isfile(script) else ""
        scripts = (self.script, os.path.realpath(self.script)) if self.script else ()
        self._projects = (*(os.path.join(os.path.dirname(path), "") for path in scripts), workdir)
        run = environ[env.RUN]
        self._run_folders = os.path.join(os.path.abspath(run), ""), os.path.join(os.path.realpath(run), "")

    def is_code(self, path: str) -> bool:
        return is_module(path) or path == self.script

    def is_in_project(self, path: str) -> bool:
        """Returns whether a path is below the working directory or beside the script."""
        return path.startswith(self._projects)

    def is_own(self, path: str) -> bool:
        """Returns whether an absolute path is one of the user's own files. It looks only at the name."""
        if is_installed(path) or path.startswith(self._excluded) or self._is_record(path):
            return False
        projects = [each for each in self._projects if path.startswith(each)]
        if projects:
            innermost = max(projects, key=len)
            return not _is_hidden(os.path.relpath(path, innermost))
        relative = os.path.relpath(path, self._workdir)
        return not _is_hidden(relative) and not _is_shared(path, relative)

    def _is_record(self, path: str) -> bool:
        """Returns whether this may be one of slurm-ft's files, such as saved.json. No rank sees the head write it."""
        return path.startswith(self._run_folders) and not path.endswith(USER_SUFFIXES)


def _is_hidden(relative_path: str) -> bool:
    """Returns whether a path has a hidden part. Such files hold caches and credentials, which must stay current."""
    return any(part.startswith(".") and not part.startswith(("..", ".env")) for part in relative_path.split("/"))


def _is_shared(path: str, relative_path: str) -> bool:
    """Returns whether a file outside the project belongs to the system, to a cache or to an installed package."""
    if path.startswith(SYSTEM) or CACHE_FOLDER.search(relative_path):
        return True
    return _is_in_target_directory(path)


def _is_in_target_directory(path: str) -> bool:
    """Returns whether a file is part of a package that `pip install --target` has put on sys.path."""
    return any(path.startswith(f"{entry}/") and _has_distributions(entry) for entry in sys.path if entry)


@functools.cache
def _has_distributions(directory: str) -> bool:
    return bool(glob.glob(f"{glob.escape(directory)}/*.dist-info"))

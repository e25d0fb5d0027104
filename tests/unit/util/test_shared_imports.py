"""The standard modules that slurm-ft loads in the user's processes. A project cannot have files of these names."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

SHARED_MODULES = (
    "agent.zygote.preloader",
    "agent.zygote.server",
    "agent.zygote.behind_wrapper",
    "api",
    "mesh.allocation",
    "mesh.jobs",
    "mesh.rank_worker",
    "mesh.worker",
    "submitit_plugin.batch",
    "submitit_plugin.executor",
    "submitit_plugin.task",
    "train.bootstrap",
    "train.hooks",
    "train.preload.start",
    "train.single_replica.presets.start",
    "train.world.start",
)

PROGRAM = """
import importlib, sys
import submitit
before = set(sys.modules)
for module in sys.argv[1:]:
    importlib.import_module(f"slurm_ft.{module}")
added = (set(sys.modules) - before) & sys.stdlib_module_names
print(*(name for name in added if not name.startswith("_")))
"""

ALLOWED = {
    "argparse",
    "array",
    "ctypes",
    "decimal",
    "difflib",
    "faulthandler",
    "fractions",
    "gc",
    "gettext",
    "glob",
    "hashlib",
    "hmac",
    "ipaddress",
    "json",
    "mmap",
    "numbers",
    "pkgutil",
    "resource",
    "runpy",
    "sysconfig",
    "termios",
    "tomllib",
    "unicodedata",
    "urllib",
    "zipfile",
}
"""What slurm-ft may add to submitit's imports. Add only names that a project is unlikely to use."""


def test_slurm_ft_takes_no_likely_name_from_a_project(tmp_path: Path) -> None:
    argv = [sys.executable, "-c", PROGRAM, *SHARED_MODULES]
    added = subprocess.run(argv, cwd=tmp_path, stdout=subprocess.PIPE, text=True, check=True).stdout.split()
    assert set(added) <= ALLOWED

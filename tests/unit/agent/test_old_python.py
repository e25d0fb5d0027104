"""Code that runs in a rank must also work on a container image's older Python (docs/install.md#containers)."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

import slurm_ft
from slurm_ft.agent.containers.process import OLDEST_PYTHON

IMPORT_ALL = """
import importlib, importlib.abc, importlib.machinery, pkgutil, sys, types
import multiprocessing.connection  # before a faked _winapi makes it assume Windows

def decorated(*args):
    return args[0] if args and callable(args[0]) else decorated

class AnyType(type):
    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return AnyType(name, (), {"__new__": lambda cls, *args, **named: decorated(*args)})
    def __getitem__(cls, item):
        return cls

class Module(types.ModuleType):
    __path__ = []
    def __getattr__(self, name):
        return getattr(AnyType("x", (), {}), name)

class Others(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    "Stands for all that is not installed there, such as torch; not for what newer Pythons have."
    def find_spec(self, name, path, target=None):
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if name != "tomllib" else None
    def create_module(self, spec):
        return Module(spec.name)
    def exec_module(self, module):
        pass

sys.path.append(sys.argv[1])
sys.meta_path.append(Others())
import slurm_ft.train
for module in pkgutil.walk_packages(slurm_ft.train.__path__, "slurm_ft.train."):
    importlib.import_module(module.name)
import slurm_ft.agent.zygote.server, slurm_ft.agent.zygote.preloader, slurm_ft.agent.containers.entrypoint
import slurm_ft.faults.in_rank, slurm_ft.health.heals.rank
"""


def _python() -> str:
    """Returns the path of the oldest supported Python, or '' if it is not installed."""
    name = "python" + ".".join(map(str, OLDEST_PYTHON))
    root = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv", "versions")
    candidates = [*root.glob(f"{name.removeprefix('python')}.*/bin/python"), *filter(None, [shutil.which(name)])]
    return str(candidates[0]) if candidates else ""


@pytest.mark.skipif(not _python(), reason="this machine has no such old Python")
def test_rank_modules_import_on_the_oldest_supported_python() -> None:
    package = str(Path(slurm_ft.__file__).parents[1])
    done = subprocess.run([_python(), "-c", IMPORT_ALL, package], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr

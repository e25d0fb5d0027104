# mypy: allow-untyped-defs, allow-untyped-calls
"""Patches torchrun, accelerate and deepspeed in whichever Python process of a rank's command imports them.

This directory is on the PYTHONPATH of commands that may start a launcher, so Python imports this file at startup. It
must be valid in any Python version, and it then imports the `sitecustomize` module that it shadows.
"""

import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
TRAIN = os.path.join(os.path.dirname(os.path.dirname(HERE)), "train")
OLDEST_PYTHON = (3, 9)
LAUNCHER_MODULES = ("torch.distributed.launcher.api", "accelerate.utils.launch", "deepspeed.launcher.runner")


def _load(path):
    import importlib.util

    spec = importlib.util.spec_from_file_location("_slurm_ft_hook", os.path.join(TRAIN, path))
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _patch(module):
    _load("bootstrap.py").find_own_package()
    try:
        from slurm_ft.train import launcher
    except (ImportError, SyntaxError):  # an older slurm-ft or Python; the agent warns if a launcher runs unpatched
        return
    launcher.patch(module)


def _install():
    sys.path[:] = [path for path in sys.path if path != HERE]
    if "SLURM_FT_TASK" in os.environ and sys.version_info >= OLDEST_PYTHON:
        hooks = _load("patches/import_hooks.py")
        with open("/proc/self/cmdline", "rb") as file:
            runner_is_main = b"deepspeed.launcher.runner" in file.read().split(b"\0")
        for name in LAUNCHER_MODULES + (("deepspeed.launcher",) if runner_is_main else ()):
            hooks.after_import(name, _patch)
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError:
        sys.modules[__name__] = this


if __name__ == "sitecustomize":
    _install()

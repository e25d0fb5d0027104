# mypy: allow-untyped-defs, allow-untyped-calls
"""Attaches slurm-ft to the Python processes of a rank's command, and to the launchers that they import.

A process that may be the rank starts again through the bootstrap, before any of its program has run. With
--no-hooks, only launchers are attached.

This directory is on the PYTHONPATH until the rank is known, so Python imports this file at startup. It must be valid
in any Python version, and it then imports the `sitecustomize` module that it shadows.
"""

import os
import sys

HERE = os.path.dirname(os.path.abspath(__file__))
TRAIN = os.path.join(os.path.dirname(os.path.dirname(HERE)), "train")
OLDEST_PYTHON = (3, 9)
LAUNCHER_MODULES = ("torch.distributed.launcher.api", "accelerate.utils.launch", "deepspeed.launcher.runner")


def _load(path):
    import importlib.util

    spec = importlib.util.spec_from_file_location("_slurm_ft_hook", os.path.normpath(os.path.join(TRAIN, path)))
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def _patch(module):
    _load("bootstrap.py").find_own_package()
    try:
        from slurm_ft.train.runtime import launcher
    except (ImportError, SyntaxError):  # the Python is too old; the agent warns if a launcher runs unpatched
        return
    launcher.patch(module)


def _arguments():
    with open("/proc/self/cmdline", "rb") as file:
        return [os.fsdecode(argument) for argument in file.read().split(b"\0")[:-1]]


def _exec_bootstrap():
    """Replaces this process, unless it cannot be the rank."""
    import importlib.util

    arguments = _arguments()
    arguments[0] = "python"
    is_embedded = os.path.realpath("/proc/self/exe") != os.path.realpath(sys.executable)
    if is_embedded or sys.stderr is None or importlib.util.find_spec("_ctypes") is None:
        return
    commands = _load("../node/rank_command.py")
    argv = commands.attached_argv(arguments)
    if argv and os.environ["SLURM_FT_ATTACH"] == commands.rank_identity(os.environ):
        arguments[:] = argv
        arguments[0] = sys.executable
        os.execv(sys.executable, arguments)


def _is_launcher():
    commands = _load("../node/rank_command.py")
    arguments = _arguments()
    arguments[0] = "python"
    return commands.detect_launcher(arguments) in commands.SUPPORTED_LAUNCHERS


def _preload_launcher():
    """A launcher does not run through the bootstrap, but it imports torch too."""
    bootstrap = _load("bootstrap.py")
    bootstrap.find_own_package()
    preload = bootstrap.preload_for(_arguments(), "launcher")
    if preload is not None:
        preload.trace()


def _provide_package():
    """Lets the script's own calls work in an environment without slurm-ft."""
    import importlib.util

    if importlib.util.find_spec("slurm_ft") is None and importlib.util.find_spec("_ctypes") is not None:
        _load("bootstrap.py").find_own_package()


def _install():
    sys.path[:] = [path for path in sys.path if path != HERE]
    if "SLURM_FT_ATTACH" in os.environ and sys.version_info >= OLDEST_PYTHON:
        _exec_bootstrap()
    may_launch = "SLURM_FT_TASK" in os.environ and sys.version_info >= OLDEST_PYTHON
    if os.environ.get("SLURM_FT_HOOKS") == "0" and sys.version_info >= OLDEST_PYTHON:
        may_launch = may_launch and _is_launcher()
        _provide_package()
    if may_launch:
        hooks = _load("patches/import_hooks.py")
        runner_is_main = "deepspeed.launcher.runner" in _arguments()
        for name in LAUNCHER_MODULES + (("deepspeed.launcher",) if runner_is_main else ()):
            hooks.after_import(name, _patch)
    this = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError:
        sys.modules[__name__] = this
    if may_launch and _is_launcher():
        _preload_launcher()


if __name__ == "sitecustomize":
    _install()

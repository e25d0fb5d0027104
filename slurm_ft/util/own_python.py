"""Starts slurm-ft's own Python processes so that the user's files cannot replace the modules that they import.

Such a process does not search its working directory, and searches PYTHONPATH last. It cannot ignore PYTHONPATH, which
may provide slurm-ft or a dependency. The variable stays as it is, for the ranks and the user's other programs.

The package imports this module before any other, so it imports only what `python -m` has loaded anyway.
"""

from __future__ import annotations

import importlib.machinery
import os
import site
import sys

OPTION = "slurm_ft"
"""The -X option that marks an own process. Unlike a variable, it does not pass to the user's programs."""

_demoted: list[str] = []
"""The entries of PYTHONPATH that have lost their precedence in this process."""


def own_python(python: str = "") -> list[str]:
    """Returns the start of the command line of an own process. `-m MODULE` or `-c CODE` follows it."""
    # A site's launcher passes -E, which also keeps another slurm-ft on PYTHONPATH from taking over.
    inherited = ["-E"] if sys.flags.ignore_environment else []
    return [python or sys.executable, *inherited, "-P", "-X", OPTION]


def is_own_process() -> bool:
    is_cli = bool(sys.argv) and os.path.basename(sys.argv[0]) == "slurm-ft"  # pip writes that script, without options
    return is_cli or OPTION in sys._xoptions


def demote_pythonpath() -> None:
    """Moves the entries of PYTHONPATH behind the standard library and slurm-ft's installation.

    The resulting order is: the standard library; slurm-ft's own entries, if it is found through PYTHONPATH; the
    site-packages of this Python; and the rest of PYTHONPATH.

    A rank, a mesh worker, a submitit task or a script that uses the Python API keeps the user's order, and shares its
    modules with slurm-ft. Such a project can have its own statistics.py, secrets.py or html.py, as far as its libraries
    allow: numpy.random needs the standard `secrets`.
    """
    if not os.environ.get("PYTHONPATH"):
        return
    standard_library = os.path.dirname(os.__file__)
    installed = site.getsitepackages()
    entries = dict.fromkeys(site.makepath(entry)[0] for entry in os.environ["PYTHONPATH"].split(os.pathsep))
    _demoted[:] = [entry for entry in entries if entry not in (standard_library, *installed)]
    path = [entry for entry in sys.path if entry not in _demoted]
    libraries = _own_libraries() if not sys.flags.ignore_environment else []
    rest = sorted((entry for entry in _demoted if entry not in libraries), key=_is_for_another_python)
    site_directories = (*installed, site.getusersitepackages())
    first_site = next((index for index, entry in enumerate(path) if entry in site_directories), len(path))
    sys.path[:] = [*path[:first_site], *libraries, *path[first_site:], *rest]


def _own_libraries() -> list[str]:
    """Returns the entries that make up slurm-ft's installation, if it is found through PYTHONPATH.

    Spack and EasyBuild give dependencies their own entries, which must precede older versions in site-packages.
    """
    root = os.path.dirname(os.path.dirname(os.path.dirname(__file__)))
    if root not in _demoted:
        return []
    libraries = [entry for entry in _demoted if entry.endswith("-packages") and not _is_for_another_python(entry)]
    return list(dict.fromkeys([root, *libraries]))


def _is_for_another_python(entry: str) -> bool:
    """Returns whether `entry` is like lib/python3.N/site-packages, and N is not this Python's."""
    folder = os.path.basename(os.path.dirname(entry))
    own = f"python{sys.version_info.major}.{sys.version_info.minor}"
    return folder.startswith(("python2.", "python3.")) and folder.removesuffix("t") != own


def user_path() -> list[str]:
    """Returns sys.path in the order that the user's program has with this Python."""
    return [*_demoted, *(entry for entry in sys.path if entry not in _demoted)]


def find_user_package(name: str) -> importlib.machinery.ModuleSpec | None:
    """Returns the top-level package that the user's program would import with this Python."""
    import importlib.util

    spec = importlib.machinery.PathFinder.find_spec(name, user_path()) if _demoted else None
    return spec or importlib.util.find_spec(name)


def import_without_working_directory(module: str) -> None:
    """Imports a part of slurm-ft into a process that `python -m` has started for the user's code."""
    first = [] if sys.flags.safe_path else [sys.path.pop(0)]
    try:
        importlib.import_module(module)
    finally:
        sys.path[:0] = first

"""The supported versions of the packages that slurm-ft patches. Importable without them."""

from __future__ import annotations

import contextlib
import glob
import os
import re
import sys
import traceback
from collections.abc import Iterator

from slurm_ft.errors import SlurmFTError
from slurm_ft.util.own_python import find_user_package

SUPPORTED_VERSIONS = {
    "torch": tuple(f"2.{minor}" for minor in range(6, 17)),
    "torchft": ("0.2.0", "0.3.1"),
    "torchtitan": ("0.3.0", "0.4.0", "0.5.0"),
    "datasets": ("4.7", "5.3"),
    "accelerate": ("1.16",),
    "transformers": (*(f"4.{minor}" for minor in range(52, 58)), *(f"5.{minor}" for minor in range(28))),
    "lightning": ("2.4", "2.5", "2.6"),
    "deepspeed": ("0.20",),
    "wandb": ("0.31",),
}
"""A version such as 2.13 covers its patch releases and builds, such as 2.13.1+rocm7, but not its prereleases.

These decide only what gets a warning. What is protected depends on what a package has, except for OLDEST_TORCH."""

OLDEST_TORCH = (2, 6)
"""The code that saves a training state needs this one. In an older one, it would fail only once it uses a GPU."""
OLD_TORCH_LIMITS = (
    "slurm-ft restarts and requeues the program, but `keep` and the adapters for Trainer and Lightning are off, so it "
    "resumes only from checkpoints that it loads itself"
)

AT_RISK = {
    "torch": "restarts in place and the detection of diverged weights may not work",
    "torchft": "fast recovery from a lost replica and the fencing of network partitions may not work",
    "torchtitan": "healing and checkpoints may miss parts of the training state",
}
"""The packages on which recovery depends, and what an untested version puts at risk."""

MIN_TORCH_FOR_TITAN = {(0, 3): (2, 13), (0, 4): (2, 15), (0, 5): (2, 16)}
"""torchtitan does not declare which torch it needs, so pip cannot check this."""

INTERFACE_ERRORS = (AssertionError, AttributeError, ImportError, LookupError, NameError, TypeError, ValueError)
"""Without RuntimeError, which stands for a failed GPU or network."""

UNKNOWN = "unknown"


class NewerTitanError(SlurmFTError):
    """slurm-ft has failed with a torchtitan that is newer than the supported ones."""


def find_version(package: str) -> str | None:
    """Returns the version of `package` that this process has imported or would import, or None if there is none."""
    module = sys.modules.get(package)
    if version := getattr(module, "__version__", None):
        return str(version)
    return distribution_version(package)


def distribution_version(package: str) -> str | None:
    """Like `find_version`, but the same before and after the import. `torch.__version__` may add the build."""
    module = sys.modules.get(package)
    spec = find_user_package(package) if module is None else None
    file = spec.origin if spec else getattr(module, "__file__", None)
    if file is None:
        return None if module is None else UNKNOWN
    # Nightly builds have another distribution name, and may shadow a release further down sys.path.
    for suffix in ("_nightly", ""):
        for path in glob.glob(f"{glob.escape(os.path.dirname(file))}{suffix}-*.dist-info"):
            return os.path.splitext(path)[0].rpartition("-")[2]
    from importlib import metadata  # slow, and only editable installs need it

    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return UNKNOWN


def imported_versions() -> dict[str, str | None]:
    """Returns the versions of the imported packages that must be the same in all replicas."""
    return {package: distribution_version(package) for package in AT_RISK if package in sys.modules}


def describe_supported(package: str) -> str:
    versions = SUPPORTED_VERSIONS[package]
    return f"{versions[0]} to {versions[-1]}" if len(versions) > 2 else " and ".join(versions)


def _is_supported(package: str, version: str) -> bool:
    patch_and_build = r"(\.\d+)*(\.post\d+)?(\+.*)?"
    return any(re.fullmatch(re.escape(prefix) + patch_and_build, version) for prefix in SUPPORTED_VERSIONS[package])


def untested_warning(package: str, version: str | None) -> str | None:
    """Returns the warning for this version of `package`, or None if it is supported or not installed."""
    if version is None or _is_supported(package, version):
        return None
    if package == "torch" and is_old_torch(version):
        return f"torch version {version} is older than {SUPPORTED_VERSIONS[package][0]}: {OLD_TORCH_LIMITS}"
    risk = f": {AT_RISK[package]}" if package in AT_RISK else ""
    if package == "torchtitan" and (newer := _describe_newer_titan(version)):
        return f"{newer}{risk}; {tested_titan_hint()}"
    return f"{package} version {version} is untested (supported: {describe_supported(package)}){risk}"


def has_old_torch() -> bool:
    """Returns whether this process's torch is too old for slurm-ft to save a training state. `check_version` warns."""
    return is_old_torch(find_version("torch"))


def is_old_torch(version: str | None) -> bool:
    series = _series(version)
    return series is not None and series < OLDEST_TORCH


def _series(version: str | None) -> tuple[int, int] | None:
    """Returns the major and the minor number of a version."""
    match = re.match(r"(\d+)\.(\d+)", version or "")
    return (int(match[1]), int(match[2])) if match else None


def _release(version: str | None) -> tuple[int, ...]:
    match = re.match(r"\d+(\.\d+){0,2}", version or "")
    return tuple(map(int, match[0].split("."))) if match else ()


def is_newer(package: str) -> bool:
    """Returns whether the installed torch or torchtitan belongs to a later series than all supported ones."""
    return _release(find_version(package))[:2] > _release(SUPPORTED_VERSIONS[package][-1])[:2]


def _describe_newer_titan(version: str | None) -> str | None:
    if _release(version) <= _release(SUPPORTED_VERSIONS["torchtitan"][-1]):
        return None
    return f"torchtitan {version} is newer than the supported versions ({describe_supported('torchtitan')})"


def newer_titan() -> str | None:
    """Returns a message if the installed torchtitan is newer than all supported ones."""
    return _describe_newer_titan(find_version("torchtitan"))


def _torch_needed_by(titan: str | None) -> tuple[int, int] | None:
    """Returns the oldest torch on which a version of torchtitan runs, or None if that is unknown."""
    series = _series(titan)
    return None if series is None else MIN_TORCH_FOR_TITAN.get(series)


def tested_titan_hint() -> str:
    """Names the newest supported torchtitan that runs on the installed torch."""
    torch = _series(find_version("torch"))
    tested = SUPPORTED_VERSIONS["torchtitan"]
    choice = tested[-1]  # if none fits
    for titan in tested:
        needed = _torch_needed_by(titan)
        if torch is None or needed is None or torch >= needed:
            choice = titan
    return f"to use a tested one, run `pip install torchtitan=={choice}`"


def _raising_package(failure: Exception) -> str | None:
    """Returns the innermost package of the traceback, apart from the standard library."""
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(failure.__traceback__)]
    for module in reversed(modules):
        package = module.partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package
    return None


@contextlib.contextmanager
def naming_newer_titan() -> Iterator[None]:
    """Turns an error that a changed interface may have caused into one that begins with the unknown version."""
    try:
        yield
    except INTERFACE_ERRORS as failure:
        newer = newer_titan()
        if newer and _raising_package(failure) in ("slurm_ft", "torchtitan", "torchtitan_recipes"):
            cause = f"{type(failure).__name__}: {failure}".splitlines()[0]
            raise NewerTitanError(f"{newer}, and slurm-ft fails with it: {cause}", tested_titan_hint()) from failure
        raise


def titan_conflict() -> tuple[str, str] | None:
    """Returns a message and a hint if the installed torch is too old for the installed torchtitan."""
    torch = find_version("torch")
    titan = find_version("torchtitan")
    series = _series(torch)
    needed = _torch_needed_by(titan)
    if series is None or needed is None or series >= needed:
        return None
    fitting = [f"{major}.{minor}" for (major, minor), oldest in MIN_TORCH_FOR_TITAN.items() if series >= oldest]
    return (
        f"torchtitan {titan} needs torch {needed[0]}.{needed[1]} or newer, but this Python has torch {torch}",
        f"pip install 'torchtitan=={fitting[-1]}.*'" if fitting else "use a newer torch, or ReplicatedOptimizer",
    )

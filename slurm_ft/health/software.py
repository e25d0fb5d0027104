"""Checks whether a Python and its training libraries work with slurm-ft.

`check --versions` imports and tests the libraries (probe.py). A plain `check` only compares the version numbers in
slurm-ft's own environment. A run warns about torch, torchft and torchtitan; untested versions of other patched
libraries appear only in the ranks' logs.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import UsageError
from slurm_ft.node.rank_command import (
    BOOTSTRAP,
    SUPPORTED_LAUNCHERS,
    detect_launcher,
    expand_titan,
    is_python,
    program_index,
    split_program_flag,
)
from slurm_ft.train.patches.versions import AT_RISK, find_version, newer_titan, titan_conflict, untested_warning

PROBE_TIMEOUT = 300.0
"""Seconds. The first import of torch from a shared file system can take minutes."""
VERSIONS_TIMEOUT = 20.0
PRINT_VERSIONS = """import json, sys
from slurm_ft.train.patches.versions import distribution_version
print(json.dumps({package: distribution_version(package) for package in sys.argv[1:]}))"""


@dataclass
class SoftwareReport:
    """The result of `probe`. A version is None if the package is not installed."""

    versions: dict[str, str | None] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    faults: list[str] = field(default_factory=list)


def version_warnings(packages: Collection[str] = tuple(AT_RISK)) -> list[str]:
    """Returns warnings about the versions of these packages in this Python, without importing them."""
    warnings = [untested_warning(package, find_version(package)) for package in packages]
    if "torchtitan" in packages and (conflict := titan_conflict()):
        warnings.append("; ".join(conflict))
    return list(filter(None, warnings))


def run_warnings(spec: RunSpec) -> list[str]:
    """Returns the version warnings of a run whose ranks use this Python's packages. Other ranks report their own."""
    program = spec.replica.command[0]
    if spec.replica.image or spec.replica.environment.keys() & {"PATH", "PYTHONPATH"}:
        return []
    if program == "titan":
        is_named_by_check = {"torchtitan"} if newer_titan() else set()  # submit/titan_check.py
        warnings = [untested_warning(each, find_version(each)) for each in AT_RISK if each not in is_named_by_check]
        return [warning for warning in warnings if warning]
    if is_python(program) and Path(shutil.which(program) or "").parent == Path(sys.executable).parent:
        return version_warnings(("torch", "torchft") if spec.replicas > 1 else ("torch",))
    return []


def rank_versions(replica: ReplicaSpec, packages: Sequence[str] = ()) -> dict[str, str | None]:
    """Returns the versions that this job's ranks would import, or {} if only they can tell. Blocks.

    The default `packages` are those that the program is sure to need. None stands for one that is not installed.
    """
    environ = {**os.environ, **replica.environment}
    python = _rank_python(replica, environ.get("PATH"))
    if python is None:
        return {}
    needed = tuple(AT_RISK) if replica.command[0] == "titan" else ("torch", "torchft")
    argv = [*python, BOOTSTRAP, "-c", PRINT_VERSIONS, *(packages or needed)]
    try:
        output = subprocess.check_output(
            argv, env=_outside_run(environ), stdin=subprocess.DEVNULL, text=True, timeout=VERSIONS_TIMEOUT
        )
        return dict(json.loads(output.strip().rpartition("\n")[2]))  # a sitecustomize may print too
    except (OSError, subprocess.SubprocessError, ValueError):
        return {}


def _rank_python(replica: ReplicaSpec, path: str | None) -> Sequence[str] | None:
    """Returns the ranks' interpreter with its options, or None if a container or a wrapper selects it."""
    command = split_program_flag(expand_titan(replica.command, sys.executable))
    program = shutil.which(command[0], path=path)
    if replica.image or program is None:
        return None
    if is_python(program):
        return [program, *command[1 : program_index(command) or 1]]
    if detect_launcher(command) not in SUPPORTED_LAUNCHERS:
        return None
    with contextlib.suppress(OSError), open(program, errors="replace") as launcher:
        interpreter = launcher.readline().removeprefix("#!").split()
        if any(map(is_python, interpreter)):
            return interpreter
    return None


def _outside_run(environ: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a Python that must not take itself for a rank of this job's run."""
    return {name: value for name, value in environ.items() if not name.startswith(("SLURM_FT_", "TORCHFT_"))}


def python_on_path() -> str:
    """Returns the interpreter that a user's `python train.py` runs. After `module load`, it is not slurm-ft's own."""
    return shutil.which("python") or shutil.which("python3") or sys.executable


def probe(python: str, timeout: float) -> SoftwareReport:
    """Runs health/probe.py in the interpreter `python`. Raises UsageError if it cannot be started."""
    environ = _outside_run(os.environ)
    environ["PYTHONSAFEPATH"] = "1"  # keeps the working directory out. Python 3.10 would reject -P
    with tempfile.NamedTemporaryFile(prefix="slurm-ft-check-") as output:
        try:
            result = subprocess.run(
                [python, BOOTSTRAP, "-m", "slurm_ft.health.probe", output.name],
                env=environ,
                stdin=subprocess.DEVNULL, capture_output=True, text=True, errors="replace", timeout=timeout,
            )  # fmt: skip
        except OSError as error:
            raise UsageError(f"cannot run {python}: {error.strerror}", "pass a Python interpreter") from None
        except subprocess.TimeoutExpired:
            return SoftwareReport(faults=[f"the check of {python} timed out after {timeout:g} s"])
        text = output.read()
    if result.returncode or not text:
        cause = result.stderr.strip().rpartition("\n")[2] or f"exit code {result.returncode}, no result"
        return SoftwareReport(faults=[f"{python} cannot run slurm-ft's hooks: {cause}"])
    report = SoftwareReport(**json.loads(text))
    ranks = report.versions["torchft"]
    lighthouse = find_version("torchft")
    if ranks not in (None, lighthouse):
        report.warnings.append(
            f"the Lighthouse uses the torchft beside slurm-ft ({lighthouse or 'not installed'}), and the ranks use "
            f"{ranks}: replicas may form no quorum until both have the same version"
        )
    return report

"""Sets up the rig, and runs the selected parts on it. scripts/dev/rocm_check has the usage."""

from __future__ import annotations

import itertools
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from build import BuildError
from guest_tools import ROOT

from rocm_rig import machine
from slurm_ft.errors import LaunchError, UsageError

PARTS = {
    "native": "tests/native",
    "checks": "tests/rocm/test_checks.py",
    "network": "tests/rocm/test_network.py",
    "mesh": "tests/rocm/test_mesh.py",
    "faults": "tests/rocm/test_faults.py",
}
WORKERS = 3
CANNOT_RUN = 2


def pytest_command(arguments: Sequence[str]) -> list[str]:
    parts = list(itertools.takewhile(lambda argument: not argument.startswith("-"), arguments))
    options = arguments[len(parts) :]
    for part in parts:
        if part not in PARTS:
            raise UsageError(f"there is no part `{part}`", f"choose from {', '.join(PARTS)}")
    paths = [PARTS[part] for part in parts or PARTS]
    return ["python", "-m", "pytest", "--strict-skips", f"--jobs={WORKERS}", "-v", "-m", "real_rocm", *paths, *options]


def run(command: Sequence[str], environ: Mapping[str, str], folder: Path) -> int:
    """Returns the command's exit code. It gets to clean up after a signal, while the rig still exists."""
    if not command or not shutil.which(command[0], path=environ["PATH"]):
        raise UsageError("--run needs a command that exists", "try --run slurm-ft check --native -v")
    with subprocess.Popen(command, env=environ, cwd=folder) as process:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal sends it to both
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        code = process.wait()
    return code if code >= 0 else 128 - code


def main(arguments: list[str]) -> int:
    if arguments[:1] == ["--run"]:
        command = arguments[1:]
        folder = Path.cwd()
    else:
        command = pytest_command(arguments)
        folder = ROOT
    with tempfile.TemporaryDirectory(prefix="rocm-check-") as scratch:
        return run(command, machine.assemble(Path(scratch)), folder)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except (LaunchError, UsageError) as error:
        print(f"error: {error.message}", file=sys.stderr)
        if error.hint:
            print(f"hint: {error.hint}", file=sys.stderr)
    except (BuildError, subprocess.CalledProcessError) as error:
        print(f"error: the rig cannot be built: {error}", file=sys.stderr)
    sys.exit(CANNOT_RUN)

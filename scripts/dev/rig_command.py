"""The command line that rocm_check and cuda_check share."""

from __future__ import annotations

import itertools
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from slurm_ft.errors import LaunchError, UsageError

CANNOT_RUN = 2


def select_tests(arguments: Sequence[str], parts: Mapping[str, str]) -> list[str]:
    """Turns `PART... PYTEST-OPTIONS` into pytest's arguments. `parts` has the path of each part."""
    names = list(itertools.takewhile(lambda argument: not argument.startswith("-"), arguments))
    for name in names:
        if name not in parts:
            raise UsageError(f"there is no part `{name}`", f"choose from {', '.join(parts)}")
    paths = [parts[name] for name in names or parts]
    return [*paths, *arguments[len(names) :]]


def run(command: Sequence[str], environ: Mapping[str, str], folder: Path) -> int:
    """Returns the command's exit code. It gets to clean up after a signal, while the rig still exists."""
    if not command or not shutil.which(command[0], path=environ["PATH"]):
        raise UsageError("--run needs a command that exists", "try --run slurm-ft check -v")
    with subprocess.Popen(command, env=environ, cwd=folder) as process:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # the terminal sends it to both
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        code = process.wait()
    return code if code >= 0 else 128 - code


def exit_with(main: Callable[[list[str]], int], *build_errors: type[Exception]) -> NoReturn:
    """Exits with the result of `main`, or with one message if the rig cannot be set up."""
    try:
        sys.exit(main(sys.argv[1:]))
    except (LaunchError, UsageError) as error:
        print(f"error: {error.message}", file=sys.stderr)
        if error.hint:
            print(f"hint: {error.hint}", file=sys.stderr)
    except (subprocess.CalledProcessError, *build_errors) as error:
        print(f"error: the rig cannot be built: {error}", file=sys.stderr)
    sys.exit(CANNOT_RUN)

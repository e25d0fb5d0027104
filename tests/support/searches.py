"""What the searches of the long tier share. Each runs a script or a module of the repository."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
MARKS = [pytest.mark.long, pytest.mark.cold, pytest.mark.timeout(1800)]


def python(*arguments, **variables):
    """Returns the exit code. pytest shows the output of a failure."""
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, env=os.environ | variables).returncode

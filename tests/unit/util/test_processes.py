"""Tests the helpers for child processes."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.parametrize(("soft", "agents", "allowed"), [(1024, 4000, 4096), (1024, 500, 2256), (1024, 8, 1024)])
def test_open_file_limit_scales_with_agents(soft: int, agents: int, allowed: int) -> None:
    program = f"""
import resource
from slurm_ft.util.processes import raise_open_file_limit
resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, 4096))
raise_open_file_limit({agents})
print(*resource.getrlimit(resource.RLIMIT_NOFILE))
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == [str(allowed), "4096"]

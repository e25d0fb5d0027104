"""`hydra/launcher=slurm_ft` runs a sweep as a throttled job array whose tasks restart within their jobs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import STARTUP, wait_until

PROGRAM = """
import os, signal, time
from pathlib import Path

import hydra


@hydra.main(version_base=None, config_path=None)
def main(config):
    began = time.time()
    first = Path(f"pid-{config.x}")
    if config.x == 3 and not first.exists():
        Path("new").write_text(str(os.getpid()))
        os.rename("new", first)
        signal.pause()
    Path(f"done-{config.x}").write_text(f"{began} {time.time()} {os.getcwd()}")


main()
"""


def test_a_sweep_of_six_with_a_cap_of_two_survives_a_kill(devcluster: DevCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    options = ("hydra/launcher=slurm_ft", "hydra.launcher.array_parallelism=2", "+x=1,2,3,4,5,6")
    path = f"{Path(sys.executable).parent}:{devcluster.environ['PATH']}"
    sweep = subprocess.Popen(
        [sys.executable, "program.py", "--multirun", *options], cwd=tmp_path, env={**devcluster.environ, "PATH": path}
    )
    pid = tmp_path / "pid-3"
    wait_until(pid.exists, STARTUP, "the third job runs", lambda: sweep.poll() is not None)
    os.kill(int(pid.read_text()), signal.SIGKILL)
    assert sweep.wait(STARTUP) == 0
    times = [(tmp_path / f"done-{x}").read_text().split()[:2] for x in range(1, 7)]
    spans = [(float(start_time), float(ended)) for start_time, ended in times]
    assert max(sum(start_time <= moment < ended for start_time, ended in spans) for moment, _ in spans) <= 2


FAILING_PROGRAM = """
import os
from pathlib import Path

import hydra


@hydra.main(version_base=None, config_path=None)
def main(config):
    if config.x == 1 and os.environ["RANK"] == "1":
        Path(f"failed-{os.environ['SLURM_FT_ATTEMPT']}").touch()
        raise LookupError("no such corpus")
    Path(f"done-{config.x}").touch()


main()
"""


@pytest.mark.long
def test_a_task_that_always_raises_fails_the_sweep_after_its_other_jobs(devcluster: DevCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(FAILING_PROGRAM)
    settings = ("tasks_per_node=2", "array_parallelism=1", "restarts_in_place=1", "restarts_by_step=0")
    options = ("hydra/launcher=slurm_ft", *(f"hydra.launcher.{each}" for each in settings), "+x=1,2")
    argv = [sys.executable, "program.py", "--multirun", *options]
    sweep = subprocess.run(argv, cwd=tmp_path, env=devcluster.environ, capture_output=True, text=True, timeout=STARTUP)
    assert sweep.returncode == 1
    assert "LookupError: no such corpus" in sweep.stderr and "overrides: ['+x=1']" in sweep.stderr
    assert (tmp_path / "failed-2").exists() and (tmp_path / "done-2").exists()

"""`hydra/launcher=slurm_ft` runs a sweep as a throttled job array whose tasks restart within their jobs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path

from slurm_ft.testing.devcluster import DevCluster
from tests.waiting import wait_until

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
    wait_until(pid.exists, 60, "the third job runs")
    os.kill(int(pid.read_text()), signal.SIGKILL)
    assert sweep.wait(120) == 0
    times = [(tmp_path / f"done-{x}").read_text().split()[:2] for x in range(1, 7)]
    spans = [(float(start_time), float(ended)) for start_time, ended in times]
    assert max(sum(start_time <= moment < ended for start_time, ended in spans) for moment, _ in spans) <= 2

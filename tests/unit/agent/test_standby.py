"""The standby agent on a spare node."""

import os
import signal
import subprocess
import sys

from slurm_ft import env
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.head.session import open_run
from slurm_ft.run_folder.paths import RunPaths

SIGNALS_ITSELF = """
import asyncio, os, sys
from slurm_ft.agent.standby import stand_by

async def main():
    standby = asyncio.create_task(stand_by(sys.argv[1], ["n1"], "n1", "1"))
    await asyncio.sleep(0)  # runs it up to its first await
    os.kill(os.getpid(), int(sys.argv[2]))
    assert not standby.done()

asyncio.run(main())
"""


def test_standby_survives_the_jobs_configured_signal(tmp_path):
    paths = RunPaths(tmp_path / "run")
    open_run(paths, RunSpec("r", ReplicaSpec(("true",))))
    argv = [sys.executable, "-c", SIGNALS_ITSELF, paths.root, str(int(signal.SIGALRM))]
    assert subprocess.run(argv, env=os.environ | {env.SIGNAL: "ALRM@120"}, timeout=60).returncode == 0

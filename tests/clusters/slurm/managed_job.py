"""Runs a batch job from a prepared run folder, for tests of failover and restart levels."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.head.session import open_run
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.jobs import PROGRAMS, Job, processes_with

SECONDS = 60.0


class Managed(Job):
    """A batch job with a policy that the command line cannot express. It trains until `done()` is called."""

    def __init__(self, cluster: DevCluster, folder: Path, policy: Policy, replicas: int, path: str = "") -> None:
        self.run = folder / "run"
        self.paths = RunPaths(folder / "run")
        self._finish = folder / "finish"
        command = (sys.executable, str(PROGRAMS / "until.py"), str(self._finish))
        open_run(self.paths, RunSpec("until", ReplicaSpec(command), replicas, policy=policy).validate())
        search_path = f"{path}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.environ = {**cluster.environ, "PATH": search_path, "SLURM_FT_RUN": str(self.run)}
        script = folder / "job.sh"
        script.write_text(f"#!/bin/bash\nexec {sys.executable} {PROGRAMS}/supervise_run.py {self.run}\n")
        options = ("--parsable", f"--nodes={replicas}", "--no-kill", "--time=5", f"--output={folder}/out", str(script))
        result = subprocess.run(["sbatch", *options], env=self.environ, capture_output=True, text=True, check=True)
        self.job_id = result.stdout.strip()

    def slurm_state(self) -> str:
        """Returns the job's state and exit code from scontrol."""
        argv = ["scontrol", "--oneliner", "show", "job", self.job_id]
        out = subprocess.run(argv, env=self.environ, capture_output=True, text=True, timeout=30).stdout
        fields = dict(field.partition("=")[::2] for field in out.split())
        return f"{fields.get('JobState')} {fields.get('ExitCode')}"

    def ended(self) -> int:
        """Waits for the run to end and returns its exit code."""
        return int(self.until(Kind.RUN_ENDED).data["code"])

    def exited(self) -> bool:
        """Does not ask Slurm, which may be down."""
        return bool(self.events(Kind.RUN_ENDED))

    def done(self) -> None:
        self._finish.touch()

    def trains(self) -> None:
        for replica in range(len(self.events(Kind.STEP_LAUNCHED)) or 1):
            self.until(Kind.PROGRESSED, replica)

    def adopted(self, epoch: int) -> None:
        self.until(Kind.ADOPTED, where=lambda event: event.epoch == epoch)

    def processes(self, *patterns: str) -> dict[int, str]:
        """Returns the run's processes whose command line contains one of the patterns."""
        cmdlines = {}
        for name in processes_with(str(self.run)):
            try:
                line = Path(f"/proc/{name}/cmdline").read_bytes().replace(b"\0", b" ").decode()
            except OSError:
                continue
            if any(pattern in line for pattern in patterns):
                cmdlines[int(name)] = line
        return cmdlines

    def ranks(self) -> set[int]:
        return set(self.processes("until.py"))

"""Runs skypilot.yaml in a job and job steps like SkyPilot 0.14.1's. scripts/dev/skypilot_check uses the real one."""

from __future__ import annotations

import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from slurm_ft.cli.templates import text
from slurm_ft.core.events import Kind
from slurm_ft.errors import EXIT_TRY_AGAIN
from slurm_ft.testing.devcluster import DevCluster
from tests.clusters.slurm.batch_run import BatchRun
from tests.support.waiting import STARTUP, wait_until

TEMPLATE = yaml.safe_load(text("skypilot.yaml"))
OPTIONS = TEMPLATE["config"]["slurm"]["sbatch_options"]


class Sky:
    """A batch script that only sleeps, and tasks that start in an empty virtual environment."""

    def __init__(self, cluster: DevCluster, place: Path) -> None:
        output = place / "lasting"
        self.run = BatchRun(output / "run")
        self._workdir = place / "sky_workdir"
        self._environ = {**cluster.environ, "SKYPILOT_NUM_NODES": "1", "OUTPUT_DIR": str(output)}
        self._workdir.mkdir()
        program = (Path(__file__).with_name("programs") / "resumes.py").read_text()
        (self._workdir / "train.py").write_text(f"import sys\nassert sys.prefix == {sys.prefix!r}\n{program}")
        venv.create(place / "empty", symlinks=True)
        commands = TEMPLATE["run"].replace("/shared/env", sys.prefix).replace("train.py", "train.py --steps 0")
        (place / "task").write_text(f"source {place}/empty/bin/activate\n{commands}")
        options = " ".join(f"--{name}" if value is True else f"--{name}={value}" for name, value in OPTIONS.items())
        (place / "job").write_text(f"#!/bin/bash\n#SBATCH --nodes=4 --no-requeue {options}\nsleep infinity\n")
        self.job = self.call("sbatch", "--parsable", "../job").strip()

    def call(self, *argv: str) -> str:
        return subprocess.check_output(argv, env=self._environ, cwd=self._workdir, text=True, timeout=STARTUP)

    def exec(self, name: str) -> subprocess.Popen[str]:
        wait_until(lambda: "RUNNING" in self.call("squeue", f"--jobs={self.job}", "--format=%T"), STARTUP)
        step = ("--nodes=1", "--ntasks-per-node=1", "--mem=0", "--exclusive", "--kill-on-bad-exit", "--quiet")
        argv = ["srun", f"--jobid={self.job}", f"--job-name={name}", *step, "bash", "../task"]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(argv, env=self._environ, cwd=self._workdir, text=True, **streams)

    def steps(self) -> dict[str, str]:
        """Returns the IDs of the job steps by name."""
        lines = self.call("squeue", "--steps", f"--jobs={self.job}", "--noheader", "--format=%j %i").splitlines()
        return dict(line.split() for line in lines)


@pytest.fixture
def sky(devcluster: DevCluster, tmp_path: Path) -> Iterator[Sky]:
    sky = Sky(devcluster, tmp_path)
    yield sky
    sky.call("scancel", sky.job)


def test_task_saves_when_cancelled_resumes_and_saves_before_the_time_limit(sky: Sky) -> None:
    first = sky.exec("sky-2")
    for replica in range(3):
        sky.run.until(Kind.PROGRESSED, replica)

    first.terminate()  # `sky cancel` sends SIGTERM to srun, which kills its job step
    log, _ = first.communicate(timeout=STARTUP)
    assert f"slurm-ft stop {sky.run.run_folder}" in log and "warning" not in log, log
    assert sky.run.until(Kind.RUN_ENDED).data["code"] == 130
    wait_until(lambda: list(sky.steps()) == ["batch"], STARTUP)

    second = sky.exec("sky-3")
    wait_until(lambda: len(sky.run.events(Kind.PROGRESSED)) == 6, STARTUP, "the same run to train again")
    sky.call("scancel", f"--signal={OPTIONS['signal'].partition('@')[0]}", sky.job)  # as before the time limit
    log, _ = second.communicate(timeout=STARTUP)
    assert second.returncode == EXIT_TRY_AGAIN, log
    assert "resuming from the checkpoint" in log and "warning" not in log, log
    assert [event.data["complete"] for event in sky.run.events(Kind.SAVE_ENDED)] == [True, True]


def test_cancel_reaches_the_run_of_a_corrected_command(sky: Sky, tmp_path: Path) -> None:
    task = tmp_path / "task"
    commands = task.read_text()
    task.write_text(commands.replace("python train.py --steps 0", "true"))
    log, _ = sky.exec("sky-2").communicate(timeout=STARTUP)
    assert sky.run.events(Kind.RUN_ENDED), log

    task.write_text(commands)
    second = sky.exec("sky-3")
    run = BatchRun(sky.run.run_folder.with_name("run.2"))
    for replica in range(3):
        run.until(Kind.PROGRESSED, replica)
    second.terminate()
    second.communicate(timeout=STARTUP)
    assert run.until(Kind.SAVE_ENDED).data["complete"]
    wait_until(lambda: list(sky.steps()) == ["batch"], STARTUP)

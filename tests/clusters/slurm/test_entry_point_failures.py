"""A kill, an exception in the last rank and a time limit have the same result at every entry point."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from slurm_ft import Run
from slurm_ft.core.events import Kind
from tests.clusters.slurm.batch_run import BatchRun
from tests.clusters.slurm.user_folder import Folder
from tests.support.waiting import STARTUP, wait_until
from tests.support.watched_run import WatchedRun

PROGRAM = (sys.executable, str(Path(__file__).with_name("programs") / "entry_points.py"))
RANKS = ("--run-dir=run", "--replicas=1", "--nodes-per-replica=2", "--", *PROGRAM, "rank")
JOB = ("--nodes=2", "--time=30", "--no-kill", "--requeue", "--signal=B:USR2@120")
CLIENTS = {
    "run": ("sbatch", *JOB, f"--wrap=exec slurm-ft run {' '.join(RANKS)}"),
    "submit": ("slurm-ft", "submit", "--local-run-dir", "--time=30m", *RANKS),
    **{name: (*PROGRAM, name) for name in ("cluster", "submitit", "hydra", "mesh")},
}
EXPECTED = {
    "kill": {"exit codes": [0], "incidents": 1, "failures": [(0, "SIGKILL")]},
    "exception": {"exit codes": [0], "incidents": 1, "failures": [(1, "RuntimeError: a bad moment")]},
    "time limit": {"exit codes": [75, 0], "incidents": 0, "failures": []},
}
LONG = pytest.mark.long
# An exception has a path of its own only where slurm-ft calls the function. test_releases.py and test_limits.py have
# the kill and the time limit of `slurm-ft submit`.
CASES = [
    pytest.param("run", "kill", marks=LONG),
    pytest.param("run", "time limit", marks=LONG),
    pytest.param("submit", "exception", marks=LONG),
    pytest.param("cluster", "kill"),
    pytest.param("cluster", "time limit", marks=LONG),
    pytest.param("submitit", "kill"),
    pytest.param("submitit", "exception"),
    pytest.param("submitit", "time limit", marks=LONG),
    pytest.param("hydra", "exception"),  # test_hydra.py has its kill
    pytest.param("hydra", "time limit", marks=LONG),
    pytest.param("mesh", "exception", marks=LONG),  # test_front_ends.py has its kill and its time limit
]


class Training(Folder, WatchedRun):
    def log(self, rank):
        """Returns the PID and the number of each step."""
        file = self.place / f"steps-{rank}"
        return [tuple(map(int, line.split())) for line in file.read_text().split("\n")[:-1]] if file.exists() else []

    @property
    def event_log(self):
        """Each entry point chooses its own run folder."""
        return next(self.place.rglob("events.jsonl"), self.place / "events.jsonl")

    def exited(self):
        return BatchRun(self.event_log.parent).exited()

    def job(self):
        return self.events(Kind.RUN_STARTED)[0].data["job_id"]

    def strike(self, fault):
        self.wait_until(lambda: len(self.log(0)) == len(self.log(1)) == 3, "both ranks pause")
        if fault == "kill":
            os.kill(self.log(0)[0][0], signal.SIGKILL)
        elif fault == "exception":
            (self.place / "raise").touch()
        else:
            self.call("scancel", "--batch", "--signal=USR2", self.job())

    def has_left_queue(self):
        return self.job() not in self.call("squeue", "--noheader", "--format=%i").split()

    def result(self):
        """A rank's exit during a stop is no incident, whatever its code."""
        report = Run.attach(str(self.event_log.parent)).report()
        incidents = report.incidents
        failures = self.events(Kind.RANK_FAILED)[: len(incidents)]
        return {
            "just-in-time checkpoints": len(report.jit_checkpoints),
            "steps": [[step for _, step in self.log(rank)] for rank in range(2)],
            "exit codes": [event.data["code"] for event in self.events(Kind.RUN_ENDED)],
            "incidents": len(incidents),
            "failures": [(event.data["rank"], cause_of(event.data)) for event in failures],
        }


def cause_of(failure):
    return failure.get("signal") or failure["traceback"].strip().splitlines()[-1]


@pytest.mark.parametrize(("entry_point", "fault"), CASES)
@pytest.mark.compares
def test_result_is_that_of_every_other_entry_point(devcluster, tmp_path, entry_point, fault):
    training = Training(devcluster, tmp_path)
    with subprocess.Popen(CLIENTS[entry_point], env=training.environ, cwd=tmp_path) as client:
        try:
            training.strike(fault)
            assert client.wait(STARTUP) == 0
        finally:
            client.kill()
    wait_until(training.has_left_queue, STARTUP, "the end of the job")
    assert training.result() == {"steps": [[1, 2, 3, 4, 5, 6]] * 2, "just-in-time checkpoints": 0, **EXPECTED[fault]}

"""Submits runs to the devcluster with `slurm-ft submit`, and inspects their jobs and processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

from slurm_ft.core.events import Kind
from slurm_ft.testing.devcluster import DevCluster
from tests.support.waiting import STARTUP, wait_until
from tests.support.watched_run import WatchedRun

PROGRAMS = Path(__file__).with_name("programs")
SLURM_FT = str(Path(sys.executable).with_name("slurm-ft"))
ENDLESS = ("python", str(PROGRAMS / "until.py"), "/never")
"""A program that trains until the test stops its run."""


class Job(WatchedRun):
    """One `slurm-ft submit` that waits for its run, and the run's events."""

    def __init__(self, cluster: DevCluster, folder: Path, *arguments: str) -> None:
        self.run = folder / "run"
        self.environ = {
            **cluster.environ,
            "PATH": f"{Path(sys.executable).parent}:{cluster.environ['PATH']}",
            "OMP_NUM_THREADS": "1",
        }
        options = ("--local-run-dir", "--runs", str(folder / "runs"), "--run-dir", str(self.run), "--time", "10")
        handle, name = tempfile.mkstemp(prefix="submit-", suffix=".log", dir=folder)
        self._output = Path(name)
        with open(handle, "wb") as out:
            argv = [SLURM_FT, "submit", *options, *arguments]
            self.process = subprocess.Popen(argv, env=self.environ, stdin=subprocess.DEVNULL, stdout=out, stderr=out)

    @property
    def event_log(self) -> Path:
        return self.run / "events.jsonl"

    def exited(self) -> bool:
        return self.process.poll() is not None and "--no-wait" not in self.process.args

    def output(self) -> str:
        """What `slurm-ft submit` printed, once it has exited."""
        self.wait_until(lambda: self.process.poll() is not None, "`slurm-ft submit` exits")
        return self._output.read_text()

    def slurm_ft(self, *arguments: str) -> str:
        result = subprocess.run(
            [SLURM_FT, *arguments],
            env=self.environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=STARTUP,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def kill_rank(self, replica: int) -> None:
        self.slurm_ft("inject", str(self.run), "--replica", str(replica), "--kind", "kill")

    def kill_agent(self, replica: int) -> None:
        os.kill(int(self.events(Kind.AGENT_JOINED, replica)[-1].data["agent_pid"]), signal.SIGKILL)

    def finish_training(self, file: Path) -> str:
        """End `user_localsgd.py FILE` at a step that no replica has reached yet, and expect exit code 0."""
        file.write_text(str(max(event.data["step"] for event in self.events(Kind.COMMIT)) + 20))
        return self.finish(0)

    def finish(self, code: int = 0) -> str:
        out = self.output()
        assert self.process.returncode == code, out
        return out

    def stop_and_expect_cancelled(self) -> None:
        """A stopped run keeps its exit code, but Slurm must not show its job as failed."""
        self.slurm_ft("stop", str(self.run))
        self.finish(143)
        show = ["scontrol", "show", "job", self.events(Kind.RUN_STARTED)[-1].data["job_id"]]

        def is_cancelled() -> bool:
            return b"JobState=CANCELLED" in subprocess.run(show, env=self.environ, capture_output=True).stdout

        wait_until(is_cancelled, STARTUP, "Slurm shows the job as cancelled")


def active_jobs(cluster: DevCluster) -> str:
    argv = ["squeue", "--noheader", "--states=all", "--Format=jobid,state"]
    out = subprocess.run(argv, env=cluster.environ, capture_output=True, text=True, timeout=30).stdout
    return "\n".join(
        line for line in out.splitlines() if any(state in line for state in ("RUNN", "PEND", "COMPLETING"))
    )


def processes_with(folder: str) -> list[str]:
    """Returns the pids of other processes that have the run folder in their command line or environment."""
    pids = []
    for entry in Path("/proc").iterdir():
        if not entry.name.isdigit() or int(entry.name) in (os.getpid(), os.getppid()):
            continue
        try:
            text = (entry / "cmdline").read_bytes() + (entry / "environ").read_bytes()
        except OSError:
            continue
        if f"SLURM_FT_RUN={folder}".encode() in text or f"--run-dir={folder}".encode() in text:
            pids.append(entry.name)
    return pids


def job_ids(job: Job) -> set[str]:
    return {event.data["job_id"] for event in job.events(Kind.RUN_STARTED)}


def warn(job: Job, job_id: str) -> None:
    """Sends the signal that `--signal=B:USR2@120` sends before the time limit."""
    argv = ["scancel", "--signal=USR2", "--batch", job_id]
    subprocess.run(argv, env=job.environ, check=True, timeout=30)


def sessions(job: Job) -> list[str]:
    return [event.data["job_id"] for event in job.events(Kind.RUN_STARTED)]


def queue(cluster: DevCluster) -> list[str]:
    out = subprocess.run(
        ["squeue", "--noheader", "--format=%i"], env=cluster.environ, capture_output=True, text=True, timeout=30
    ).stdout
    return out.split()

"""The run under test: its job on the devcluster, and what can be seen of it from outside."""

from __future__ import annotations

import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from model_soak.records import Reader, Record
from slurm_ft.core.events import Event, Kind
from slurm_ft.run_folder.event_log import Follower
from slurm_ft.testing.devcluster import DevCluster
from slurm_ft.testing.devcluster_processes import Process

NODES = 2
"""With one rank each. Every further rank would cost CPU time in each step and each restart."""
PARTITIONS = """\
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=low Nodes=ALL PriorityTier=1 GraceTime=120 State=UP
PartitionName=high Nodes=ALL PriorityTier=10 PreemptMode=OFF State=UP
"""
SCRIPT = """#!/bin/bash
#SBATCH --nodes={hosts} --ntasks-per-node=1 --exclusive --time=10:00:00 --partition=low --output=job.log
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR2@120
exec slurm-ft run --run-dir=run --ranks-per-node=1 --spares={spares} {arguments}
"""
POLICY = (
    "--restarts-in-place=1000",
    "--restarts-by-step=1000",
    "--hang-after=1.5",  # a run's only replica gets ten times as long
    "--timeout=startup=120",
    "--timeout=launch=25",
    "--timeout=agent=5",
    "--timeout=head=5",
    "--timeout=kill=2",
    "--timeout=stop=10",
    "--timeout=jit=15",
    "--timeout=save-within=20",
    "--timeout=backoff=0",
)
"""Short timeouts save time. One that expires under load only causes a restart, which is judged like any other."""
PATIENCE = 180.0
POLL_SECONDS = 0.02
SLURM_POLL_SECONDS = 1.0
IN_QUEUE = frozenset({"PENDING", "CONFIGURING", "RUNNING", "SIGNALING", "COMPLETING", "REQUEUED"})


class Stuck(Exception):
    """The run has not done what the soak waits for."""


class Job:
    """Stands for all jobs of the run, of which one at a time is in the queue."""

    def __init__(self, cluster: DevCluster, folder: Path, arguments: Sequence[str], environ: Mapping[str, str]) -> None:
        self.cluster = cluster
        self.folder = folder
        self.id = ""
        self.dead_hosts: set[str] = set()
        self._environ = {**cluster.environ, **environ, "SLURM_FT_RUNS": str(folder / "runs")}
        self._records = Reader(folder)
        self._follower = Follower(folder / "run" / "events.jsonl")
        self._events: list[Event] = []
        hosts = len(cluster.hosts)
        script = SCRIPT.format(hosts=hosts, spares=hosts - NODES, arguments=shlex.join([*POLICY, *arguments]))
        (folder / "job.sh").write_text(script)

    def start(self, *command: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            command,
            env=self._environ,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def call(self, *command: str) -> str:
        return self.start(*command).communicate(timeout=PATIENCE)[0].strip()

    def submit(self) -> None:
        self._revive_hosts()
        self.id = self.call("sbatch", "--parsable", "job.sh")
        if not self.id.isdigit():
            raise Stuck(f"sbatch failed: {self.id}")

    def request_stop(self) -> subprocess.Popen[str]:
        return self.start(str(Path(sys.executable).with_name("slurm-ft")), "stop", "run")

    def records(self) -> list[Record]:
        return self._records.read()

    def attempt(self) -> int:
        """Returns the newest attempt whose program has started."""
        return max((record.attempt for record in self.records()), default=0)

    def ranks(self) -> list[Record]:
        """Returns the latest record of each rank, which may be of an earlier attempt during a restart."""
        latest = {record.rank: record for record in self.records()}
        return [latest[rank] for rank in sorted(latest)]

    def events(self, kind: Kind) -> list[Event]:
        self._events += self._follower.stream()
        return [event for event in self._events if event.kind is kind]

    def processes(self) -> list[Process]:
        return [process for process in self.cluster.processes() if process.role == "job"]

    def log(self) -> str:
        return (self.folder / "job.log").read_text(errors="replace")

    def state(self) -> str:
        return self.call("squeue", "--noheader", "--states=all", f"--jobs={self.id}", "--format=%T")

    def wait_until(self, condition: Callable[[], object], what: str, may_end: bool = False) -> None:
        """Waits for `condition`. Meanwhile, it gives a requeued job its nodes back."""
        deadline = time.monotonic() + PATIENCE
        next_query = time.monotonic() + SLURM_POLL_SECONDS
        while not condition():
            if time.monotonic() > deadline:
                raise Stuck(f"waited {PATIENCE:.0f} s for {what}; the job is {self.state()}")
            if time.monotonic() > next_query:
                state = self.state()
                if state not in IN_QUEUE and not may_end:
                    raise Stuck(f"the job is {state}, but the soak waits for {what}")
                if state == "PENDING":
                    self._release()
                next_query = time.monotonic() + SLURM_POLL_SECONDS
            time.sleep(POLL_SECONDS)

    def wait_for_end(self, or_requeue: bool = False) -> None:
        """Waits until the job has ended. It may still be COMPLETING on a dead node."""
        unfinished = ("RUNNING",) if or_requeue else ("PENDING", "RUNNING")

        def has_ended() -> bool:
            time.sleep(SLURM_POLL_SECONDS / 4)
            return self.state() not in unfinished

        self.wait_until(has_ended, "the end of the job", may_end=True)

    def _release(self) -> None:
        """Saves a requeued job the time for which Slurm holds it."""
        self._revive_hosts()
        self.call("scontrol", "update", f"JobId={self.id}", "StartTime=now")

    def _revive_hosts(self) -> None:
        while self.dead_hosts:
            self.cluster.revive_host(self.dead_hosts.pop())

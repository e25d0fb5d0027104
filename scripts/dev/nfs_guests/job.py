"""Submits `guest/training.py`, and observes it through the nodes' local traces and the stored run folder."""

from __future__ import annotations

import json
import shlex
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from nfs_guests.cluster import GUEST_FILES, CheckError, Cluster, wait_for
from nfs_guests.guest.training import Step
from slurm_ft.errors import EXIT_TRY_AGAIN

TRAINING_NODES = 2
PATIENCE = 300
"""Seconds for any one wait. A failover that waits out an NFSv4 lease still fits, so that its time is reported."""

SCRIPT = """\
#!/bin/bash
#SBATCH --nodes={nodes} --ntasks-per-node=1 --exclusive --time=1:00:00 --output=job.log
#SBATCH --no-kill --requeue --open-mode=append --signal=B:USR2@120
exec slurm-ft run --run-dir run --ranks-per-node {ranks_per_node} --spares {spares} -- \\
    python training.py {steps} {save_every} {traces}
"""

T = TypeVar("T")


class Job:
    """A training on two nodes. Any other node of the cluster is a spare."""

    def __init__(self, cluster: Cluster, steps: int, save_every: int, ranks_per_node: int = 1) -> None:
        self.cluster = cluster
        self.steps = steps
        self.ranks = TRAINING_NODES * ranks_per_node
        self.live_hosts = list(cluster.hosts)
        script = SCRIPT.format(
            nodes=len(cluster.hosts),
            spares=len(cluster.hosts) - TRAINING_NODES,
            ranks_per_node=ranks_per_node,
            steps=steps,
            save_every=save_every,
            traces=shlex.quote(str(cluster.local)),
        )
        program = (GUEST_FILES / "training.py").read_text()
        cluster.run(f"printf %s {shlex.quote(program)} >training.py")
        self.id = cluster.run(f"printf %s {shlex.quote(script)} | sbatch --parsable").strip()

    def all_steps(self) -> list[Step]:
        """Returns the steps that ranks on live nodes have finished. Each rank's are in order."""
        texts = [self.cluster.read_local(host, f"{host}.trace") for host in self.live_hosts]
        return [Step(*record) for text in texts for record in _records(text)]

    def trace(self, attempt: int) -> list[Step]:
        return [step for step in self.all_steps() if step.attempt == attempt]

    def events(self, kind: str) -> list[dict[str, Any]]:
        return [event for event in _records(self.cluster.read_stored("run/events.jsonl")) if event["event"] == kind]

    def newest_checkpoint(self) -> int:
        """Returns the step of the newest checkpoint that the controller has listed as complete, or 0."""
        listing = json.loads(self.cluster.read_stored("run/saved.json") or "{}")
        return max((save["step"] for save in listing.get("saves", [])), default=0)

    def rank_log(self, attempt: int, rank: int) -> str:
        return self.cluster.read_stored(f"run/replicas/0/attempt_{attempt}/{rank}.log")

    def power_off(self, host: str) -> None:
        self.live_hosts.remove(host)
        self.cluster.power_off(host)

    def wait_for(self, what: str, condition: Callable[[], T | None]) -> T:
        """Returns the first true value of `condition`. Gives up at once if the run ends without it."""

        def attempt() -> T | None:
            ending = self._ending()  # first, because the condition may become true just before the end
            value = condition()
            if ending and not value:
                raise CheckError(f"the run ended before {what}, with exit code {ending['code']}: {ending['why']}")
            return value

        return wait_for(what, attempt, PATIENCE)

    def wait_for_step(self, attempt: int, number: int = 0) -> dict[int, Step]:
        """Waits until all ranks of an attempt have reached a step, and returns each rank's latest."""

        def latest() -> dict[int, Step] | None:
            reached = {step.rank: step for step in self.trace(attempt) if step.number >= number}
            return reached if len(reached) == self.ranks else None

        return self.wait_for(f"step {number} of attempt {attempt}" if number else f"attempt {attempt}", latest)

    def wait_for_checkpoint(self, step: int) -> None:
        self.wait_for(f"the checkpoint of step {step}", lambda: self.newest_checkpoint() >= step)

    def wait_for_end(self) -> dict[str, Any]:
        """Waits until the run has ended and Slurm has no job left, and returns the last `run_ended` event."""
        ending = self.wait_for("the end of the run", self._ending)
        wait_for("the end of the job", lambda: not self.cluster.run("squeue --noheader --states PD,R"), PATIENCE)
        return ending

    def _ending(self) -> dict[str, Any] | None:
        """Returns the event that ends the run, unless another job is to continue it."""
        final = [event for event in self.events("run_ended") if event["code"] != EXIT_TRY_AGAIN]
        return final[-1] if final else None


def _records(text: str) -> list[Any]:
    """Parses JSON lines. The last may be incomplete, and a power-off may have torn another."""
    records = []
    for line in text.splitlines():
        with suppress(ValueError):
            records.append(json.loads(line))
    return records

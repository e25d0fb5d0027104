"""A scripted run that further jobs join, for the views of its event log. The real Supervisor makes the decisions."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from slurm_ft.core.actions import BeginLeave
from slurm_ft.core.events import Kind
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import RANKS_RUN
from tests.support.world import World


class JoinedWorld(World):
    """Job 4711 has `own` replicas, which have committed their first step, and `vacant` more have no nodes.

    A job's stay has the key `stay-<job ID>`.
    """

    def __init__(self, own: int = 2, vacant: int = 1, hosts: int = 1, policy: Policy | None = None) -> None:
        super().__init__(0, hosts, policy=policy)
        self.recorded.clear()  # those of a run without replicas
        self.step = 0
        layout = [[f"node{number * hosts + index}" for index in range(hosts)] for number in range(own)] + [[]] * vacant
        job: dict[str, Any] = {"session": "s", "name": "titan", "job_id": "4711", "cluster": "slurm"}
        job["replenish"] = self.policy.replenish
        self.take(Kind.RUN_STARTED, replicas=layout, spares=[], ranks_per_host=1, **job)
        for number in range(own):
            self.join(number)
            self.quorum(number)
        self.train(1)

    def train(self, steps: int, without: Collection[int] = ()) -> None:
        """Lets all running ranks that have not paused commit so many steps of one second."""
        for _ in range(steps):
            self.now = float(int(self.now) + 1)
            self.step += 1
            for replica in self.supervisor.state.replicas:
                if replica.state in RANKS_RUN and replica.paused_step is None and replica.id not in without:
                    vote = {"step": self.step, "train_step": self.step, "quorum_id": 1, "committed": True}
                    self.take(Kind.COMMIT, replica.id, attempt=replica.attempt, **vote)
                    self.progress(replica.id)

    def offer(self, job: str, *hosts: str, age: float = 0.0, **more: Any) -> None:
        offer = {"job_id": job, "task": "", "hosts": list(hosts), "nodes": len(hosts), "age": age, "ends": None}
        self.take(Kind.JOB_JOINED, job=f"stay-{job}", **offer | more)

    def heal(self, replica: int) -> None:
        """Starts the ranks of a replica that has its job step. They take part from the next commit on."""
        self.join(replica)
        self.quorum(replica)
        source = {"phase": "healed", "source": "peer", "source_step": self.step}
        self.take(Kind.PHASE, replica, attempt=self.replica(replica).attempt, rank=0, **source)

    def admit(self, job: str, replica: int, *hosts: str, steps: int) -> JoinedWorld:
        """Lets a job join, whose replica heals at once and trains so many steps."""
        self.offer(job, *hosts)
        self.heal(replica)
        self.train(steps)
        return self

    def begin_leave(self, job: str, cause: LeaveCause, why: str, within: float = 60.0, **more: bool) -> None:
        self.supervisor.perform(BeginLeave(f"stay-{job}", cause, why, within, **more))
        self.supervisor.act()

    def leave(self, job: str, replica: int) -> None:
        """Lets a job leave at its time limit, after the next commit of its replica."""
        self.begin_leave(job, LeaveCause.TIME_LIMIT, "its time limit is near")
        self.train(1)
        self.take(Kind.LEAVE_PAUSED, replica, attempt=self.replica(replica).attempt, step=self.step)
        self.exit(replica, "as asked")

    def lose(self, job: str, *replicas: int) -> None:
        """Kills a job without notice, which shows after 15 s."""
        self.train(15, without=replicas)
        for replica in replicas:
            for index in range(self.hosts):
                self.silent(replica, index)
        self.begin_leave(job, LeaveCause.LOST, "it has not responded for 15 s", within=0.0)
        for replica in replicas:
            self.exit(replica, "the job step was given up")

    def finish(self) -> None:
        for replica in list(self.supervisor.state.running):
            self.done(replica)
        self.settle()

"""The jobs that join a run: when they arrive, and how they end."""

import signal
from functools import partial
from itertools import count
from typing import NamedTuple

from slurm_ft.core.events import Kind
from tests.simulations.virtual.faults import Strike
from tests.simulations.virtual.judge import Fault

GRACE_SECONDS = 45.0
REQUEUE_DELAY = 3.0
ANNOUNCED = ("time-limit", "warning", "leave", "grace", "preempt", "cancel", "requeue")
"""The endings that leave the replicas enough time. `preempt` has no grace time, and `warning` is sbatch's --signal."""
ABRUPT = ("kill job", "kill join", "cancel all", "kill node", "cut")
"""The endings that are faults. `cancel all` signals every process, as with proctrack/linuxproc."""
FAULT = "has had a fault"


class Moment(NamedTuple):
    """So many `seconds` after the next `anchor`, which is a mark of the kernel, FAULT, or "" for at once."""

    anchor: str = ""
    seconds: float = 0.0


class Visit(NamedTuple):
    """A job, and its `ending` at a moment after its arrival. A time limit is twice those seconds, and has no anchor.

    Attributes:
        reuses_nodes: Whether it prefers nodes that an earlier job has had. A dead one is then rebooted.
        returns: Whether it may be requeued, and then starts once more.
        survives_nodes: Whether it has `--no-kill`.
        seconds: How long a `cut` lasts.
        then: In a job array, the start that follows a requeue.
    """

    nodes: int = 1
    arrives: Moment = Moment()
    ending: str = ""
    ends: Moment = Moment()
    reuses_nodes: bool = False
    returns: bool = False
    survives_nodes: bool = False
    seconds: float = 15.0
    then: "Visit | None" = None


class Queue:
    """Starts and ends the jobs, independently of each other. Create it after the training's `faults`.

    `started` has each start of a job, and `endings` maps those that were ended to the kind.
    """

    def __init__(self, training):
        self._training = training
        self._cluster = training.cluster
        self._kernel = training.cluster.kernel
        self._slurm = training.cluster.slurm
        self._awaited = []  # each as its Moment and its action
        self._known_faults = 0
        self._new_nodes = (f"node{number}" for number in count(len(training.cluster.hosts)))
        self.started = []
        self.endings = {}
        self._strike = self._kernel.on_mark
        self._kernel.on_mark = self._on_mark
        self._submit(training.script.visits)

    def _submit(self, visits):
        for visit in visits:
            self._at(visit.arrives, partial(self._start, visit))

    def _at(self, moment, action):
        if moment.anchor:
            self._awaited.append((moment, action))
        else:
            self._kernel.after(moment.seconds, action)

    def _on_mark(self, process, mark):
        self._strike(process, mark)
        faults = len(self._training.judge.faults)
        anchors = {mark, FAULT} if faults > self._known_faults else {mark}
        self._known_faults = faults
        self._reach(anchors)

    def _reach(self, anchors):
        for moment, action in [each for each in self._awaited if each[0].anchor in anchors]:
            self._awaited.remove((moment, action))
            self._kernel.after(moment.seconds, action)

    # Arrivals

    def _start(self, visit, id=""):
        if self._slurm.state != "RUNNING":
            return
        job = self._cluster.join(
            self._allocate(visit),
            id=id,
            time_limit=round(2 * visit.ends.seconds) if visit.ending == "time-limit" else None,
            survives_nodes=visit.survives_nodes,
            may_requeue=visit.returns,
            signals_all=visit.ending == "cancel all",
        )
        self.started.append(job)
        if visit.ending:
            ends = visit.ends._replace(anchor="") if visit.ending == "time-limit" else visit.ends
            self._at(ends, partial(self._end, visit, job))
        if visit.returns:
            self._return(visit, job)

    def _allocate(self, visit):
        used = (host for job in (self._slurm.job, *self.started) for host in job.allocated)
        hosts = list(filter(self._is_free, dict.fromkeys(used)))[: visit.nodes] if visit.reuses_nodes else []
        network = self._cluster.network
        network.reboots.update(network.dead.intersection(hosts))
        network.dead.difference_update(hosts)
        return hosts + [next(self._new_nodes) for _ in range(visit.nodes - len(hosts))]

    def _is_free(self, host):
        """Slurm keeps a dead node in its jobs until it has noticed the failure."""
        is_dead = host in self._cluster.network.dead
        holders = self._slurm.jobs.values() if is_dead else self._slurm.running
        is_held = any(host in job.hosts for job in holders)
        return not is_held and not self._kernel.living(host=host) and host not in self._cluster.network.cut

    def _return(self, visit, job):
        if job.state == "RUNNING" or self._slurm.processes_of(job):
            self._kernel.after(REQUEUE_DELAY, partial(self._return, visit, job))
        elif job.state in ("REQUEUED", "PREEMPTED", "NODE_FAIL"):
            self._start(visit._replace(ending="", returns=False), job.id)

    # Endings

    def _end(self, visit, job):
        if job.state != "RUNNING" or self._cluster.has_run_ended:
            return
        self._kernel.trace(f"ENDING: {visit.ending} of {job}")
        self.endings[job] = visit.ending
        if visit.ending in ANNOUNCED:
            self._announce(visit.ending, job)
        else:
            self._inject(visit, job)

    def _announce(self, ending, job):
        cluster = self._cluster
        match ending:
            case "warning" if signal.SIGUSR2 in job.script.handlers or not job.task:
                job.script.signal(signal.SIGUSR2)
            case "leave":
                for event in cluster.all_events(Kind.JOB_JOINED, job_id=job.id)[-1:]:
                    cluster.paths.leave_request(event.data["job"]).touch()
            case "grace":
                self._slurm.preempt(cluster.now + GRACE_SECONDS, job)
                if self._training.script.on_sigterm:  # as with proctrack/linuxproc
                    for rank in (each for each in cluster.ranks() if each.job is job):
                        rank.signal(signal.SIGTERM)
            case "preempt":
                job.grace_ends = cluster.now
                self._slurm.end_job(job, "PREEMPTED")
            case "cancel":
                self._slurm.end_job(job, "CANCELLED")
            case "requeue":
                self._slurm.end_job(job, "REQUEUED")

    def _inject(self, visit, job):
        faults = self._training.faults
        match visit.ending:
            case "cancel all":
                with self._training.judge.injecting(Fault("kill job", visit.seconds)):
                    self._training.judge.struck("kill job", job.allocated[0], self._slurm.processes_of(job))
                self._slurm.end_job(job, "CANCELLED")
            case "cut":
                for host in job.allocated:
                    faults.strike_now(Strike("cut", host=host, seconds=visit.seconds))
            case "kill node":
                faults.strike_now(Strike("kill node", host=self._kernel.rng.choice(job.allocated)))
            case _:
                faults.strike_now(Strike(visit.ending, host=job.allocated[0]))

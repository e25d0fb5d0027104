"""The tasks of a job array that share a run: when each starts, also after a requeue. jobs.py ends them."""

from functools import partial

from tests.simulations.virtual.replicas.jobs import REQUEUE_DELAY, Moment, Queue, Visit

ENDING = "has ended a job"
NEW_HEAD = "has a new controller"
"""Further anchors, for moments and for strikes."""
LONGEST_GAP = 20.0
"""Seconds without any running task after which one starts, because its anchor would never come."""


class ArrayQueue(Queue):
    def _submit(self, visits):
        self._controllers = set()
        self._has_new_ending = False
        self._waiting = {}  # the next visit of each job that is in the queue
        self._busy_at = 0.0
        for job, visit in zip(self._slurm.tasks, visits, strict=True):
            self._enqueue(job, visit)
        self._avoid_gaps()

    def _on_mark(self, process, mark):
        super()._on_mark(process, mark)
        if process.role == "controller" and process not in self._controllers:
            self._controllers.add(process)
            self._strike(process, NEW_HEAD)
            self._reach({NEW_HEAD})
        if self._has_new_ending:
            self._has_new_ending = False
            self._strike(process, ENDING)

    def _enqueue(self, job, visit):
        self._waiting[job] = visit
        self._at(visit.arrives, partial(self._start_after, job))

    def _avoid_gaps(self):
        if self._slurm.running:
            self._busy_at = self._kernel.now
        if self._kernel.now - self._busy_at >= LONGEST_GAP and self._waiting:
            self._start_after(next(iter(self._waiting)))
        self._kernel.after(REQUEUE_DELAY, self._avoid_gaps)

    def _start_after(self, queued):
        visit = self._waiting.pop(queued, None)
        if visit is None or not queued.is_queued:
            return
        job = self._cluster.join(
            self._allocate(visit),
            id=queued.id,
            task=queued.task,
            restarts=queued.restarts + (queued.state != "PENDING"),
            time_limit=self._training.script.time_limit,
            survives_nodes=visit.survives_nodes,
            may_requeue=True,
            signals_all=visit.ending == "cancel all",
        )
        self.started.append(job)
        if visit.ending:
            self._at(visit.ends, partial(self._end, visit, job))
        usual = Visit(visit.nodes, Moment(), reuses_nodes=visit.reuses_nodes, survives_nodes=visit.survives_nodes)
        self._return(visit.then or usual, job)

    def _return(self, visit, job):
        if job.state == "RUNNING" or self._slurm.processes_of(job):
            self._kernel.after(REQUEUE_DELAY, partial(self._return, visit, job))
        elif job.is_queued:
            self._enqueue(job, visit)

    def _end(self, visit, job):
        super()._end(visit, job)
        if job in self.endings:
            self._has_new_ending = True
            self._reach({ENDING})

"""Checks a run that the tasks of a job array share. The rules of judge.py apply besides."""

import re
from types import SimpleNamespace

from slurm_ft.core.events import Kind
from slurm_ft.core.state import FREE
from slurm_ft.errors import EXIT_FAILED, EXIT_TRY_AGAIN
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas import exemptions
from tests.simulations.virtual.replicas.job_judge import LOCAL_KILLS, JobJudge
from tests.simulations.virtual.replicas.lighthouse import runs
from tests.simulations.virtual.slurm import QUEUED

FINAL_ENDINGS = ("leave", "cancel", "cancel all")
"""Those by which the user ends a task for good."""
MAX_RIVALRY = 8.0
"""Seconds after which a deposed controller that runs must have noticed that."""
MAX_RESTARTS = 12
GIVING_UP = re.compile("is not requeued: (no progress|it has started . times in a row without training)")


class ArrayJudge(JobJudge):
    def __init__(self, training):
        super().__init__(training)
        self._one_head_at = 0.0

    def check_progress(self):
        super().check_progress()
        kernel = self._cluster.kernel
        controllers = list(filter(runs, kernel.living("controller")))
        if len(controllers) < 2:
            self._one_head_at = kernel.now
        assert kernel.now - self._one_head_at < MAX_RIVALRY, f"the run has two heads: {controllers}"
        for job in self._cluster.slurm.tasks:
            assert job.restarts < MAX_RESTARTS, f"{job} is requeued without end"

    def check_end(self, code):
        self._check_exit_codes(code)
        self._check_lost_tasks()
        self._check_resumes()
        self._check_bystanders()
        if not self._judge.faults:
            self._check_calm_run(code)

    def _check_exit_codes(self, code):
        """The script of one job continues after a finished training, and dependent jobs wait for that job."""
        winners = [job for job in self._training.queue.started if job.script.code == 0]
        assert len(winners) <= (code == 0), f"{winners} exit with 0, and the run with {code}"
        if code != 0:
            return
        if not winners:
            assert self._has_lost_last_script() or self._has_lost_all_tasks(), (
                "the training has finished, but no job exits with 0"
            )
            return
        assert winners[0].state == "COMPLETED", f"{winners[0]} exits with 0, but is {winners[0].state}"
        dependency = self._cluster.slurm.dependency
        assert dependency == f"afterok:{winners[0].task}", f"the next job waits for {dependency}"

    def _has_lost_last_script(self):
        """Returns whether the head that has ended the run was that of a heir, whose job has no script any more."""
        head = self._cluster.kernel.processes[self._cluster.all_events(Kind.HEAD_STARTED)[-1].data["pid"]]
        return head.role == "heir"

    def _has_lost_all_tasks(self):
        return all(map(self._has_cause_to_end, self._cluster.slurm.tasks))

    def _has_cause_to_end(self, job):
        is_wanted = self._training.queue.endings.get(job) in FINAL_ENDINGS
        has_lost_script_node = job.script is not None and bool(job.hosts) and job.script.host not in job.hosts
        was_ended_by_kill = self._training.queue.endings.get(job) in ("kill job", "kill join")
        has_heir = has_lost_script_node and job.state != "TIMEOUT" and not was_ended_by_kill
        was_killed = self._judge.has_killed(job.script) and not has_heir
        was_cut_off = job.state == "TIMEOUT" and job.script.host in self._nodes_of("cut", "freeze node")
        return is_wanted or was_killed or was_cut_off or self._has_given_up(job)

    def _has_given_up(self, job):
        """Faults or time limits that keep a job from training must not requeue it without end."""
        said = (line for line in self._cluster.kernel.history if f"{job.script}: " in line)
        has_failed_run = job.script is not None and job.script.code == EXIT_FAILED
        has_had_no_time = list(self._training.queue.endings.values()).count("warning") >= 2
        has_cause = bool(self._judge.faults) or has_had_no_time or exemptions.own_model_undeclared(self._judge)
        return has_cause and (has_failed_run or any(map(GIVING_UP.search, said)))

    def _check_lost_tasks(self):
        """Until the run has ended, only the user, a kill, repeated faults or no route to Slurm end a task for good."""
        cluster = self._cluster
        ended = cluster.events(Kind.RUN_ENDED)[0].t - UNIX_TIME if cluster.has_run_ended else cluster.kernel.now
        for job in cluster.slurm.tasks:
            if job.ended_at is None or job.ended_at >= ended or job.state in QUEUED:
                continue
            assert self._has_cause_to_end(job), f"{job} is {job.state} before the end of the run, and does not return"

    def _nodes_of(self, *kinds):
        return {fault.host for fault in self._judge.faults if fault.kind in kinds}

    def _check_resumes(self):
        """No session trains a step again that is in a checkpoint of an earlier one."""
        cluster = self._cluster
        saved = 0
        for session in cluster.sessions:
            with cluster.showing(session):
                targets = [event.data["step"] for event in cluster.events(Kind.ROLLED_BACK)]
                saved = min([saved, *targets])
                steps = [event.data["step"] for event in cluster.events(Kind.COMMIT, committed=True)]
                assert min(steps, default=saved) >= saved, f"session {session} does not resume from step {saved}"
                checkpoints = cluster.events(Kind.CHECKPOINT_ENDED, complete=True)
                rolled_back_at = max((event.t for event in cluster.events(Kind.ROLLED_BACK)), default=0.0)
                checkpoints = [event for event in checkpoints if event.t > rolled_back_at]
                saved = max([saved, *(event.data["step"] for event in checkpoints if not event.data.get("final"))])

    def _check_bystanders(self):
        """No replica restarts that has had no fault, and whose job stays, wherever the head moves."""
        if not LOCAL_KILLS.issuperset(fault.kind for fault in self._judge.faults):
            return
        for attempt in self._judge.attempts.values():
            with self._cluster.showing(attempt.session):
                assert self._may_have_ended(attempt), f"{attempt} is healthy, but has ended at {attempt.ended_at:.1f}"

    def _may_have_ended(self, attempt):
        events = self._cluster.events
        job = attempt.processes[0].job
        ends = [*events(Kind.STOP_REQUESTED), *events(Kind.RANK_DONE), *events(Kind.RUN_ENDED)]
        has_stayed = attempt.has_finished or any(attempt.ended_at >= event.t - UNIX_TIME for event in ends)
        has_lost_node = not self._nodes_of("kill node").isdisjoint(job.allocated)
        is_near_limit = job.time_limit is not None and attempt.ended_at >= job.started + job.time_limit / 2 - 1
        has_cause = self._judge.was_struck(attempt) or job in self._training.queue.endings
        was_healing = not attempt.committed_at  # its donor may have gone, and it then loads the checkpoint
        return has_stayed or has_lost_node or is_near_limit or has_cause or was_healing

    def _check_calm_run(self, code):
        """Announced leaves cost no failure, restart, node, vote or step, also if no job stays."""
        cluster = self._cluster
        assert code in (0, EXIT_TRY_AGAIN), f"a run without a fault exits with {code}"
        for job in self._training.queue.started:
            assert job.state != "TIMEOUT", f"{job} has not left before its time limit"
        for session in cluster.sessions:
            with cluster.showing(session):
                self._check_no_failure()
                self._check_stop()
        steps = [state.step for state in self._judge.committed_at]
        is_explained = not self._judge.exempted.isdisjoint({"trained_after_stop", "own_writer_repeats"})
        if len(set(steps)) < len(steps) and not is_explained:
            self._judge.require_exemption(f"steps were repeated: {steps}", exemptions.REPEATED_STEPS)
        if self._training.script.default_timeouts:  # the search's short ones do not outlast a move of the head
            self._check_votes()

    def _check_no_failure(self):
        """A replica that has yet to heal restarts if its last donor leaves, to load the checkpoint. That is free."""
        state = self._cluster.state()
        for event in self._cluster.events(Kind.RANK_FAILED):
            commits = self._cluster.events(Kind.COMMIT, event.replica, attempt=event.data["attempt"], committed=True)
            was_stopped = 0 < self._left_at(event) <= event.t - UNIX_TIME
            assert not commits or was_stopped, f"replica {event.replica} has failed: {event.data['what']}"
        for replica in state.replicas:
            assert all(level == FREE for _, level in replica.restarts), (
                f"replica {replica.id} has used its restart budget: {replica.failure}"
            )
        assert not state.bad_hosts, f"the run blames {state.bad_hosts}"

    def _left_at(self, failure):
        """A rank may notice its sibling's SIGTERM before its own."""
        attempt = SimpleNamespace(replica=failure.replica, number=failure.data["attempt"])
        return exemptions.left_with_job_at(self._judge, attempt)

    def _check_stop(self):
        """Jobs that leave together write one checkpoint."""
        stops = self._cluster.events(Kind.STOP_REQUESTED)
        if stops and not self._training.script.save_every:
            written = self._cluster.events(Kind.CHECKPOINT_ENDED, complete=True)
            steps = [event.data["step"] for event in written if event.t > stops[0].t and not event.data.get("final")]
            assert len(steps) <= 1, f"a stop writes the checkpoints of the steps {steps}"

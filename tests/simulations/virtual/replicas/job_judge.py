"""Checks what joined jobs cost a run, and what the run costs them. The rules of judge.py apply besides."""

from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from tests.simulations.virtual.invariants import MAX_IDLE
from tests.simulations.virtual.kernel import UNIX_TIME
from tests.simulations.virtual.replicas.exemptions import FAILED_VOTES

LOCAL_KILLS = {"kill rank", "kill peers", "kill node", "kill job", "kill join", "kill controller"}
"""The faults that give no reason to restart a replica which they have not hit."""


class JobJudge:
    def __init__(self, training):
        self._training = training
        self._cluster = training.cluster
        self._judge = training.judge
        self._used_at = {}  # by job

    def check_progress(self):
        """No job idles. One that cannot reach Slurm is out of anybody's reach."""
        cluster = self._cluster
        now = cluster.kernel.now
        in_use = {rank.job for rank in cluster.ranks()}
        for job in self._training.queue.started:
            is_cut = not cluster.network.cut.isdisjoint(job.hosts)
            if job in in_use or is_cut or job.state != "RUNNING":
                self._used_at[job] = now
            assert now - self._used_at.get(job, job.started) < MAX_IDLE, f"{job} idles"

    def check_end(self, code):
        if not self._training.queue.started:
            return
        self._check_bystanders()
        if not self._judge.faults:
            self._check_calm_run(code)

    def _check_bystanders(self):
        """No replica restarts that has had no fault, and whose job stays."""
        faults = self._judge.faults
        if not LOCAL_KILLS.issuperset(fault.kind for fault in faults):
            return
        events = self._cluster.events
        ends = [*events(Kind.STOP_REQUESTED), *events(Kind.RANK_DONE), *events(Kind.RUN_ENDED)]
        training_ended = min(event.t for event in ends) - UNIX_TIME
        for attempt in self._judge.attempts.values():
            job = attempt.processes[0].job
            has_lost_node = job.state == "NODE_FAIL" or job.allocated[0] not in job.hosts
            is_joined = job is not self._cluster.slurm.job
            has_cause = self._judge.was_struck(attempt) or job in self._training.queue.endings
            has_cause = has_cause or (is_joined and has_lost_node)
            has_stayed = attempt.has_finished or attempt.ended_at >= training_ended
            was_healing = not attempt.committed_at and bool(faults)  # its donor may have died
            assert has_stayed or has_cause or was_healing, f"{attempt} is healthy, but has ended"

    def _check_calm_run(self, code):
        """Arrivals and announced leaves cost no failure, restart, node, vote or step."""
        assert code == 0, f"a run without a fault exits with {code}"
        self._check_no_failure()
        steps = sorted(state.step for state in self._judge.committed_at)
        assert steps == list(range(self._training.script.steps + 1)), f"steps were repeated: {steps}"
        self._check_votes()

    def _check_no_failure(self):
        state = self._cluster.state()
        for replica in state.replicas:
            # A replica that is still joining when its peers finish has nobody to heal from, as after a crash.
            was_too_late = replica.reason_code is Reason.PEERS_FINISHED and replica.committed is None
            assert replica.failures <= was_too_late, f"replica {replica.id} has failed: {replica.failure}"
            assert not replica.restarts, f"replica {replica.id} has used its restart budget"
        assert not state.bad_hosts, f"the run blames {state.bad_hosts}"

    def _check_votes(self):
        for attempt in self._judge.attempts.values():
            votes = attempt.witnesses[0].votes
            since_first_commit = votes[votes.index(True) :] if True in votes else []
            if failed := since_first_commit.count(False):
                self._judge.require_exemption(f"{attempt} has had a failed vote", FAILED_VOTES, attempt, failed)

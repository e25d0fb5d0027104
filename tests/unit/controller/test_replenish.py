"""--replenish: the real decisions and the real service, with a scripted run and a list in place of Slurm's queue."""

import asyncio
from unittest.mock import Mock

import pytest

from slurm_ft.controller import replacement_job
from slurm_ft.controller.services import replenisher
from slurm_ft.controller.services.replenisher import QUERY_INTERVAL, Replenisher
from slurm_ft.core import replenish
from slurm_ft.core.events import Kind
from slurm_ft.core.spec import Policy
from slurm_ft.core.state import State
from slurm_ft.errors import LaunchError
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.views import Done, Unreachable
from tests.support.joined_world import JoinedWorld


class Queue:
    """Stands for the Slurm client and the stored job. An `error` fails sbatch, with `accepts` only its answer."""

    def __init__(self):
        self.jobs = {}
        self.submitted = []
        self.listings = 0
        self.error = ""
        self.accepts = True
        self.is_down = False

    def submit(self, paths, nodes, avoided):
        self.submitted.append((nodes, sorted(avoided)))
        job_id = str(100 + len(self.submitted))
        if self.accepts:
            self.jobs[job_id] = nodes
        if self.error:
            raise LaunchError(self.error)
        return job_id

    def jobs_named(self, name):
        self.listings += 1
        return Unreachable("down") if self.is_down else dict(self.jobs)

    def cancel(self, job_id):
        if self.is_down:
            return Unreachable("down")
        del self.jobs[job_id]
        return Done()


class Run(JoinedWorld):
    def __init__(self, paths, has_option=True, **shape):
        super().__init__(**shape, policy=Policy(replenish=has_option))
        self.paths = paths
        self.has_lease = True
        self.restart()

    def restart(self):
        super().restart()
        state = self.supervisor.get_state
        self.service = Replenisher(self.paths, state, self.take, lambda: self.now, lambda: self.has_lease)

    def serve(self, seconds=10):
        async def rounds():
            for _ in range(int(seconds) // 5):
                await self.service.advance()
                self.wait(5)

        asyncio.run(rounds())

    def events(self, kind):
        return [event for event in self.recorded if event.kind is kind]

    def lose_node(self, replica):
        self.silent(replica)
        self.exit(replica)
        while self.replica(replica).state is State.LAUNCHING:
            self.refused(replica)
            self.wait(self.policy.backoff_max if self.replica(replica).state is State.PENDING else 0)
        assert self.replica(replica).state is State.PARKED

    def start_job(self, job_id, replica):
        self.offer(job_id, f"other{job_id}")
        self.heal(replica)
        self.train(1)

    @property
    def lines(self):
        return "\n".join(filter(None, map(EventFormatter().line, self.recorded)))


@pytest.fixture
def queue(monkeypatch):
    queue = Queue()
    monkeypatch.setattr(replenisher, "SlurmClient", lambda: queue)
    monkeypatch.setattr(replenisher, "ReplacementJob", Mock(read=lambda paths: queue))
    return queue


@pytest.fixture
def start(tmp_path, queue):
    return lambda **shape: Run(RunPaths(tmp_path), **shape)


def test_one_job_is_submitted_for_all_absent_replicas_and_rarely_queried(start, queue):
    run = start(own=1, vacant=2, hosts=2)
    run.serve(10 * QUERY_INTERVAL)
    assert queue.submitted == [(4, ["node0", "node1"])]
    assert queue.listings == 10
    assert "submitted job 101 with 4 nodes" in run.lines


def test_full_run_asks_slurm_only_at_its_start(start, queue):
    start(vacant=0).serve(600)
    assert (queue.submitted, queue.listings) == ([], 1)


def test_nothing_is_submitted_for_separate_models_or_without_the_lease(start, queue):
    run = start()
    run.has_lease = False
    run.serve()
    run.has_lease = True
    run.take(Kind.SEPARATE)
    run.serve()
    assert queue.submitted == []


def test_silent_node_is_awaited_briefly_and_its_return_cancels_the_job(start, queue):
    run = start(vacant=0)
    run.lose_node(1)
    run.serve(replenish.NODE_WAIT - 5)
    assert queue.submitted == []
    run.serve(15)
    assert queue.submitted == [(1, ["node0", "node1"])]
    run.take(Kind.HOST_RETURNED, host="node1")
    run.serve()
    assert queue.jobs == {}
    assert "cancelled the submitted job 101: no replica is absent any more" in run.lines


def test_removed_node_is_replaced_at_once_and_may_come_back_in_the_new_job(start, queue):
    run = start(vacant=0)
    run.lose_node(1)
    run.take(Kind.HOST_REMOVED, host="node1")
    assert run.events(Kind.STRANDED)[0].data["advice"] == "--replenish will submit a job for the absent replicas"
    run.serve(5)
    assert queue.submitted == [(1, ["node0"])]


def test_job_that_has_become_too_large_is_replaced(start, queue):
    run = start(vacant=2)
    run.serve()
    run.start_job("9", replica=2)
    run.serve(replenish.FIRST_BACKOFF + 10)
    assert queue.jobs == {"102": 1}
    assert queue.submitted[1] == (1, ["node0", "node1", "other9"])


def test_job_that_requeues_itself_counts_as_queued(start, queue):
    run = start()
    run.serve()
    run.start_job("101", replica=2)
    run.leave("101", replica=2)
    run.serve(600)
    assert len(queue.submitted) == 1
    queue.jobs.clear()
    run.serve(QUERY_INTERVAL + 10)
    assert queue.jobs == {"102": 1}


@pytest.mark.parametrize("error", ["", "Access denied"], ids=["the script fails", "sbatch fails"])
def test_submissions_back_off_and_end_also_across_restarts(start, queue, error):
    queue.accepts = False
    queue.error = error
    run = start()
    for _ in range(10):
        run.serve(300)
        run.restart()
    times = [event.t for event in run.events(Kind.SUBMISSION_FAILED if error else Kind.JOB_SUBMITTED)]
    assert [(t - times[0]) // 60 for t in times] == [0, 1, 3, 7]
    assert run.lines.count("submits no further job after 4 tries") == 1
    assert error in run.lines
    assert "reached its limit" in replenish.advice(run.supervisor.state, "RUN")


def test_only_a_job_that_has_trained_for_long_resets_the_limit_and_only_once(start, queue):
    run = start()
    run.serve()
    run.start_job("101", replica=2)
    run.serve(replenish.GOOD_WHILE - 10)
    assert run.supervisor.state.submissions.counted == ("101",)
    run.serve(20)
    assert run.supervisor.state.submissions.counted == ()

    queue.accepts = False
    run.lose_node(1)
    run.serve(3600)
    assert len(queue.submitted) == 1 + replenish.MAX_SUBMISSIONS


def test_job_of_a_controller_that_died_before_its_event_is_adopted(start, queue):
    queue.jobs["77"] = 1
    run = start()
    run.serve(600)
    assert queue.submitted == []
    assert [event.data["job_id"] for event in run.events(Kind.JOB_SUBMITTED)] == ["77"]


def test_lost_answer_of_sbatch_leads_to_no_second_job(start, queue):
    queue.error = "Socket timed out"
    run = start()
    run.serve(600)
    assert len(queue.submitted) == 1
    assert replenish.waiting_jobs(run.supervisor.state) == ["101"]


def test_second_queued_job_is_cancelled(start, queue):
    queue.jobs = {"77": 1, "78": 1}
    start().serve()
    assert queue.jobs == {"77": 1}


def test_nothing_is_submitted_while_the_queue_is_unknown(start, queue):
    queue.is_down = True
    run = start()
    run.serve(3 * QUERY_INTERVAL)
    assert (queue.submitted, queue.listings) == ([], 3)
    queue.is_down = False
    run.serve(QUERY_INTERVAL)
    assert queue.jobs == {"101": 1}


def test_stop_cancels_the_waiting_job(start, queue):
    run = start()
    run.serve()
    run.stop()
    run.serve(600)
    assert (queue.jobs, len(queue.submitted)) == ({}, 1)


def test_end_cancels_only_the_job_that_has_not_joined_and_deletes_the_environment(start, queue):
    run = start()
    run.paths.create()
    run.paths.replacement_job.touch()
    run.serve()
    run.start_job("101", replica=2)
    run.lose_node(1)
    run.serve(120)
    assert list(queue.jobs) == ["101", "102"]
    asyncio.run(run.service.end())
    assert list(queue.jobs) == ["101"]
    assert not run.paths.replacement_job.exists()


def test_later_session_cancels_leftovers_only_if_the_run_has_had_the_option(tmp_path, queue):
    paths = RunPaths(tmp_path)
    assert (replacement_job.cancel_leftovers(paths, queue), queue.listings) == ([], 0)
    paths.replacement_logs.mkdir()
    queue.jobs["77"] = 1
    assert (replacement_job.cancel_leftovers(paths, queue), queue.jobs) == (["77"], {})


def test_advice_without_the_option_names_both_ways(start):
    run = start(vacant=0, has_option=False)
    run.lose_node(1)
    run.take(Kind.HOST_REMOVED, host="node1")
    advice = run.events(Kind.STRANDED)[0].data["advice"]
    assert "`slurm-ft join RUN`" in advice and "with --replenish" in advice

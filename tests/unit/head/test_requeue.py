"""Requeueing and job chains after a session ends."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from slurm_ft.core.events import Event, Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.errors import LaunchError
from slurm_ft.head import requeue
from slurm_ft.head.continuation import wait_for_next_job, wait_for_resume
from slurm_ft.head.requeue import RequeuePlan
from slurm_ft.head.session_ending import SessionEnding, summarize_last_session
from slurm_ft.head.skipping import skip_reason
from slurm_ft.launch.base import Session
from slurm_ft.run_folder.event_log import EventLog
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import Done, JobView, SubmittedJob, Unreachable
from slurm_ft.slurm.states import parse_states
from slurm_ft.submit import kubernetes
from slurm_ft.submit.chain import submit_chain
from slurm_ft.submit.time_limit import SLACK_SECONDS, short_limit_warning, warning_seconds
from slurm_ft.util.files import write_json

SESSION = Session("one", "12", ("n1",))


def job(state: str = "RUNNING", requeue: bool = True, restarts: int = 0) -> JobView:
    return JobView("12", parse_states(state.split(",")), "None", 1, "n1", 60, 1, restarts, requeue, None)


@pytest.mark.parametrize(
    ("end", "links", "view", "may", "expected"),
    [
        (SessionEnding(75), (), job(), True, RequeuePlan(requeue=True, next="12")),
        (SessionEnding(75), ("13", "14"), job(), True, RequeuePlan(next="13")),
        (SessionEnding(75), (), job(), False, RequeuePlan()),
        (SessionEnding(75), (), job(requeue=False), True, RequeuePlan()),
        (SessionEnding(75), (), None, True, RequeuePlan(requeue=True, next="12")),
        (SessionEnding(75, idle=1), (), job(), True, RequeuePlan(requeue=True, next="12")),
        (SessionEnding(75, idle=2), (), job(), True, RequeuePlan()),
        (SessionEnding(0), ("13", "14"), job(), True, RequeuePlan(cancel=("13", "14"))),
        (SessionEnding(93), ("13",), job(), True, RequeuePlan(cancel=("13",))),
        (SessionEnding(1), ("13",), job(), True, RequeuePlan()),
        (SessionEnding(97), ("13",), job(), True, RequeuePlan()),
        (SessionEnding(143, Reason.USER_STOP), ("13",), job(), True, RequeuePlan(cancel=("13",))),
        (SessionEnding(143), ("13",), job("CANCELLED by 1000"), True, RequeuePlan(cancel=("13",))),
        (SessionEnding(143), ("13",), job("PREEMPTED"), True, RequeuePlan()),
        (SessionEnding(143), ("13",), None, True, RequeuePlan()),
        (SessionEnding(143), ("13",), job("COMPLETING,CANCELLED"), True, RequeuePlan(cancel=("13",))),
        (SessionEnding(75), ("13",), job("COMPLETING,CANCELLED"), True, RequeuePlan(cancel=("13",))),
        (SessionEnding(75), (), job("COMPLETING,CANCELLED"), True, RequeuePlan()),
        (SessionEnding(75, Reason.PREEMPTED), (), job("COMPLETING"), True, RequeuePlan()),
        (SessionEnding(75, Reason.PREEMPTED), (), job("COMPLETING", restarts=1), True, RequeuePlan(next="12")),
        (SessionEnding(75, Reason.PREEMPTED, idle=2), (), job(), True, RequeuePlan(requeue=True, next="12")),
    ],
    ids=["limit", "limit of a link", "not wanted", "not allowed", "Slurm is silent", "one idle session",
         "two idle sessions", "done", "permanent", "failed", "launch", "stop file", "scancel",
         "a preempted link keeps its chain", "TERM and no answer",
         "scancel, as --json says it", "scancel after the warning", "the same without a chain",
         "scancel in the grace time", "Slurm has requeued it", "preempted before any progress"],
)  # fmt: skip
def test_requeue_plan(
    end: SessionEnding, links: tuple[str, ...], view: JobView | None, may: bool, expected: RequeuePlan
) -> None:
    result = requeue.plan(end, links, view, may, "12")
    assert (result.cancel, result.requeue, result.next) == (expected.cancel, expected.requeue, expected.next)


def event(kind: Kind, **data: Any) -> Event:
    return Event(1.0, kind, None, data)


def test_sessions_without_progress_are_counted_from_the_last() -> None:
    start = event(Kind.RUN_STARTED)
    moved = event(Kind.PROGRESSED)
    assert summarize_last_session([start, moved, start, start], 75).idle == 2
    assert summarize_last_session([start, start, moved], 75).idle == 0
    assert (
        summarize_last_session([start, event(Kind.STOP_REQUESTED, reason_code="user_stop"), start], 75).reason
        is Reason.OTHER
    )


@pytest.mark.parametrize(
    ("sessions", "saves", "idle"),
    [
        ([(1, 1), (1, 2), (1, 1), (1, 2)], False, 2),
        ([(1, 5000), (1, 5002), (1, 5003)], False, 2),
        ([(1, 100), (90, 180), (170, 240)], False, 0),
        ([(1, 1000), (900, 950), (900, 1100)], False, 0),
        ([(1, 1000), (900, 950), (900, 960)], False, 2),
        ([(1, 50), (1, 50), (1, 50)], True, 0),
    ],
    ids=["from the start each time", "a little further by chance", "from its own checkpoints", "preempted early once",
         "preempted early twice", "saved"],
)  # fmt: skip
def test_session_without_a_higher_step_or_checkpoint_is_idle(
    sessions: list[tuple[int, int]], saves: bool, idle: int
) -> None:
    log = []
    for first, last in sessions:
        log += [event(Kind.RUN_STARTED), event(Kind.PROGRESSED)]
        log += [event(Kind.PROGRESS, step=first), event(Kind.PROGRESS, step=last)]
        log += [event(Kind.SAVE_ENDED, complete=saves)]
    end = summarize_last_session(log, 75)
    assert end.idle == idle
    assert requeue.plan(end, (), job(), True, "12").requeue is (idle < 2)


def session_of(story: str) -> list[Event]:
    """The words are `new`, `repeat`, `from:STEP` for a resume, `save:STEP`, `restart`, and training steps."""
    log = [event(Kind.RUN_STARTED), event(Kind.PROGRESSED)]
    for word in story.split():
        name, _, step = word.partition(":")
        if name == "from":
            log.append(event(Kind.PHASE, phase="healed", source="jit", source_step=int(step)))
        elif name == "save":
            log.append(event(Kind.JIT_ENDED, complete=True, step=int(step)))
        elif name == "restart":
            log.append(event(Kind.RANKS_STARTED))
        elif name.isdigit():
            log.append(event(Kind.PROGRESS, step=int(name)))
        else:
            log.append(event(Kind.PHASE, phase=name))
    return log


@pytest.mark.parametrize(
    ("stories", "idle"),
    [
        pytest.param(["new 1 50 save:50", "repeat 1 48 save:48", "repeat 1 49 save:49"], 2, id="starts over"),
        pytest.param(["new 1 50 save:50", "repeat 1 60"], 0, id="starts over and gets further"),
        pytest.param(["new 1 90 new 1 90 new 5", "repeat 1 90 save:90 repeat 1 70 save:70"], 1, id="repeats a sweep"),
        pytest.param(["new 1 90 new 30", "repeat 1 20 restart repeat 1 20 restart repeat 1 20"], 1, id="restarts"),
        pytest.param(["new 1 90 new 30", "repeat 1 90 repeat 1 90 repeat 1"], 0, id="repeats and gets further"),
        pytest.param(["new 1 90", "from:90 new 1 40", "from:40 new 1 40"], 0, id="a new training in each job"),
        pytest.param(["new 1 90 new 1 20", "from:90 new from:20 21 30"], 0, id="continues a later training"),
        pytest.param(["new 1 90 new 1 20 save:20", "repeat 1 90 save:90 new from:20 save:20"], 1, id="stuck"),
        pytest.param(["new 1 27", "new from:20 21 25", "from:20 new 21 26"], 2, id="continues and gets no further"),
    ],
)
def test_repeated_work_is_no_progress(stories: list[str], idle: int) -> None:
    log = [each for story in stories for each in session_of(story)]
    assert summarize_last_session(log, 75).idle == idle


def test_long_session_counts_as_progress_if_the_program_reports_none() -> None:
    def at(t: float, kind: Kind, **data: Any) -> Event:
        return Event(t, kind, 0 if kind is not Kind.RUN_STARTED else None, data)

    start = at(0.0, Kind.RUN_STARTED)
    ranks = at(1.0, Kind.RANKS_STARTED)
    end = at(5000.0, Kind.STEP_EXITED)
    assert summarize_last_session([start, ranks, end], 75).idle == 0
    assert summarize_last_session([start, ranks, at(60.0, Kind.STEP_EXITED)], 75).idle == 1
    waited = [start, ranks, at(2.0, Kind.MEMBER), end]  # with torchft, for peers that never came
    assert summarize_last_session(waited, 75).idle == 1


def test_user_stop_overrides_the_time_limit_warning() -> None:
    near = event(Kind.STOP_REQUESTED, why="the time limit or a preemption is near")
    assert summarize_last_session(
        [event(Kind.RUN_STARTED), near, event(Kind.STOP_REQUESTED, reason_code="user_stop")], 143
    ) == SessionEnding(143, Reason.USER_STOP, 1)


class Client:
    def __init__(self, requeued: Any) -> None:
        self.requeued = requeued
        self.done = []

    def job(self, job_id: str) -> JobView:
        return job()

    def with_base(self, view: JobView) -> JobView:
        return view

    def dependencies(self):
        return {}

    def cancel(self, job_id: str) -> Done:
        self.done.append(f"cancel {job_id}")
        return Done()

    def requeue(self, job_id: str) -> Any:
        self.done.append(f"requeue {job_id}")
        return self.requeued


@pytest.fixture
def paths(tmp_path: Path) -> RunPaths:
    paths = RunPaths(tmp_path / "run")
    paths.create()
    return paths


def write_events(paths: RunPaths, *events: Event) -> None:
    log = EventLog(paths.events)
    for item in events:
        log.append(item)
    log.close()


@pytest.mark.parametrize(
    ("limit", "restarts", "is_requeued"), [(-1, 99, True), (2, 1, True), (2, 2, False), (0, 0, False)]
)
def test_requeues_are_capped(paths: RunPaths, limit: int, restarts: int, is_requeued: bool) -> None:
    client = Client(Done())
    write_events(paths, event(Kind.RUN_STARTED, restart=restarts), event(Kind.PROGRESSED))
    outcome = requeue.requeue_or_end(paths, SESSION, 75, True, client, limit=limit)  # type: ignore[arg-type]
    assert bool(client.done) is is_requeued
    assert ("--max-requeues" in outcome.message) is not is_requeued


def test_follower_learns_the_next_job(paths: RunPaths) -> None:
    client = Client(Done())
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.PROGRESSED))
    assert "requeued" in requeue.requeue_or_end(paths, SESSION, 75, True, client).message  # type: ignore[arg-type]
    assert client.done == ["requeue 12"]
    result = wait_for_next_job(paths, "12", lambda: False, lambda _: None)
    assert result is not None and result[0] == "12"
    assert wait_for_next_job(paths, "11", lambda: True, lambda _: None) is None


@pytest.mark.parametrize(
    ("following", "ends", "message"),
    [("13", False, "continues in job 13"), ("13", True, "continues in job 13"), ("12", True, "requeued")],
)
def test_follower_falls_back_to_the_event_log(paths: RunPaths, following: str, ends: bool, message: str) -> None:
    """The next session began, and may have ended, before the first poll."""
    over = [event(Kind.RUN_ENDED, code=0)] if ends else []
    first = [event(Kind.RUN_STARTED, job_id="12"), event(Kind.RUN_ENDED, code=75)]
    write_events(paths, *first, event(Kind.RUN_STARTED, job_id=following), *over)
    result = wait_for_next_job(paths, "12", lambda: False, lambda _: None)
    assert result is not None and result[0] == following and message in result[1]


def test_resume_is_detected_after_the_session_has_ended(paths: RunPaths) -> None:
    write_events(paths, event(Kind.RUN_STARTED, job_id="12"), event(Kind.RUN_ENDED, code=75))
    assert not wait_for_resume(paths, lambda: True, lambda _: None)
    write_events(paths, event(Kind.RUN_STARTED, job_id="12"), event(Kind.RUN_ENDED, code=0))
    assert wait_for_resume(paths, lambda: True, lambda _: None)


def test_no_next_job_after_a_final_exit_code_75(paths: RunPaths) -> None:
    both = [event(Kind.RUN_STARTED, job_id="12"), event(Kind.RUN_ENDED, code=75)]
    write_events(paths, *both, *both)
    assert wait_for_next_job(paths, "12", lambda: True, lambda _: None) is None


def test_failed_requeue_removes_the_continuation_file(paths: RunPaths, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses = list[float]()
    monkeypatch.setattr(requeue.time, "sleep", pauses.append)
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.PROGRESSED))
    message = requeue.requeue_or_end(paths, SESSION, 75, True, Client(Unreachable("no answer"))).message  # type: ignore[arg-type]
    assert message.startswith("the job could not be requeued: no answer")
    assert len(pauses) == requeue.REQUEUE_TRIES - 1  # it retried
    assert not paths.again.exists()


LOST = event(Kind.RUN_ENDED, code=75, reason_code=Reason.NODES_LOST)


@pytest.mark.parametrize("idle", [False, True])
def test_jobs_that_lose_nodes_without_progress_do_not_loop(paths: RunPaths, idle: bool) -> None:
    client = Client(Done())
    for _ in range(2):
        write_events(paths, event(Kind.RUN_STARTED), LOST)
        outcome = requeue.requeue_or_end(paths, SESSION, 75, True, client, idle)  # type: ignore[arg-type]
    assert client.done == ["requeue 12"]
    assert outcome.message.startswith("not requeued: no progress")


@pytest.mark.parametrize(("steps", "idle"), [((14, 14, 14), 2), ((14, 9, 12), 0)])
def test_saving_the_same_step_again_is_no_progress(steps: tuple[int, ...], idle: int) -> None:
    events = []
    for step in steps:
        trained = event(Kind.PROGRESSED), event(Kind.PROGRESS, step=step)
        events += [event(Kind.RUN_STARTED), *trained, event(Kind.JIT_ENDED, complete=True, step=step), LOST]
    assert summarize_last_session(events, 75).idle == idle


@pytest.mark.parametrize(
    ("ended", "may_requeue", "done"),
    [(LOST, True, ["requeue 12"]), (LOST, False, []), (event(Kind.RUN_ENDED, code=75), True, [])],
)
def test_last_job_of_a_chain_is_requeued_only_for_lost_nodes(paths, monkeypatch, ended, may_requeue, done) -> None:
    monkeypatch.setenv("SLURM_FT_CHAIN", "2")
    client = Client(Done())
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.PROGRESSED), ended)
    requeue.requeue_or_end(paths, SESSION, 75, may_requeue, client)  # type: ignore[arg-type]
    assert client.done == done


@pytest.mark.parametrize(("sessions", "may_requeue", "resumes"), [(1, True, True), (2, True, False), (1, False, False)])
def test_kubernetes_resumes_after_lost_nodes_under_the_same_conditions(paths, sessions, may_requeue, resumes) -> None:
    write_events(paths, *[event(Kind.RUN_STARTED), LOST] * sessions)
    spec = RunSpec("r", ReplicaSpec(("true",)), 1, policy=Policy(requeue=may_requeue))
    assert kubernetes._may_resume(paths, spec) is resumes


def test_idle_option_requeues_without_progress(paths: RunPaths) -> None:
    both = [event(Kind.RUN_STARTED), event(Kind.RUN_ENDED, code=75)]
    write_events(paths, *both * 3)
    client = Client(Done())
    assert not requeue.requeue_or_end(paths, SESSION, 75, True, client).next  # type: ignore[arg-type]
    assert requeue.requeue_or_end(paths, SESSION, 75, True, client, idle=True).next == "12"  # type: ignore[arg-type]
    assert client.done == ["requeue 12"]


def test_next_job_of_a_chain_resumes_instead_of_a_requeue(paths: RunPaths) -> None:
    client = Client(Done())
    write_json(paths.chain, {"links": ["12", "13"]})
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.PROGRESSED))
    done = requeue.requeue_or_end(paths, SESSION, 75, True, client)  # type: ignore[arg-type]
    assert (done.next, client.done) == ("13", [])


def test_only_the_array_task_is_requeued(paths: RunPaths) -> None:
    client = Client(Done())
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.PROGRESSED))
    done = requeue.requeue_or_end(paths, replace(SESSION, task="10_2"), 75, True, client)  # type: ignore[arg-type]
    assert (done.next, client.done) == ("12", ["requeue 10_2"])


def test_rejected_chain_is_cancelled_on_its_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    clusters = list[str]()

    class RemoteClient:
        def __init__(self, cluster: str) -> None:
            clusters.append(cluster)

        def cancel(self, job_id: str) -> None:
            clusters.append(job_id)

    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        if number == 2:
            raise LaunchError("refused", "")
        return SubmittedJob("12", "b")

    monkeypatch.setattr("slurm_ft.submit.chain.SlurmClient", RemoteClient)
    with pytest.raises(LaunchError):
        submit_chain(3, link)
    assert clusters == ["b", "12"]


def test_chain_is_cancelled_in_reverse_order(paths: RunPaths) -> None:
    write_json(paths.chain, {"links": ["12", "13", "14"]})
    write_events(paths, event(Kind.RUN_STARTED))
    client = Client(Done())
    assert requeue.requeue_or_end(paths, SESSION, 0, True, client).cancel == ("13", "14")  # type: ignore[arg-type]
    assert client.done == ["cancel 14", "cancel 13"]
    assert requeue.links(paths) == ("12",)


class Busy(Client):
    """A Slurm on which the first `silent` cancellations time out."""

    def __init__(self, silent: int) -> None:
        super().__init__(Done())
        self.silent = silent

    def cancel(self, job_id: str) -> Any:
        super().cancel(job_id)
        self.silent -= 1
        return Unreachable("timed out") if self.silent >= 0 else Done()


@pytest.mark.parametrize(
    ("silent", "gone", "left"), [(1, ("13", "14"), ()), (5, ("13",), ("14",)), (9, (), ("13", "14"))]
)
def test_cancellation_is_retried_and_failures_are_listed(
    paths: RunPaths, monkeypatch: pytest.MonkeyPatch, silent: int, gone: tuple[str, ...], left: tuple[str, ...]
) -> None:
    pauses = list[float]()
    monkeypatch.setattr(requeue.time, "sleep", pauses.append)
    write_json(paths.chain, {"links": ["12", "13", "14"]})
    write_events(paths, event(Kind.RUN_STARTED))
    done = requeue.requeue_or_end(paths, SESSION, 0, True, Busy(silent))  # type: ignore[arg-type]
    assert done.cancel == gone
    assert ("is cancelled: " + ", ".join(gone) in done.message) is bool(gone)
    assert ("could not be cancelled: " + ", ".join(left) in done.message) is bool(left)
    assert requeue.links(paths) == ("12", *left)
    assert len(pauses) <= requeue.REQUEUE_TRIES - 1  # for all links together


@pytest.mark.parametrize(
    ("why", "environ", "over"),
    [
        ("user_stop", {"SLURM_FT_CHAIN": "2"}, True),
        ("other", {"SLURM_FT_CHAIN": "2"}, False),  # a preemption
        ("user_stop", {"SLURM_FT_CHAIN": "1"}, False),
        ("user_stop", {"SLURM_RESTART_COUNT": "1"}, False),  # requeued manually
    ],
)
def test_uncancelled_chain_job_does_not_undo_a_stop(
    paths: RunPaths, why: str, environ: dict[str, str], over: bool
) -> None:
    stop = event(Kind.STOP_REQUESTED, reason_code=why)
    write_events(paths, event(Kind.RUN_STARTED), stop, event(Kind.RUN_ENDED, code=143))
    assert bool(skip_reason(paths, environ)) is over


def test_links_after_returns_the_later_jobs(paths: RunPaths) -> None:
    write_json(paths.chain, {"links": ["12", "13", "14"]})
    assert requeue.links_after(paths, "13") == ("14",)
    assert requeue.links_after(paths, "99") == ()


@pytest.mark.parametrize(
    ("environ", "code", "over"),
    [
        ({"SLURM_FT_CHAIN": "2"}, 0, True),
        ({"SLURM_RESTART_COUNT": "1"}, 93, True),
        ({"SLURM_FT_CHAIN": "2"}, 75, False),
        ({"SLURM_FT_CHAIN": "2"}, 1, False),
        ({"SLURM_FT_CHAIN": "1"}, 93, False),  # resubmitted after a fix
        ({"SLURM_FT_CHAIN": "1", "SLURM_RESTART_COUNT": "1"}, 93, True),
        ({}, 0, False),
    ],
)
def test_later_job_skips_a_finished_run(paths: RunPaths, environ: dict[str, str], code: int, over: bool) -> None:
    write_events(paths, event(Kind.RUN_STARTED), event(Kind.RUN_ENDED, code=code))
    assert bool(skip_reason(paths, environ)) is over


def test_chain_jobs_depend_on_afterany() -> None:
    seen: list[tuple[int, str, tuple[str, ...]]] = []

    def link(number: int, first: str, after: tuple[str, ...]) -> SubmittedJob:
        seen.append((number, first, after))
        return SubmittedJob(str(11 + number))

    assert [job.job_id for job in submit_chain(3, link)] == ["12", "13", "14"]
    assert seen == [
        (1, "", ()),
        (2, "12", ("--dependency=afterany:12",)),
        (3, "12", ("--dependency=afterany:13",)),
    ]


@pytest.mark.parametrize(
    ("limit", "short"), [("1", True), ("2", True), ("3", False), ("1:00:00", False), (None, False)]
)
def test_too_short_time_limit_is_detected(limit: str | None, short: bool) -> None:
    assert bool(short_limit_warning(limit, warning_seconds(Policy()))) is short


def test_the_warning_comes_early_enough_to_save_and_to_stop() -> None:
    """A ten-minute checkpoint needs more than ten minutes of warning."""
    assert warning_seconds(Policy()) == 120
    assert warning_seconds(Policy(save_within=600.0)) == 600 + 30 + SLACK_SECONDS

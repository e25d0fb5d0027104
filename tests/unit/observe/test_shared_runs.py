"""The views of a run that the tasks of a job array share, and the commands that follow and end it."""

import io
import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft.api import Run
from slurm_ft.cli import cli
from slurm_ft.controller.services.notify import notice
from slurm_ft.core.events import Kind
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.spec import Policy, ReplicaSpec, RunSpec
from slurm_ft.core.state import RunState
from slurm_ft.core.transitions import observe
from slurm_ft.observe import accounting, liveness, report, runs
from slurm_ft.observe.desertion import DesertedCheck
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.following import follow
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.metrics import RunMetrics
from slurm_ft.observe.render import page
from slurm_ft.observe.render.top_data import Watch
from slurm_ft.slurm import rows as slurm_rows
from slurm_ft.slurm.commands import CommandResult, Commands
from slurm_ft.util.files import write_json
from tests.support.histories import write_run
from tests.support.joined_world import JoinedWorld
from tests.support.world import World


class SharedWorld(JoinedWorld):
    """Array 100 has three tasks of one replica each. The first two have trained for ten seconds."""

    def __init__(self):
        World.__init__(self, 0, 1)
        self.recorded.clear()
        self.step = 0
        job = {"session": "s", "name": "titan", "job_id": "100", "cluster": "slurm", "replenish": False}
        self.take(Kind.RUN_STARTED, replicas=[[]] * 3, spares=[], ranks_per_host=1, jobs=3, replica_size=1, **job)
        for number in (0, 1):
            self.offer(f"10{number + 1}", f"node{number}", task=f"100_{number}")
            self.join(number)
            self.quorum(number)
        self.train(10)

    def move_head(self):
        self.take(Kind.HEAD_STARTED, host="node1", before="node0", silence=0.0)
        self.take(Kind.CONTROLLER_STARTED, host="node1", adopted=True)
        self.take(Kind.ADOPTED, agents=1)


def after_move():
    world = SharedWorld()
    world.leave("101", 0)
    world.move_head()
    world.train(5)
    return world


def ended(how):
    world = SharedWorld()
    if how == "finished":
        world.finish()
        return world
    if how == "stopped":
        world.stop()
    else:
        for job in ("101", "102"):
            world.begin_leave(job, LeaveCause.TIME_LIMIT, "its time limit is near")
    world.wait(2)
    world.settle()
    return world


def tasks(*states):
    """Returns squeue's rows. A state with `+` is that after a requeue. The last task has the array's own ID."""
    ids = ("101", "102", "100")
    return "".join(
        f"{ids[index]}|100_{index}|{state.rstrip('+')}|{state.count('+')}|N/A|Priority|\n"
        for index, state in enumerate(states)
    )


@pytest.fixture(autouse=True)
def slurm(monkeypatch):
    """squeue prints `queue`, and the run has a head if `is_held`."""
    slurm = SimpleNamespace(queue="", cancelled=[], is_held=False)

    def execute(self, program, *arguments, **_):
        if program == "scancel":
            slurm.cancelled.append(arguments[-1])
        return CommandResult(0, slurm.queue if program == "squeue" else "", "")

    monkeypatch.setattr(Commands, "execute", execute)
    monkeypatch.setattr(liveness, "is_held", lambda *_: slurm.is_held)
    monkeypatch.setattr(liveness.AbandonedCheck, "__call__", lambda _: not slurm.is_held)
    return slurm


@pytest.fixture
def store(tmp_path):
    def store(events):
        paths = write_run(tmp_path / "run", events)
        spec = RunSpec("titan", ReplicaSpec(("true",)), replicas=3, cluster="slurm", policy=Policy(jobs=3))
        write_json(paths.spec, spec.to_json())
        write_json(paths.submitted, {"job_id": "100", "name": "titan"})
        return paths

    return store


def call(*arguments, code=0):
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output


def job_states(paths):
    result = CliRunner().invoke(cli, ["status", str(paths.root), "--json"], catch_exceptions=False)
    jobs = json.loads(result.stdout)["run"]["joined_jobs"]
    return [(job["job_id"], job["state"]) for job in jobs]


def later(events, seconds):
    return [replace(event, t=event.t + seconds) for event in events]


def test_running_run_is_one_healthy_run_with_its_jobs(store, slurm):
    slurm.is_held = True
    slurm.queue = tasks("CANCELLED", "RUNNING", "PENDING")
    world = after_move()
    paths = store(world.recorded)
    assert job_states(paths) == [("100_0", "LEFT"), ("100_1", "JOINED"), ("100_2", "QUEUED")]
    for view in ("status", "explain", "report"):
        output = call(view, paths.root)
        assert "job 100  RUNNING" in output and "1 job running, 1 queued" in output
        assert "advice" not in output and "slurm-ft join" not in output
    assert "nothing has failed" in call("explain", paths.root)
    assert RunMetrics(paths).read(world.now)["slurm_ft_run_well"][0].value
    assert page.health(report.of_run(paths), None, world.now).level == "good"
    assert "jobs: 100_1 (joined), 100_2 (queued)" in Watch(paths).poll().notes


def test_run_that_trains_on_without_a_killed_job_is_well(store):
    world = SharedWorld()
    world.lose("101", 0)
    world.train(1)
    assert RunMetrics(store(world.recorded)).read(world.now)["slurm_ft_run_well"][0].value


@pytest.mark.parametrize("job", ["100", "100_0", "100_2"])
def test_run_is_found_by_the_array_or_any_task(store, job):
    paths = store([])
    assert runs.find(job, paths.root.parent, {}).root == paths.root


@pytest.mark.parametrize(
    ("story", "queue", "state"),
    [
        ("new", ("PENDING", "PENDING", "CANCELLED"), "QUEUED"),
        ("new", ("RUNNING", "PENDING", "PENDING"), "WAITING"),
        ("new", ("CANCELLED", "CANCELLED", "CANCELLED"), "NEVER_RAN"),
        ("left", ("COMPLETING+", "CANCELLED", "CANCELLED"), "QUEUED"),
        ("left", ("COMPLETING", "COMPLETING", "PENDING"), "QUEUED"),
        ("left", ("RUNNING+", "PENDING+", "PENDING"), "WAITING"),
        ("left", ("COMPLETING", "COMPLETING", "CANCELLED"), "STOPPED:75"),
        ("killed", ("PENDING+", "FAILED", "CANCELLED"), "QUEUED"),
        ("killed", ("FAILED", "FAILED", "CANCELLED"), "DEAD"),
        ("finished", ("RUNNING", "CANCELLED", "PENDING"), "DONE:0"),
        ("stopped", ("CANCELLED", "CANCELLED", "CANCELLED+"), "STOPPED:143"),
    ],
)
def test_state_follows_all_tasks(store, slurm, story, queue, state):
    slurm.queue = tasks(*queue)
    events = [] if story == "new" else (SharedWorld() if story == "killed" else ended(story)).recorded
    paths = store(events)
    assert f"  {state}  " in call("status", paths.root).splitlines()[0]
    assert state in call("list", "--runs", paths.root.parent).split()
    assert "before it started the run" not in call("explain", paths.root)


def test_killed_jobs_are_not_shown_as_joined(store, slurm):
    slurm.queue = tasks("PENDING+", "FAILED", "CANCELLED")
    assert job_states(store(SharedWorld().recorded)) == [("100_0", "LOST"), ("100_1", "LOST"), ("100_0", "QUEUED")]


@pytest.mark.parametrize(("first", "advises"), [("RUNNING", False), ("PENDING+", False), ("CANCELLED", True)])
def test_only_a_run_without_any_job_is_to_be_submitted_again(store, slurm, first, advises):
    slurm.queue = tasks(first, "CANCELLED", "CANCELLED")
    output = call("explain", store(ended("left").recorded).root)
    assert ("no job of the run is left" in output) == advises
    assert ("advice" in output) == advises


def test_requeued_task_that_fails_before_the_run_is_named(store, slurm):
    slurm.queue = tasks("FAILED+", "CANCELLED", "CANCELLED")
    assert "job 100 was requeued, but ended as FAILED" in call("status", store(ended("left").recorded).root)


@pytest.mark.parametrize("command", ["stop", "cancel"])
@pytest.mark.parametrize(
    ("story", "queue", "cancelled"),
    [
        ("new", ("PENDING", "PENDING", "CANCELLED"), ["100"]),
        ("left", ("PENDING+", "PENDING+", "CANCELLED"), ["100"]),
        ("left", ("RUNNING+", "PENDING+", "PENDING"), ["100"]),
        ("left", ("RUNNING", "RUNNING", "CANCELLED"), ["100"]),  # they are about to requeue themselves
        ("finished", ("RUNNING", "CANCELLED", "PENDING"), ["100_2"]),  # the first runs the rest of its script
    ],
)
def test_run_without_a_head_loses_its_tasks(store, slurm, command, story, queue, cancelled):
    slurm.queue = tasks(*queue)
    call(command, store([] if story == "new" else ended(story).recorded).root)
    assert slurm.cancelled == cancelled


def test_stop_lets_the_running_tasks_save_and_cancel_does_not(store, slurm):
    slurm.is_held = True
    slurm.queue = tasks("RUNNING", "RUNNING", "PENDING")
    paths = store(SharedWorld().recorded)
    call("stop", paths.root, "--no-wait")
    assert (slurm.cancelled, paths.stop.read_text()) == (["100_2"], "100")
    assert call("cancel", paths.root, "--dry-run") == "scancel 100\n"


def test_any_task_can_leave_but_not_the_array(store, slurm):
    slurm.is_held = True
    paths = store(SharedWorld().recorded)
    call("leave", paths.root, "100_0", "--no-wait")
    assert paths.leave_request("stay-101").exists()
    assert "whole array" in call("leave", paths.root, "100", code=2)
    assert "scancel 100_2" in call("leave", paths.root, "100_2", code=2)


def test_follower_goes_on_into_the_next_session(store):
    paths = store(ended("left").recorded)

    def resume(_):
        with paths.events.open("a") as file:
            file.writelines(event.to_line() for event in later(ended("finished").recorded, 100))

    assert follow(paths, io.StringIO(), False, lambda: False, wait=resume, history=3, awaits_tasks=True) == 0


def test_followers_end_with_the_last_task(store, slurm):
    paths = store(ended("left").recorded)
    slurm.queue = tasks("CANCELLED", "PENDING+", "CANCELLED")
    assert not liveness.EndedCheck(paths, DesertedCheck(paths))()
    with pytest.raises(TimeoutError):
        Run(paths.root).wait(timeout=0)
    slurm.queue = tasks("CANCELLED", "CANCELLED+", "CANCELLED")
    assert Run(paths.root).wait() == 75
    assert "no job of the run is left" in call("status", paths.root, "--follow", code=75)


def test_planned_move_of_the_head_takes_one_line():
    formatter = EventFormatter()
    lines = [" ".join(line.split()[1:]) for line in map(formatter.line, after_move().recorded) if line]
    assert lines[0] == "run titan in job array 100 started: 3 jobs share its 3 replicas"
    assert [line for line in lines if "head" in line or "controller" in line] == ["the head has moved to node1"]


def test_notifications_name_no_failure():
    state = RunState()
    kinds = []
    for event in ended("left").recorded:
        if notification := notice(event, state):
            kinds.append(notification[0])
        state = observe(state, event)
    assert set(kinds) - {"job_left"} == {"job_joined", "ended"}


def test_goodput_counts_only_the_nodes_that_were_held():
    first = ended("left").recorded
    ledger = Ledger([*first, *later(ended("finished").recorded, 1000)])
    goodput = measure(ledger)
    assert not ledger.has_failed
    assert goodput.lost == goodput.away == 0
    assert goodput.possible == pytest.approx(2 * (first[-1].t - 1001) + 2 * 10, abs=0.2)
    stop = next(event for event in first if event.kind is Kind.STOP_REQUESTED)
    assert ledger.sessions[0].stopped == stop.t


def test_wait_for_the_lease_is_no_time_in_the_queue():
    first = ended("left").recorded
    second = later(ended("finished").recorded, 1000)
    early = [replace(e, data={**e.data, "age": 40.0}) if e.kind is Kind.JOB_JOINED else e for e in second]
    prompt, late = (report.compute(Ledger([*first, *events])) for events in (second, early))
    assert late.goodput.possible - prompt.goodput.possible == pytest.approx(2 * 40, abs=0.1)
    assert prompt.status.jobs[1].waited - late.status.jobs[1].waited == pytest.approx(40, abs=0.1)


def test_vote_that_fails_as_a_job_is_cancelled_is_no_cost_of_failures():
    world = SharedWorld()
    world.begin_leave("101", LeaveCause.PREEMPTED, "it received SIGTERM", within=0.0)
    vote = {"attempt": 1, "step": 11, "train_step": 11, "quorum_id": 1}
    world.take(Kind.COMMIT, 1, committed=False, **vote)
    world.exit(0)
    world.wait(6)
    world.take(Kind.COMMIT, 1, committed=True, again=True, **vote)
    world.step = 11
    world.train(5)
    assert measure(Ledger(world.recorded)).lost == 0


def test_accounting_asks_for_the_array_once_and_matches_its_tasks():
    events = SharedWorld().recorded
    assert accounting.job_ids(events) == ["100"]
    fields = ["100_1.0", "RUNNING", "0:0", "", "1", "node1", "1000", "", "10", "", "c", "sft-r1-s1", ""]
    records = slurm_rows.account(slurm_rows.SEPARATOR.join(fields) + "\n")
    steps = accounting.reconcile(events, [], records, None).steps
    assert [(step.job_id, step.row is not None) for step in steps] == [("100_0", False), ("100_1", True)]

"""The views, the incidents and the goodput of a run that further jobs join."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Kind
from slurm_ft.core.job_state import LeaveCause
from slurm_ft.core.spec import Budget, Policy
from slurm_ft.core.state import State
from slurm_ft.observe import accounting, report
from slurm_ft.observe.goodput import measure
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.metrics import RunMetrics
from slurm_ft.observe.render import page
from slurm_ft.observe.render.top_data import Watch
from slurm_ft.slurm.commands import CommandResult, Commands
from slurm_ft.util.files import write_json
from tests.support.histories import write_run
from tests.support.joined_world import JoinedWorld

REQUEUED = "4712|4712|PENDING|1|N/A|Priority|\n"


@pytest.fixture(autouse=True)
def slurm(monkeypatch):
    """Records Slurm's commands, which print `queue`. The run's head seems alive."""
    slurm = SimpleNamespace(queue="", calls=[])

    def execute(self, program, *arguments, **_):
        slurm.calls.append(program)
        return CommandResult(0, slurm.queue, "")

    monkeypatch.setattr(Commands, "execute", execute)
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: True)
    return slurm


def call(*arguments):
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def rows(output):
    return [" ".join(line.split()) for line in output.splitlines()]


def joined(**layout):
    """Job 4712 has started at 1008, has joined at 1010, and replica 2 has committed from 1016 to 1020."""
    world = JoinedWorld(**layout)
    world.train(9)
    world.offer("4712", *(f"extra{index}" for index in range(world.hosts)), age=2.0)
    world.train(5)
    world.heal(2)
    world.train(5)
    return world


def rejoin(world, job="4713"):
    world.train(10)
    return world.admit(job, 2, *(f"other{index}" for index in range(world.hosts)), steps=5)


def left_and_replaced():
    world = joined()
    world.leave("4712", 2)
    return rejoin(world)


def lost(**layout):
    world = joined(**layout)
    world.lose("4712", 2)
    return world


def given_up():
    """Replica 2 has used up its restarts, and its job has left unused."""
    world = joined(policy=Policy(in_place=Budget(0, 60), step=Budget(0, 60)))
    world.crash(2)
    world.exit(2)
    world.train(70)
    assert (world.replica(2).state, world.replica(2).hosts) == (State.FAILED, ())
    return world


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize("story", [JoinedWorld, left_and_replaced, lost, given_up])
def test_all_views_show_a_run_with_replicas_that_lack_nodes(tmp_path, story, has_ended):
    world = story()
    if has_ended:
        world.finish()
    paths = write_run(tmp_path / "run", world.recorded)
    jobs = [event.data["job_id"] for event in world.recorded if event.kind is Kind.JOB_JOINED]
    for view in (*(call(name, paths.root) for name in ("status", "explain", "report")), page.of_run(paths)):
        assert all(job in view for job in jobs)
        assert ("JOINED_JOB" in view or "Joined jobs" in view) == bool(jobs)
    for name in ("status", "explain", "report"):
        run = json.loads(call(name, paths.root, "--json"))["run"]
        assert [job["job_id"] for job in run.get("joined_jobs", ())] == jobs
    assert Watch(paths).poll().status.replicas[2].hosts == world.replica(2).hosts


def test_status_lists_each_stay_a_refusal_and_a_job_that_will_be_back(tmp_path, slurm):
    world = left_and_replaced()
    world.take(Kind.JOB_REFUSED, job_id="4714", why="it has 2 GPUs", hint="ask for 8")
    paths = write_run(tmp_path / "run", world.recorded)
    slurm.queue = REQUEUED
    *table, queued = rows(call("status", paths.root))[-5:]
    assert table == [
        "JOINED_JOB STATE HOSTS REPLICAS STARTED ELAPSED REASON",
        "4712 LEFT extra0 2 1970-01-01 00:16:48 UTC 0:13 its time limit is near",
        "4713 JOINED other0 2 1970-01-01 00:17:11 UTC 0:05 -",
        "4714 REFUSED - - 1970-01-01 00:17:16 UTC - it has 2 GPUs; ask for 8",
    ]
    assert queued.startswith("4712 QUEUED - - - - jobs with a higher priority")
    assert "QUEUED" in page.of_run(paths)
    assert "further jobs: 4713 (joined), 4712 (queued)" in Watch(paths).poll().notes


def test_a_leaving_job_shows_the_replicas_that_it_still_has(tmp_path):
    world = JoinedWorld(vacant=2)
    world.offer("4712", "extra0", "extra1")
    world.heal(2)
    world.heal(3)
    world.train(2)
    world.leave("4712", 2)
    row = rows(call("status", write_run(tmp_path / "run", world.recorded).root))[-1]
    assert row.startswith("4712 LEAVING extra[0-1] 3 ")


@pytest.mark.parametrize(("state", "shown"), [("PENDING", ["QUEUED"]), ("RUNNING", ["SUBMITTED"]), ("CANCELLED", [])])
def test_the_job_of_replenish_has_one_row_until_it_joins(tmp_path, slurm, state, shown):
    def states():
        paths = write_run(tmp_path / "run", world.recorded)
        return [job["state"] for job in json.loads(call("status", paths.root, "--json"))["run"].get("joined_jobs", ())]

    world = JoinedWorld()
    world.take(Kind.JOB_SUBMITTED, job_id="4712", nodes=1)
    slurm.queue = f"4712|4712|{state}|0|N/A|Priority|\n"
    assert states() == shown
    world.offer("4712", "extra0")
    assert states() == ["JOINED"]


def test_slurm_is_not_asked_while_no_job_has_left(tmp_path, slurm):
    call("status", write_run(tmp_path / "run", joined().recorded).root)
    assert slurm.calls == []


def test_explain_says_what_a_vacant_and_a_leaving_replica_wait_for(tmp_path):
    vacant = call("explain", write_run(tmp_path / "vacant", JoinedWorld().recorded).root, 2)
    assert "nothing has failed" in vacant and "next: it starts when another job calls `slurm-ft join`" in vacant
    world = joined()
    world.begin_leave("4712", LeaveCause.PREEMPTED, "it was preempted")
    leaving = call("explain", write_run(tmp_path / "leaving", world.recorded).root, 2)
    assert "next: it releases its nodes" in leaving and "4712 LEAVING" in " ".join(leaving.split())


def test_the_id_of_a_joined_job_finds_the_run(tmp_path):
    paths = write_run(tmp_path / "runs" / "wanted", joined().recorded)
    write_run(tmp_path / "runs" / "newer", JoinedWorld().recorded)
    paths.joined_session("key").parent.mkdir()
    write_json(paths.joined_session("key"), {"job_id": "L123", "task": ""})
    assert json.loads(call("status", "L123", "--runs", tmp_path / "runs", "--json"))["run"]["folder"] == str(paths.root)


# --- Incidents -------------------------------------------------------------------------------------------------------


def incidents(world):
    return Ledger(world.recorded).incidents.all


def test_a_leave_is_no_incident_and_no_restart():
    computed = report.compute(Ledger(left_and_replaced().recorded))
    assert (computed.incidents, computed.status.restarts) == ((), 0)


@pytest.mark.parametrize("is_rank_first", [False, True])
@pytest.mark.parametrize(("failure", "causes"), [({"signal": "SIGTERM"}, []), ({"code": 1}, ["exit 1"])])
def test_slurms_sigterm_to_a_joined_job_is_no_incident(is_rank_first, failure, causes):
    world = joined()
    steps = [
        lambda: world.begin_leave("4712", LeaveCause.REQUESTED, "Slurm ends it", is_signaled=True),
        lambda: world.take(Kind.RANK_FAILED, 2, attempt=1, rank=0, what="rank 0 has ended", **failure),
    ]
    for step in reversed(steps) if is_rank_first else steps:
        step()
    assert [incident.cause for incident in incidents(world)] == causes


def test_a_lost_job_is_one_incident_until_its_replica_trains_in_another():
    world = lost(hosts=2)
    [incident] = incidents(world)
    assert (incident.cause, incident.what, incident.host) == ("job lost", "job 4712 was lost", "")
    assert incident.outcome_description == "waiting for a job to join"
    [incident] = incidents(rejoin(world))
    assert (incident.outcome, incident.restart_description, incident.source) == ("healed", "in job 4713", "peer")
    assert incident.recovery_seconds == pytest.approx(15 + 11, abs=0.1)  # its agents were silent for 15 s


def test_a_recovery_that_a_leave_interrupts_ends_in_the_next_job():
    world = joined()
    world.crash(2)
    assert world.replica(2).attempt == 2
    world.begin_leave("4712", LeaveCause.TIME_LIMIT, "its time limit is near", within=0.0)
    world.exit(2)
    [incident] = incidents(rejoin(world))
    assert (incident.cause, incident.outcome, incident.relaunched_attempt) == ("exit 1", "healed", 3)


def test_a_replica_that_was_given_up_recovers_in_a_later_job():
    world = given_up()
    assert [incident.outcome for incident in incidents(world)] == ["given up"]
    computed = report.compute(Ledger(rejoin(world).recorded))
    assert [(incident.outcome, incident.new_job) for incident in computed.incidents] == [("healed", "4713")]
    assert not any("each time" in advice or "given up" in advice for advice in computed.advice)


def test_a_run_that_fails_is_not_put_down_to_a_replica_that_waits_for_a_job():
    world = lost(policy=Policy(in_place=Budget(0, 60), step=Budget(0, 60)))
    world.take(Kind.STEP_ENDING, 2, then="FAILED", why="no job has joined")
    computed = report.compute(Ledger(world.recorded))
    assert [incident.outcome for incident in computed.incidents] == ["stopped"]
    assert not any("replica 2" in advice for advice in computed.advice)


@pytest.mark.parametrize(("story", "is_well"), [(JoinedWorld, 1), (left_and_replaced, 1), (lost, 0)])
def test_only_a_failure_makes_a_vacant_replica_an_alarm(tmp_path, story, is_well):
    world = story()
    [sample] = RunMetrics(write_run(tmp_path / "run", world.recorded)).read(world.now)["slurm_ft_run_well"]
    assert sample.value == is_well


# --- Goodput ---------------------------------------------------------------------------------------------------------


def parts(world):
    goodput = measure(Ledger(world.recorded))
    return {
        name: round(getattr(goodput, name)) for name in ("possible", "useful", "waiting", "lost", "away", "planned")
    }


def test_a_vacant_replica_holds_no_time():
    world = JoinedWorld()
    world.train(20)
    assert parts(world) == {"possible": 40, "useful": 40, "waiting": 0, "lost": 0, "away": 0, "planned": 0}


def test_a_joined_job_counts_from_its_start_until_it_has_left():
    # The head's job counts from 1001 to 1036, and the others from 1008 to 1021 and from 1031 on.
    assert parts(left_and_replaced()) == {
        "possible": 2 * 35 + 13 + 5,
        "useful": 2 * 35 + 5 + 4,
        "waiting": 0,
        "lost": 0,
        "away": 0,
        "planned": 8 + 1,
    }


def test_the_idle_nodes_of_a_joined_job_count():
    world = JoinedWorld(hosts=2)
    world.offer("4712", "extra0", "extra1", "extra2")
    world.heal(2)
    world.train(20)
    assert (parts(world)["possible"], parts(world)["planned"]) == (3.5 * 20, 0.5 * 20 + 1)


def test_the_wait_for_the_next_job_is_no_downtime():
    measured = parts(rejoin(lost()))  # job 4712 is killed at 1020 and given up at 1035, and the next joins at 1045
    assert measured["possible"] == 2 * 49 + 27 + 5
    assert (measured["away"], measured["planned"]) == (15 + 1, 8)


def test_a_replica_that_has_lost_its_node_counts_once_in_a_joined_job():
    world = JoinedWorld(own=3, vacant=0)
    world.take(Kind.AGENT_UNREACHABLE, 2, host="node2")
    world.take(Kind.HOST_REMOVED, host="node2")
    world.exit(2)
    world.train(10)
    world.offer("4712", "extra0")
    assert world.replica(2).hosts == ("extra0",)
    world.heal(2)
    world.train(10)
    assert parts(world)["possible"] == 3 * 20


def test_the_report_has_the_goodput_and_the_node_hours_without_any_failure():
    world = joined()
    world.wait(3600 - 12)
    world.finish()
    lines = report.lines(report.compute(Ledger(world.recorded)))
    assert "joined jobs held 1.00 node hours" in lines
    assert any(line.startswith("goodput: ") for line in lines)


def test_sacct_is_asked_for_the_job_in_which_a_job_step_ran():
    events = left_and_replaced().recorded
    assert accounting.job_ids(events) == ["4711", "4712", "4713"]
    steps = accounting.reconcile(events, [], [], None).steps
    assert [(step.job_id, step.name, bool(step.ended)) for step in steps] == [
        ("4711", "sft-r0-s1", False),
        ("4711", "sft-r1-s1", False),
        ("4712", "sft-r2-s1", True),
        ("4713", "sft-r2-s2", False),
    ]

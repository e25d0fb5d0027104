"""The views, `stop` and `cancel` for a run that spans several jobs, or waits for one."""

import json
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from slurm_ft.cli import cli
from slurm_ft.core.events import Kind
from slurm_ft.observe import report, story
from slurm_ft.observe.event_lines import EventFormatter
from slurm_ft.observe.ledger import Ledger
from slurm_ft.observe.metrics import RunMetrics
from slurm_ft.observe.render import page
from slurm_ft.observe.render.page_charts import Axis
from slurm_ft.observe.render.top_data import Watch
from slurm_ft.run_folder.paths import RunPaths
from slurm_ft.slurm.client import SubmittedJob
from slurm_ft.slurm.commands import CommandResult, Commands
from slurm_ft.slurm.views import Unreachable
from slurm_ft.submit.submitted_run import record_submission
from slurm_ft.util.files import write_json
from tests.support.histories import T0, History, write_run

REQUEUED = "4711|4711|PENDING|1|1800000000|Priority|\n"
LINK = "4712|4712|PENDING|0|N/A|Dependency|\n"


@pytest.fixture(autouse=True)
def slurm(monkeypatch):
    """Records Slurm's commands. They print `queue`, or time out if that is None."""
    slurm = SimpleNamespace(queue="", calls=[])

    def execute(self, program, *arguments, **_):
        slurm.calls.append((program, arguments[-1]))
        return Unreachable("squeue timed out") if slurm.queue is None else CommandResult(0, slurm.queue, "")

    monkeypatch.setattr(Commands, "execute", execute)
    return slurm


def call(*arguments):
    result = CliRunner().invoke(cli, list(map(str, arguments)))
    assert result.exit_code == 0, result.output
    return result.output


def training(**start):
    return History(1, **start).launch(0.1, 0).ranks(0.5, 0).progressed(1, 0)


def failed_twice():
    history = training().killed(2, 0, traceback="old output").cleared(2.1, 0).ranks(2.5, 0, 2, "in place")
    return history.progressed(3, 0, 2).killed(10, 0, 2, what="another cause")


def between_jobs(root, code=75):
    history = training() if code is None else training().ended(10, code, "the time limit is near")
    return write_run(root, history.sorted())


def test_all_views_show_the_reason_and_the_expected_start(tmp_path, slurm):
    paths = between_jobs(tmp_path / "run")
    slurm.queue = REQUEUED
    views = [call(name, paths.root) for name in ("status", "explain", "report")]
    views += [call("list", "--runs", tmp_path), page.of_run(paths)]
    for view in views:
        assert "QUEUED" in view and "submit it again" not in view
    for view in (*views, Watch(paths).poll().notes[0]):
        assert "priority" in view.lower() and "2027-01-15" in view


@pytest.mark.parametrize(
    ("code", "queue", "job"),
    [
        pytest.param(75, REQUEUED + LINK, "4711", id="requeued"),
        pytest.param(None, REQUEUED, "4711", id="killed and requeued by Slurm"),
        pytest.param(75, "4711|4711|COMPLETING|1|N/A|None|\n", "4711", id="being requeued"),
        pytest.param(75, "4711|4711|CANCELLED|1|N/A|None|\n", None, id="cancelled"),
        pytest.param(75, "4711|4711|PENDING|0|N/A|None|\n", None, id="reused ID"),
        pytest.param(75, LINK, "4712", id="chain"),
        pytest.param(None, "4711|4711|SUSPENDED|0|N/A|None|\n" + LINK, None, id="suspended"),
        pytest.param(0, REQUEUED + LINK, None, id="finished"),
        pytest.param(0, "4800|4800|PENDING|0|N/A|None|\n", "4800", id="submitted again"),
    ],
)
def test_which_job_a_run_waits_for(tmp_path, slurm, code, queue, job):
    paths = between_jobs(tmp_path / "run", code)
    write_json(paths.chain, {"links": ["4711", "4712"]})
    write_json(paths.submitted, {"job_id": "4800"})
    slurm.queue = queue
    run = json.loads(call("status", paths.root, "--json"))["run"]
    assert (run["queued"] or {}).get("job_id") == job
    assert run["exit_code"] == code and run["state"] != "QUEUED"


def views_of(paths):
    views = [call(name, paths.root) for name in ("status", "explain", "report")]
    return [*views, call("list", "--runs", paths.root.parent), page.of_run(paths), *Watch(paths).poll().notes[:1]]


@pytest.mark.parametrize("code", [75, None])
@pytest.mark.parametrize(
    ("state", "told", "advice"),
    [
        (
            "FAILED",
            "ended as FAILED before it started the run",
            "how its script gets to `slurm-ft run` after a requeue",
        ),
        ("CANCELLED", "ended as CANCELLED before it started the run", "advice: to resume the run, submit it again"),
        (None, "has not started the run, and Slurm does not list it", "`sacct --duplicates -j 4711`"),
    ],
)
def test_all_views_name_a_requeued_job_that_has_not_started_the_run(tmp_path, slurm, code, state, told, advice):
    paths = between_jobs(tmp_path / "run", code)
    write_json(paths.again, {"after": "4711", "job_id": "4711"})
    slurm.queue = f"4711|4711|{state}|1|N/A|None|\n" if state else ""
    views = views_of(paths)
    assert [f"job 4711 was requeued, but {told}" in view for view in views] == [True] * 6
    assert advice in views[1] and "unless it is in the queue" not in views[1]
    slurm.calls.clear()
    assert json.loads(call("status", paths.root, "--json"))["run"]["missed_job"] == {"job_id": "4711", "state": state}
    assert len(slurm.calls) == 1


@pytest.mark.parametrize(
    ("restart", "queue", "files", "job"),
    [
        pytest.param(0, "4711|4711|FAILED|0|N/A|None|\n", {}, None, id="not requeued"),
        pytest.param(1, "4711|4711|FAILED|1|N/A|None|\n", {}, None, id="requeued before the run"),
        pytest.param(0, "4711|4711|FAILED|1|N/A|None|\n", {}, "4711", id="requeued by Slurm"),
        pytest.param(0, "4711|4711|FAILED|1|N/A|None|\n", {"skipped": {"job_id": "4711"}}, None, id="skipped"),
        pytest.param(0, "", {}, None, id="forgotten, and not requeued"),
        pytest.param(0, REQUEUED, {"again": {"job_id": "4711"}}, None, id="pending"),
        pytest.param(0, None, {"again": {"job_id": "4711"}}, None, id="no response"),
        pytest.param(0, "", {"chain": {"links": ["4710", "4711", "4712"]}}, "4712", id="next link"),
        pytest.param(0, "", {"chain": {"links": ["4710", "4711"]}}, None, id="last link"),
        pytest.param(0, "", {"submitted": {"job_id": "4800"}}, "4800", id="submitted again"),
        pytest.param(0, "", {"submitted": {"job_id": "4700"}}, None, id="older submission"),
        pytest.param(0, "", {"submitted": {"job_id": "4800", "cluster": "other"}}, None, id="other cluster"),
    ],
)
def test_which_job_has_missed_the_run(tmp_path, slurm, monkeypatch, restart, queue, files, job):
    monkeypatch.setattr("slurm_ft.observe.listing.holder", lambda _: SimpleNamespace(epoch=1))
    state = {"t": T0 + 10, "job_id": "4711", "cluster": "slurm", "started": T0, "ended": 75}
    paths = write_run(tmp_path / "run", training(restart=restart).ended(10, 75).sorted(), state)
    for name, content in files.items():
        write_json(getattr(paths, name), content)
    slurm.queue = queue
    [listed] = json.loads(CliRunner().invoke(cli, ["list", "--runs", str(tmp_path), "--json"]).stdout)["runs"]
    for run in (listed, json.loads(call("status", paths.root, "--json"))["run"]):
        assert run.get("missed_job", {}).get("job_id") == job


def test_metrics_ask_for_a_missed_job_once_a_minute(tmp_path, slurm):
    metrics = RunMetrics(between_jobs(tmp_path / "run"))
    slurm.queue = REQUEUED
    assert "slurm_ft_missed_job_info" not in metrics.read(T0 + 100)
    slurm.queue = "4711|4711|FAILED|1|N/A|None|\n"
    assert "slurm_ft_missed_job_info" not in metrics.read(T0 + 159)
    [sample] = metrics.read(T0 + 160)["slurm_ft_missed_job_info"]
    assert sample.labels == {"run": "run", "job_id": "4711", "state": "FAILED"}
    assert len(slurm.calls) == 2


def parked(is_stranded):
    history = History(2)
    for replica in range(2):
        history.launch(0.1, replica).ranks(0.5, replica).progressed(1, replica)
    history.at(5, Kind.AGENT_LOST, 1, step=1, index=0, host="node2", what="node2 was lost")
    history.at(6, Kind.STEP_ENDING, 1, step=1, then="PENDING", why="node2 was lost")
    history.at(7, Kind.STEP_EXITED, 1, step=1, code=1, what="ended").at(8, Kind.PARKED, 1, why="node2 was lost")
    if is_stranded:
        history.at(9, Kind.HOST_REMOVED, host="node2").at(10, Kind.STRANDED, 1, why="no spare node is left")
    return history


@pytest.mark.parametrize(
    ("is_alive", "is_stranded", "outcome"),
    [
        (True, False, "waiting for a node"),
        (True, True, "cannot return in this job for lack of a node"),
        (False, False, "interrupted by the end of the job"),
    ],
)
def test_no_view_calls_a_replica_recovering_that_is_not(tmp_path, monkeypatch, is_alive, is_stranded, outcome):
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: is_alive)
    paths = write_run(tmp_path / "run", parked(is_stranded).sorted())
    [in_top] = Watch(paths).poll().incidents
    views = [call(name, paths.root) for name in ("status", "explain", "report")]
    for view in (*views, page.of_run(paths), in_top.outcome_description):
        assert outcome in view and "recovering" not in view
    failure = json.loads(CliRunner().invoke(cli, ["status", str(paths.root), "--json"]).stdout)["last_failure"]
    assert (failure["parked"], failure.get("stranded", False)) == (True, is_stranded)


def test_stranded_replica_that_borrows_a_node_is_recovering_again():
    history = parked(is_stranded=True).at(11, Kind.HOST_REPLACED, 1, bad="node2", spare="node3")
    [incident] = Ledger(history.sorted()).incidents.all
    assert incident.outcome_description == "recovering"


def test_list_queries_once_and_works_without_a_response(tmp_path, slurm):
    between_jobs(tmp_path / "a")
    between_jobs(tmp_path / "b")
    slurm.queue = None
    listed = call("list", "--runs", tmp_path)
    assert listed.count("cannot tell whether a job is queued") == len(slurm.calls) == 1
    assert str(tmp_path / "a") in listed


@pytest.mark.parametrize("command", ["stop", "cancel"])
def test_only_the_queued_array_task_is_cancelled(tmp_path, slurm, command):
    paths = between_jobs(tmp_path / "run")
    write_json(paths.session, {"job_id": "4711", "task": "4700_3"})
    write_json(paths.submitted, {"job_id": "4700"})
    slurm.queue = "4700|4700_[4-9]|PENDING|0|N/A|Resources|\n"
    assert "already ended" in call(command, paths.root)
    assert "4700_3" in call("list", "--runs", tmp_path)
    slurm.queue += REQUEUED
    call(command, paths.root)
    assert slurm.calls[-1] == ("scancel", "4700_3") and not paths.stop.exists()


@pytest.mark.parametrize("queue", [None, "4711|4711|RUNNING|1|N/A|None|\n"])
def test_stop_that_cannot_cancel_names_its_job(tmp_path, slurm, queue):
    paths = between_jobs(tmp_path / "run")
    write_json(paths.again, {"after": "4711", "job_id": "4711"})
    slurm.queue = queue
    call("stop", paths.root)
    assert paths.stop.read_text() == "4711"


@pytest.mark.parametrize("records_end", [True, False])
def test_next_job_recovers_and_its_wait_costs_nothing(records_end):
    first = failed_twice().ended(10, 75) if records_end else failed_twice()
    second = training(restart=1).at(-0.1, Kind.HEAD_STARTED, host="node1").ended(10)
    ledger = Ledger(first.sorted() + [replace(event, t=event.t + 1000) for event in second.sorted()])
    data = report.to_json(report.compute(ledger))
    assert [data["run"][f"total_{name}"] for name in ("elapsed", "waited", "restarts")] == [20, 990, 2]
    assert data["goodput"]["possible"] == 19
    assert [incident["outcome"] for incident in data["incidents"]] == ["healed", "healed"]


def test_output_of_a_recovered_failure_is_not_quoted_for_another(tmp_path):
    history = failed_twice().at(11, Kind.STEP_ENDING, 0, step=1, then="FAILED", why="no node")
    history.at(12, Kind.STEP_EXITED, 0, step=1, code=1, what="ended").ended(13, 75)
    paths = write_run(tmp_path / "run", history.sorted())
    for view in (call("explain", paths.root), call("report", paths.root)):
        assert "unresolved when its job ended" in view and "old output" not in view


@pytest.mark.parametrize("submitit", [False, True])
def test_no_view_promises_a_job_that_is_not_queued(tmp_path, submitit):
    history = training(submitit=submitit).killed(100, 0).ended(101, 75)
    paths = write_run(tmp_path / "run", history.sorted())
    views = "".join(call(name, paths.root) for name in ("status", "explain", "report"))
    for claim in ("next job", "resumes in", "work that was lost"):
        assert claim not in views
    assert ("--run-dir" in views) != submitit
    assert ("`checkpoint` method" in views) == submitit


@pytest.mark.parametrize("oom", [False, True])
def test_node_of_a_leak_need_not_be_avoided(tmp_path, oom):
    history = History(2).launch(0.1, 0)
    for attempt in (1, 2, 3):
        t = 10 * attempt
        history.ranks(t, 0, attempt).progressed(t + 1, 0, attempt)
        history.killed(t + 2, 0, attempt, oom=oom).cleared(t + 3, 0, attempt)
    paths = write_run(tmp_path / "run", history.ended(40).sorted())
    assert ("avoid this node" in call("report", paths.root)) != oom


def test_last_failure_may_be_dated_before_the_previous_one():
    incidents = Ledger(failed_twice().sorted()).incidents.all
    incidents[1].failed = T0
    assert story.last(incidents).what == "another cause"


def test_two_recovery_bars_are_to_scale():
    history = failed_twice().cleared(11, 0, 2).ranks(12, 0, 3, "in place").progressed(20, 0, 3)
    bars = page.bars(report.compute(Ledger(history.sorted())), Axis(T0, T0 + 20))
    assert [round(sum(width for _, _, width, _ in bar.parts)) for bar in bars] == [100, 10]


def test_one_model_is_not_described_as_a_replica(tmp_path, monkeypatch):
    monkeypatch.setattr("slurm_ft.core.missing_nodes.may_park", lambda *_: True)
    history = History(1).at(1, Kind.PARKED, 0, hosts=["node1"], why="node1 was lost")
    paths = write_run(tmp_path / "run", history.sorted())
    views = call("status", paths.root) + call("explain", paths.root)
    assert "the run pauses" in views and "PARKED" not in views and "--min-replicas" not in views
    history.at(2, Kind.SAVE_ENDED, complete=True, step=3, why="written by replica 0")
    *_, line = map(EventFormatter().line, history.sorted())
    assert line.endswith("training step 3 saved")


@pytest.fixture
def submitted(tmp_path, slurm):
    """The folder of a script whose job is queued."""
    paths = RunPaths(tmp_path / "job-4800")
    paths.create()
    write_json(paths.submitted, {"job_id": "4800"})
    slurm.queue = "4800|4800|PENDING|0|N/A|Priority|\n"
    return paths


@pytest.mark.parametrize("starts", [True, False])
def test_follow_does_not_take_an_older_end_for_that_of_a_new_job(submitted, monkeypatch, starts):
    old = training().ended(10, 75, "the old end").sorted()
    new = training(job_id="4800").ended(10).sorted() if starts else []
    write_run(submitted.root, old)
    logs = [old, old + new]

    def is_gone(_):
        submitted.events.unlink()
        write_run(submitted.root, logs.pop(0))
        return not logs

    monkeypatch.setattr("slurm_ft.observe.jobs.JobWatch.__call__", is_gone)
    monkeypatch.setattr("time.sleep", lambda _: None)
    result = CliRunner().invoke(cli, ["status", str(submitted.root), "--follow"])
    assert result.exit_code == (0 if starts else 1)
    assert "job 4800" in result.output and "the old end" not in result.output


def test_a_queued_run_cannot_save(submitted):
    result = CliRunner().invoke(cli, ["save", str(submitted.root), "--no-wait"])
    assert "is queued" in result.output and not submitted.save.exists()


def test_a_queued_script_lacks_no_file(submitted):
    assert "warning" not in call("explain", submitted.root)


def test_stop_does_not_wait_for_a_job_that_was_cancelled_in_the_queue(submitted, slurm, monkeypatch):
    slurm.queue = ""
    monkeypatch.setattr("slurm_ft.cli.stop.was_cancelled", lambda *_: True)
    assert "cancelled before it started" in call("stop", submitted.root, "--no-wait")


def submit(paths, slurm, *jobs):
    record_submission(paths, "job", [SubmittedJob(job) for job in jobs])
    slurm.queue += "".join(f"{job}|{job}|PENDING|0|N/A|Dependency|\n" for job in jobs)


def cancelled(slurm):
    return [job for program, job in slurm.calls if program == "scancel"]


@pytest.mark.parametrize("command", ["stop", "cancel"])
def test_all_submissions_are_cancelled_from_the_last(submitted, slurm, command):
    submit(submitted, slurm, "4801", "4802")
    submit(submitted, slurm, "4803", "4804")
    assert "job 4800 is queued" in call("status", submitted.root)
    call(command, submitted.root)
    assert cancelled(slurm) == ["4804", "4803", "4802", "4801", "4800"]


def test_stop_lets_the_running_job_save_and_cancels_the_next(tmp_path, slurm, monkeypatch):
    monkeypatch.setattr("slurm_ft.observe.liveness.is_held", lambda *_: True)
    paths = between_jobs(tmp_path / "run", None)
    slurm.queue = "4711|4711|RUNNING|0|N/A|None|\n"
    submit(paths, slurm, "4800")
    assert "scancel 4800" in call("stop", paths.root, "--dry-run")
    call("stop", paths.root, "--no-wait")
    assert cancelled(slurm) == ["4800"] and paths.stop.exists()


def test_a_submission_forgets_ended_jobs_whose_id_may_be_reused(submitted, slurm):
    reused, slurm.queue = slurm.queue, ""
    submit(submitted, slurm, "4801")
    slurm.queue += reused
    call("cancel", submitted.root)
    assert cancelled(slurm) == ["4801"]


@pytest.mark.parametrize("queue", ["", "4800|4800|CANCELLED|0|N/A|None|\n"])
def test_nothing_waits_for_a_job_that_has_ended_without_starting_the_run(submitted, slurm, queue):
    slurm.queue = queue
    assert "NEVER_RAN" in call("list", "--runs", submitted.root.parent)
    assert json.loads(call("list", "--runs", submitted.root.parent, "--json"))["runs"][0]["state"] == "WAITING"
    for command in (["save"], ["status", "--follow"]):
        result = CliRunner().invoke(cli, [*command, str(submitted.root)])
        assert result.exit_code == 1 and "never started" in result.output
    assert "before it started" in call("stop", submitted.root)
    assert "job 4800 has already ended" in call("cancel", submitted.root) and not cancelled(slurm)
    explained = call("explain", submitted.root)
    assert "never started" in explained and "run.json" not in explained
    assert not submitted.save.exists() and not submitted.stop.exists()


@pytest.mark.parametrize(("queue", "cluster"), [(None, ""), ("", "other"), ("4800|4800|COMPLETING|1|N/A|None|\n", "")])
def test_a_job_that_may_still_start_is_not_given_up(submitted, slurm, queue, cluster):
    record_submission(submitted, "job", [SubmittedJob("4800", cluster)])
    slurm.queue = queue
    assert "WAITING" in call("list", "--runs", submitted.root.parent)


@pytest.mark.parametrize("options", [[], ["--follow"]])
def test_an_unknown_number_may_be_a_job_that_has_not_started(tmp_path, options):
    between_jobs(tmp_path / "run", 0)
    result = CliRunner().invoke(cli, ["status", "4900", "--runs", str(tmp_path), *options])
    assert result.exit_code == 2
    assert "no replica 4900" in result.output and "job 4900, no run is known" in result.output
    assert "slurm-4900.out" in result.output


@pytest.mark.parametrize("has_other_run", [False, True])
@pytest.mark.parametrize(("command", "job"), [("status", "4900"), ("explain", "4900_1"), ("cancel", "4900_1")])
def test_a_queued_job_without_a_run_folder_says_why_it_waits(tmp_path, slurm, has_other_run, command, job):
    if has_other_run:
        between_jobs(tmp_path / "run", 0)
    slurm.queue = "4900|4900_[0-2]|PENDING|0|N/A|Priority|\n"
    result = CliRunner().invoke(cli, [command, job, "--runs", str(tmp_path)])
    assert result.exit_code == 2 and not cancelled(slurm)
    assert f"job {job} is queued" in result.output and f"`scancel {job}`" in result.output


@pytest.mark.parametrize(("limit", "is_reached"), [(-1, False), (1, True), (2, False)])
def test_advice_names_the_limit_that_has_prevented_a_requeue(tmp_path, limit, is_reached):
    history = training(restart=1, max_requeues=limit).ended(10, 75, "the time limit is near")
    paths = write_run(tmp_path / "run", history.sorted())
    assert ("has reached --max-requeues" in call("explain", paths.root)) is is_reached

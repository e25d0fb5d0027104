"""No command of a script gets the state of another that asks for the same folder."""

import pytest

from slurm_ft.core.events import Kind
from slurm_ft.core.reasons import Reason
from slurm_ft.core.spec import ReplicaSpec, RunSpec
from slurm_ft.errors import RunFolderError, TryAgain
from slurm_ft.head.skipping import skip_reason
from slurm_ft.launch.base import Session
from slurm_ft.submit.numbered_runs import folder_in_job, mark_skipped
from slurm_ft.util.files import write_json
from tests.support.histories import History


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Leaves what a `slurm-ft run` would. Returns the folder's name, with a `!` for a warning."""

    def run(arguments="", code=0, job="7", restart=0, is_named=False, program="train.py", stop=None):
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restart))
        spec = RunSpec("x", ReplicaSpec(("python", program, *arguments.split())))
        paths, warning = folder_in_job(str(tmp_path / "x"), spec, job, is_named)
        if skip_reason(paths, {"SLURM_RESTART_COUNT": str(restart)}):
            mark_skipped(paths, job)
        else:
            paths.create()
            write_json(paths.spec, spec.to_json())
            Session("s", job, ("node1",)).write(paths)
            history = History(1, restart=restart)
            if stop:
                history.at(0.5, Kind.STOP_REQUESTED, why="a stop", reason_code=stop, code=code)
            events = history.ended(1, code).sorted()
            paths.events.write_text("".join(event.to_line() for event in events))
        return paths.root.name + "!" * bool(warning)

    return run


def test_a_sweep_over_a_variable_has_a_run_for_each_value(run):
    assert [run(), run(), run()] == ["x", "x.2!", "x.3!"]
    assert [run(restart=1) for _ in range(4)] == ["x", "x.2", "x.3", "x.4!"]


def test_a_requeue_does_not_guess_among_identical_commands(run, tmp_path):
    run()
    run(code=75)
    with pytest.raises(RunFolderError) as raised:
        run(restart=1)
    assert f"--run-dir {tmp_path}/x.2" in raised.value.hint


@pytest.mark.parametrize("first", [{"code": 1}, {"is_named": True}], ids=str)
def test_a_retry_or_a_named_folder_continues_with_a_warning(run, first):
    assert [run(**first), run(**first)] == ["x", "x!"]


@pytest.mark.parametrize(
    ("is_named", "stop", "second"),
    [(True, Reason.USER_STOP, "x"), (False, Reason.USER_STOP, "x!"), (True, Reason.OTHER, "x!")],
)
def test_only_a_named_run_that_the_user_has_stopped_continues_without_a_warning(run, is_named, stop, second):
    assert [run(code=143, is_named=is_named, stop=stop), run(is_named=is_named)] == ["x", second]


def test_the_next_identical_command_does_not_take_a_run_that_is_being_requeued(run, tmp_path):
    run(code=75)
    write_json(tmp_path / "x" / "again.json", {"job_id": "7"})
    with pytest.raises(TryAgain):
        run()
    assert run(restart=1) == "x"


@pytest.mark.parametrize("later", [{"job": "8", "is_named": True}, {"restart": 1}], ids=str)
@pytest.mark.parametrize("date", ["20260105_120000", "20260106_090000"])
@pytest.mark.parametrize("tags", ["abc", "bc"])
def test_a_later_job_finds_each_run_of_a_sweep(run, later, date, tags):
    run("a 20260105_120000")
    run("b 20260105_120000", code=75)
    assert [run(f"{tag} {date}", **later) for tag in tags] == ["x", "x.2", "x.3"][-len(tags) :]


def test_the_next_date_of_a_sweep_is_not_taken_for_a_finished_one(run):
    assert [run("2024-01-01"), run("2024-02-01", restart=1)] == ["x", "x.2"]


def test_an_evaluation_is_not_taken_for_one_that_the_script_has_skipped(run):
    assert [run("a"), run("evaluate"), run("b", code=75)] == ["x", "x.2", "x.3"]
    assert [run("b", restart=1), run("evaluate", restart=1)] == ["x.3", "x.4!"]


def test_a_random_argument_does_not_give_one_run_the_state_of_another(run):
    run("a --port 411")
    run("b --port 52", code=75)
    with pytest.raises(RunFolderError, match="several runs"):
        run("a --port 93", restart=1)


def test_a_stage_that_is_new_in_each_job_does_not_hide_the_others(run):
    assert [run("411", program="prepare.py"), run("a"), run("b", code=75)] == ["x", "x.2", "x.3"]
    assert run("52", program="prepare.py", restart=1) == "x.4"
    assert [run(tag, restart=1) for tag in "ab"] == ["x.2", "x.3"]


def test_a_changed_command_warns_only_if_there_are_several_runs(run):
    run("--steps 1")
    assert [run("--steps 2", job="8"), run("--evaluate", job="8")] == ["x", "x.2"]
    assert run("--steps 3", job="9") == "x!"
